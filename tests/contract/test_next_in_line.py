"""Both stores name the run that may go on deck, and only to processes that know what that is."""

from __future__ import annotations

from functools import partial

import pytest

from celery_singleton_lock.locking.stores.base import (
    BRIEF_HOLD,
    Claimant,
    LockRequest,
    Parked,
    ParkedRun,
)
from support.unit.parked_fleet import KEY, TTL

pytestmark = pytest.mark.quick


def acquire(store, owner_token):
    request = LockRequest(KEY, owner_token, TTL, Claimant(owner_token, "worker", 7))
    assert store.acquire(request).is_acquired


def park(store, process, *owner_tokens):
    runs = [ParkedRun(int(token[-1]), token, token) for token in owner_tokens]
    store.park([Parked(KEY, process, "worker", 7, runs)])


def wakeups(store, process):
    read = partial(store.await_call, store.box_of(process, KEY), 0.0)
    return [word for _, word in iter(read, None)]


@pytest.mark.parametrize(
    ("here", "there", "hold", "expected"),
    [
        pytest.param(["deck-1", "deck-2"], [], 0, [["deck-1>deck-2"], []], id="one process"),
        pytest.param(["deck-1", "deck-3"], ["deck-2"], 0, [["deck-1"], [">deck-2"]], id="two"),
        pytest.param(["deck-1"], ["deck-2"], 2 * BRIEF_HOLD, [["deck-1"], []], id="a long hold"),
        pytest.param(["deck-1"], [], 0, [["deck-1"], []], id="nobody is next"),
        pytest.param(["deck-1", "deck-3"], ["2"], 0, [["deck-1"], []], id="the next has no deck"),
        # It may be of a release that would not wake a run on deck.
        pytest.param(["1"], ["deck-2"], 0, [["1"], []], id="the heir has none"),
    ],
)
def test_who_hears_of_a_hand_over(new_stopped_store, here, there, hold, expected):
    store, clock = new_stopped_store()
    acquire(store, "holder")
    park(store, "here", *here)
    park(store, "there", *there)
    clock.advance(hold)

    store.release(KEY, "holder")

    assert [wakeups(store, "here"), wakeups(store, "there")] == expected


@pytest.mark.parametrize("behind", [[], ["deck-2"]])
def test_a_late_report_does_not_put_the_holder_back_in_line(new_stopped_store, behind):
    store, _ = new_stopped_store()
    acquire(store, "deck-1")

    park(store, "here", "deck-1", *behind)
    store.release(KEY, "deck-1")

    assert wakeups(store, "here") == behind


def test_a_lock_that_was_declined_does_not_count_as_held_briefly(new_stopped_store):
    store, _ = new_stopped_store()
    park(store, "here", "deck-1")
    park(store, "there", "deck-2", "deck-3")

    assert store.decline(KEY, "deck-1")

    assert wakeups(store, "there") == ["deck-2"]
