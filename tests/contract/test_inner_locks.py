"""A step with an inner lock obeys the rates and pauses of the named lock, on any server."""

from __future__ import annotations

from itertools import count

import pytest

from celery_singleton_lock.errors import StoreError
from celery_singleton_lock.locking.inner_lease import CLOSED_FOR, InnerLease
from celery_singleton_lock.locking.stores.base import Claimant, LockRequest, Place
from celery_singleton_lock.locking.stores.limits import Override
from celery_singleton_lock.locking.stores.terms import PLAIN, Rate, Terms

pytestmark = pytest.mark.quick

NAMED, INNER, OTHER_INNER = (f"singleton:{{{n}}}:1:partner:{n}" for n in (7, 8, 9))
HOUR = 3600.0
TWO_AN_HOUR = Terms(5, (Rate(2, HOUR),))
numbers = count()


def new_step(store, terms=TWO_AN_HOUR, key=INNER):
    name = f"step-{next(numbers)}"
    request = LockRequest(key, terms.token(name), HOUR, Claimant(name, "here", 7))
    return InnerLease(store, request, NAMED, terms)


def runs(store, *args):
    """The answer to a step, which ends at once."""
    answer = (step := new_step(store, *args)).acquire()
    step.release()
    return answer


def begin_workflow(store, terms=TWO_AN_HOUR):
    name = f"flow-{next(numbers)}"
    return store.acquire(LockRequest(NAMED, terms.token(name), 9 * HOUR, Claimant(name, "w", 7)))


def test_first_tasks_and_the_steps_of_all_workflows_share_one_rate(store):
    assert begin_workflow(store).is_acquired
    assert runs(store).is_acquired

    for answer in runs(store), runs(store, TWO_AN_HOUR, OTHER_INNER), begin_workflow(store):
        assert (answer.is_rate_limited, answer.holder.worker) == (True, "2 per 3600 s")
        assert answer.look_in > HOUR / 2
    assert store.limits([NAMED])[0].rates[0].used == 2


def test_steps_run_one_at_a_time_and_one_that_is_refused_uses_up_no_start(store):
    holder = new_step(store).acquire().holder

    assert [runs(store).holder.task_id for _ in range(3)] == [holder.task_id] * 3

    assert begin_workflow(store).is_acquired


def test_only_the_first_step_in_line_asks_again_and_it_keeps_its_place(store, let_time_pass):
    terms = Terms(5, (Rate(1, 1.5),))
    assert runs(store, terms).is_acquired
    first, second = new_step(store, terms), new_step(store, terms)

    answers = first.acquire(Place()), second.acquire(Place())

    assert [answer.is_rate_limited for answer in answers] == [True, True]
    assert store.holder(INNER).state == "kept"
    let_time_pass(1.6)
    assert not second.acquire(answers[1].place).is_acquired
    assert first.acquire(answers[0].place).is_acquired


def test_a_step_that_does_not_wait_for_the_rate_keeps_no_other_step_from_the_lock(store):
    assert [runs(store).is_acquired for _ in range(3)] == [True, True, False]

    assert runs(store, PLAIN).is_acquired


def test_a_waiting_step_gets_the_next_start_before_a_newer_workflow(store, let_time_pass):
    terms = Terms(5, (Rate(1, 1.0),))
    assert begin_workflow(store, terms).is_acquired
    assert runs(store, terms).is_rate_limited
    let_time_pass(1.1)

    assert begin_workflow(store, terms).is_rate_limited
    assert runs(store, terms).is_acquired

    let_time_pass(1.1)
    assert begin_workflow(store, terms).is_acquired


def test_a_step_that_never_comes_keeps_no_workflow_waiting_for_long(store, let_time_pass):
    terms = Terms(5, (Rate(1, 1.0),))
    assert runs(store, terms).is_acquired
    assert runs(store, terms).is_rate_limited

    let_time_pass(3.2)

    assert begin_workflow(store, terms).is_acquired


@pytest.mark.parametrize("terms", [PLAIN, TWO_AN_HOUR], ids=["plain", "with a rate"])
@pytest.mark.parametrize("is_held", [False, True], ids=["free", "held"])
def test_a_pause_of_the_named_lock_holds_until_it_is_resumed(store, let_time_pass, terms, is_held):
    running = new_step(store, PLAIN)
    assert not is_held or running.acquire().is_acquired
    store.pause(NAMED, "ann", 1, HOUR)

    for _ in range(2):
        answer = runs(store, terms)
        pause = answer.pause if is_held else answer.holder
        assert (pause.state, pause.worker, pause.ttl_left > HOUR / 2) == ("paused", "ann", True)
        let_time_pass(CLOSED_FOR + 0.1)

    running.release()
    store.resume(NAMED)
    assert runs(store, terms).is_acquired


def test_an_override_of_the_named_lock_applies_to_steps(store, let_time_pass):
    store.set_override(NAMED, Override((Rate(1, HOUR),), False, "ann", HOUR))
    assert [runs(store).is_acquired for _ in range(2)] == [True, False]

    store.set_override(NAMED, Override((Rate(9, HOUR),), False, "ann", HOUR))
    let_time_pass(CLOSED_FOR + 0.1)

    assert [runs(store).is_acquired for _ in range(9)] == [True] * 8 + [False]


@pytest.mark.parametrize("store_setup", ["redis"], indirect=True)
def test_a_start_whose_answer_was_lost_counts_once(store):
    token = Terms(0, (Rate(1, HOUR),)).token("workflow")

    assert [store.admit(NAMED, token, number) is None for number in (5, 5, 6)] == [1, 1, 0]


def test_the_inner_lock_is_released_if_the_server_of_the_named_lock_is_down(store, monkeypatch):
    def admit(key, owner_token="", fencing_token=0):
        if owner_token:
            raise StoreError("It is down", is_unsent=True)

    monkeypatch.setattr(store, "admit", admit)
    step = new_step(store)

    with pytest.raises(StoreError):
        step.acquire()
    step.release()

    assert store.holder(INNER) is None
