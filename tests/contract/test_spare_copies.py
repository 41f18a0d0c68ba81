"""The spare message of a call that was sent again ends before any hook or signal."""

from __future__ import annotations

from itertools import permutations
from unittest.mock import patch

import pytest
from celery.signals import task_postrun, task_prerun

from celery_singleton_lock import StoreError
from celery_singleton_lock.testing import held

pytestmark = [
    pytest.mark.quick,
    pytest.mark.by_version,
    pytest.mark.parametrize("store_setup", ["memory", "redis"], indirect=True),
]

CALL = "gig", "Bob's"
TASKS = {
    "unique": {"lock_args": None, "on_conflict": None, "lock_scope": "one_in_total"},
    "wait": {"lock_scope": "one_in_total"},
    "callable": {"lock_scope": "one_in_total", "lock_args": lambda event, order: event},
    "one ahead": {"lock_scope": "one_queued_one_running"},
    "order": {"lock_idempotency_key": "order"},
}
for_each_task = pytest.mark.parametrize("name", TASKS)
ONE_RUN = ["task_prerun", "task_postrun"]


@pytest.fixture
def heard():
    """The names of the signals that are sent. A function at its front is called in their place."""

    def note(signal, **_):
        hook = names.pop(0) if names and callable(names[0]) else None
        names.append(signal.name)
        if hook:
            hook()

    names = []
    task_prerun.connect(note)
    task_postrun.connect(note)
    yield names
    task_prerun.disconnect(note)
    task_postrun.disconnect(note)


@pytest.fixture
def send(let_time_pass):
    """Sends a call so many times, a minute apart. Returns its results and its messages."""

    def send(office, times):
        results = [office.buy.delay(*CALL)]
        set_clock(office, after=61 * (times - 1))
        for _ in range(times - 1):
            let_time_pass(61)
            results.append(office.buy.delay(*CALL))
        return results, [office.take() for _ in range(times)]

    return send


def set_clock(office, after):
    office.set_clock(office.buy.holder(*CALL).since + after)


def fail(task):
    raise ConnectionError


def retry(task):
    raise task.retry(countdown=0)


@for_each_task
@pytest.mark.parametrize("order", list(permutations(range(3))), ids=str)
@pytest.mark.parametrize(("script", "state"), [([], "SUCCESS"), ([fail], "FAILURE")])
def test_only_the_message_that_runs_sends_signals(
    box_office, send, heard, name, order, script, state
):
    office = box_office(**TASKS[name])
    office.script = list(script)
    results, messages = send(office, 3)
    requests = [office.hands.request(message) for message in messages]  # all are prefetched

    for number in order:
        requests[number].execute()

    assert heard == ONE_RUN
    assert [result.state for result in results] == [state] * 3


@pytest.mark.parametrize("protocol", [1, 2])
def test_it_calls_no_hook_and_stores_no_state(box_office, send, protocol):
    started = []
    hook = {"before_start": lambda *_: started.append(1), "track_started": True}
    office = box_office({"task_protocol": protocol}, **TASKS["unique"], **hook)
    (first, _), messages = send(office, 2)

    for message in messages:
        office.run(message)

    assert (started, first.backend.get_state(first.id)) == ([1], "SUCCESS")


@for_each_task
@pytest.mark.parametrize("first", [0, 1])
@pytest.mark.parametrize("when", ["before the lock", "in the body"])
def test_nor_if_both_are_in_a_slot(box_office, send, heard, name, first, when):
    office = box_office(**TASKS[name])
    results, messages = send(office, 2)

    def run_other(*_):
        office.run_in_other_slot(messages[1 - first])

    (heard if when == "before the lock" else office.script).append(run_other)
    office.run(messages[first])

    assert (heard, office.ran, results[1].state) == (ONE_RUN, ["Bob's"], "SUCCESS")


@pytest.mark.parametrize("name", [name for name in TASKS if name != "one ahead"])
def test_nor_between_two_attempts_or_for_the_copy_of_a_retry(
    box_office, send, let_time_pass, heard, name
):
    office = box_office(**TASKS[name])
    office.script = [retry]
    (first, _), (message, spare) = send(office, 2)
    office.run(message)
    kept = office.buy.holder(*CALL)

    office.run(spare)
    assert office.buy.holder(*CALL) == kept
    let_time_pass(61)
    set_clock(office, after=61)
    office.buy.delay(*CALL)
    assert office.queued() == 2
    office.run_all()

    assert (heard, first.state) == (ONE_RUN * 2, "SUCCESS")


def test_a_call_is_sent_again_if_the_message_that_was_to_ask_is_lost(
    box_office, send, let_time_pass
):
    office = box_office(**TASKS["wait"])
    (first, _), messages = send(office, 2)
    with held(office.buy.lock(*CALL)):
        for message in messages:
            office.run(message)
    assert office.queued() == 1
    office.take()

    let_time_pass(61)
    office.buy.delay(*CALL)
    office.run_all()

    assert first.state == "SUCCESS"


def test_a_new_copy_does_not_cost_a_call_its_place_in_line(box_office, send, heard):
    office = box_office(**TASKS["wait"])
    (first, _), (message, spare) = send(office, 2)
    with held(office.buy.lock(*CALL)):
        office.run(message)
        forget_who_asks(office)
        office.run(spare)
    ahead, behind = office.take(), office.take()

    office.run(ahead)
    assert first.state == "SUCCESS"
    heard.clear()
    office.run(behind)

    assert heard == []
    assert office.store.status(office.buy.lock(*CALL).key).waiting == 0
    assert office.buy.lock(*CALL).acquire().release()


def forget_who_asks(office):
    for keys in office.store._keys("singleton:", ""):
        for key in keys:
            if ":resent:" in key and key.endswith(":0"):
                office.store.run_operation('-- KEYS  key\nredis.call("DEL", key)', key)


def test_the_message_that_has_started_runs_again_after_a_crash(box_office, send):
    office = box_office(**TASKS["wait"])
    office.script = [fail]
    (first, _), (message, spare) = send(office, 2)
    office.run(message)
    office.run(spare)

    office.redeliver(message)

    assert first.backend.get_state(first.id) == "SUCCESS"


@pytest.mark.parametrize("error", [StoreError("down"), ValueError()], ids=repr)
def test_an_error_of_the_check_changes_no_result(box_office, send, error):
    office = box_office(**TASKS["unique"])
    (first, _), messages = send(office, 2)

    with patch.object(office.store, "is_spare", side_effect=error) as check:
        for message in messages:
            office.run(message)

    assert (check.call_count, office.ran) == (2, ["Bob's"])
    assert first.backend.get_state(first.id) == "SUCCESS"


@for_each_task
@pytest.mark.parametrize(("seconds", "checks"), [(0, 0), (45, 0), (60, 1)])
def test_only_a_call_that_may_have_copies_pays_a_round_trip(box_office, name, seconds, checks):
    office = box_office(**TASKS[name])
    office.buy.delay(*CALL)
    set_clock(office, after=seconds)

    with office.counting() as asked:
        office.run()

    assert (asked.count("is_spare"), office.ran) == (checks, ["Bob's"])
