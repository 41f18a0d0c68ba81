"""No period has too many starts.

The owner token ``"9.a/2/60000"`` is of run a, which allows nine runs at once, and two starts in
60,000 ms. Without ``9.``, it needs the whole lock.
"""

from __future__ import annotations

import pytest

from support.contract.room import KEY, Room

pytestmark = pytest.mark.quick


@pytest.fixture(params=["", "9."], ids=["alone", "seats"])
def rated(store, request):
    """Has short runs ask for the lock, and returns the letters of those that started."""

    def rated(letters, rates, times=1):
        started = ""
        for letter in letters:
            owner = f"{request.param}{letter}/{rates}"
            answers = [Room(store).ask(owner, task_id=letter) for _ in range(times)]
            if answers[-1].is_acquired:
                started += letter
            store.release(KEY, owner)
        return started

    return rated


def test_a_run_that_asks_twice_starts_once(rated):
    assert rated("abc", "2/600000", times=2) == "ab"


def test_a_start_counts_for_one_period_of_each_rate(rated, let_time_pass):
    started = ""
    for letter in "abc":
        started += rated(letter, "1/100/2/600000")
        let_time_pass(0.15)

    assert started == "ab"


def test_a_refusal_says_that_the_rate_is_its_reason_and_for_how_long(rated, store):
    rated("a", "1/600000")

    refusal = Room(store).ask("b/1/600000")

    assert (refusal.holder.state, refusal.is_paused) == ("rate_limited", False)
    assert 300 < refusal.look_in <= 600
