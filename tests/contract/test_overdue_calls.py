"""A reserved call that has not started after a minute is sent again, and still runs only once."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from itertools import permutations
from unittest.mock import patch

import pytest
from celery import Task, group
from celery.result import AsyncResult
from kombu.exceptions import OperationalError

from celery_singleton_lock import DuplicateTaskError, locks
from celery_singleton_lock.callers import result_backend
from celery_singleton_lock.publishing import ended, reservations
from celery_singleton_lock.testing import held

pytestmark = pytest.mark.quick

#: Only these stores have a clock that a test can move by minutes.
with_clock = pytest.mark.parametrize("store_setup", ["memory", "redis"], indirect=True)

CALL = "gig", "Bob's"
OTHER = "gig", "Cy's"
ALONE = {"lock_args": None, "on_conflict": None}
TASKS = {
    "unique": ALONE | {"lock_scope": "one_in_total"},
    "rate_limit": ALONE | {"lock_scope": "one_in_total", "rate_limit": "60/m"},
    "own name": ALONE | {"lock_scope": "one_in_total", "lock_name": "buy"},
    "skip": {"lock_scope": "one_in_total", "on_conflict": "skip"},
    "wait": {"lock_scope": "one_in_total"},
    "join": {"lock_scope": "one_in_total", "on_conflict": "join"},
    "releasing": {"lock_scope": "one_in_total", "lock_on_retry": "release"},
    "one ahead": {"lock_scope": "one_queued_one_running"},
    "order": {"lock_idempotency_key": "order"},
}
for_each_task = pytest.mark.parametrize("name", TASKS)


def fail(task):
    raise ConnectionError


def retry(task):
    raise task.retry(countdown=0)


def send_twice(office, let_time_pass):
    """A call that has been sent a second time. Both messages are in the queue."""
    first = office.buy.delay(*CALL)
    let_time_pass(61)
    assert office.buy.delay(*CALL).id == first.id
    assert office.queued() == 2
    return first


@with_clock
@for_each_task
@pytest.mark.parametrize("countdown", [None, 600])
def test_a_lost_call_is_sent_again_a_minute_after_it_was_due(
    box_office, let_time_pass, name, countdown
):
    office = box_office(**TASKS[name])
    results = [office.buy.apply_async(CALL, countdown=countdown)]
    office.take()

    let_time_pass((countdown or 0) + 59)
    results.append(office.buy.delay(*CALL))
    assert office.queued() == 0
    let_time_pass(2)
    results += [office.buy.apply_async(CALL, countdown=86400) for _ in range(3)]
    assert office.queued() == 1

    assert office.run().eta is None
    assert [result.get(timeout=1) for result in results] == ["Bob's"] * 5
    assert [result.is_duplicate for result in results] == [False] + [True] * 4
    assert office.ran == ["Bob's"]


@for_each_task
def test_it_is_sent_again_on_each_kind_of_redis(box_office, let_time_pass, name):
    office = box_office(**TASKS[name], lock_reservation_ttl=0.3)
    first = office.buy.delay(*CALL)
    let_time_pass(0.4)

    assert office.buy.delay(*CALL).id == first.id

    assert office.queued() == 2
    office.script = [fail]
    office.run_all()
    assert (office.ran, first.state) == (["Bob's"], "FAILURE")


@with_clock
@pytest.mark.parametrize("name", [name for name in TASKS if name != "one ahead"])
@pytest.mark.parametrize(
    ("script", "state"),
    [([], "SUCCESS"), ([fail], "FAILURE"), ([retry], "SUCCESS"), ([retry] * 4, "FAILURE")],
    ids=["succeeds", "fails", "retries", "gives up"],
)
def test_in_a_queue_that_is_ten_minutes_deep_a_call_starts_as_often_as_a_plain_one(
    box_office, let_time_pass, name, script, state
):
    def count_starts(office, is_called_again):
        office.script = list(script)
        first = office.buy.delay(*CALL)
        queue = []
        for tick in range(130):  # each is half a minute
            queue += [(tick + 20, office.take()) for _ in range(office.queued())]
            while queue and queue[0][0] <= tick:
                office.run(queue.pop(0)[1])
            if is_called_again and not office.app.AsyncResult(first.id).ready():
                assert office.buy.delay(*CALL).id == first.id
            let_time_pass(30.5)
        assert (queue, office.app.AsyncResult(first.id).state) == ([], state)
        return len(office.ran)

    plain = box_office(base=Task)

    assert count_starts(box_office(**TASKS[name]), True) == count_starts(plain, False)


@with_clock
@for_each_task
@pytest.mark.parametrize("order", list(permutations(range(3))), ids=str)
def test_only_the_first_message_to_start_runs_even_if_it_fails(
    box_office, let_time_pass, name, order
):
    office = box_office(**TASKS[name])
    first = send_twice(office, let_time_pass)
    let_time_pass(61)
    office.buy.delay(*CALL)
    messages = [office.take() for _ in order]
    office.script = [fail]

    for number in order:
        office.run(messages[number])
        let_time_pass(7200)

    assert (office.ran, first.state, office.queued()) == (["Bob's"], "FAILURE", 0)


@with_clock
@for_each_task
def test_a_spare_message_ends_while_the_first_is_running(box_office, let_time_pass, name):
    office = box_office(**TASKS[name])
    first = send_twice(office, let_time_pass)
    office.script = [lambda task: office.run_in_other_slot() and (first.state, office.queued())]

    office.run()

    assert first.result == ["PENDING", 0]


@with_clock
@for_each_task
def test_the_message_that_has_started_runs_again_after_a_crash(box_office, let_time_pass, name):
    office = box_office(**TASKS[name])
    first = send_twice(office, let_time_pass)
    message = office.take()
    office.script = [fail]
    office.run(message)
    office.run()

    office.redeliver(message)

    assert (len(office.ran), first.backend.get_state(first.id)) == (2, "SUCCESS")


@with_clock
@pytest.mark.parametrize("name", [name for name in TASKS if name != "one ahead"])
def test_a_lost_retry_is_sent_again_with_its_count(box_office, let_time_pass, name):
    office = box_office(**TASKS[name])
    office.script = [retry, retry, lambda task: task.request.retries]
    first = send_twice(office, let_time_pass)
    message, spare = office.take(), office.take()
    office.run(message)
    office.run()
    office.take()
    let_time_pass(61)

    assert office.buy.delay(*CALL).id == first.id
    office.run(spare)
    office.run_all()

    assert (first.get(timeout=1), len(office.ran)) == (2, 3)


@with_clock
def test_a_call_that_has_given_up_waiting_is_not_run_by_its_spare(box_office, let_time_pass):
    office = box_office(**TASKS["order"], lock_wait_timeout=1e-9)
    first = send_twice(office, let_time_pass)
    message, spare = office.take(), office.take()
    with held(office.buy.lock(*OTHER)):
        office.run(message)
        office.run_all()
    assert first.state == "FAILURE"

    office.run(spare)

    assert office.ran == []


@with_clock
def test_a_different_call_between_them_does_not_let_both_run(box_office, let_time_pass):
    office = box_office(**TASKS["one ahead"])
    send_twice(office, let_time_pass)
    office.buy.delay(*OTHER)

    office.run_all()

    assert office.ran == ["Bob's", "Cy's"]


@with_clock
@for_each_task
@pytest.mark.parametrize(("first", "second"), [(9000, None), (None, 9000), (9000, 9000)])
def test_with_expires_the_new_call_has_an_id_of_its_own(
    box_office, let_time_pass, name, first, second
):
    office = box_office(**TASKS[name])
    lost = office.buy.apply_async(CALL, expires=first)
    office.take()
    let_time_pass(61)

    result = office.buy.apply_async(CALL, expires=second)

    assert office.buy.apply_async(CALL, expires=second).id == result.id != lost.id
    office.run_all()
    assert (result.state, office.ran) == ("SUCCESS", ["Bob's"])


@with_clock
@pytest.mark.parametrize("ignored_by", ["first", "second"])
def test_each_caller_who_wants_a_result_gets_one(box_office, let_time_pass, ignored_by):
    office = box_office(**TASKS["unique"])
    first = office.buy.apply_async(CALL, ignore_result=ignored_by == "first")
    office.take()
    let_time_pass(61)

    second = office.buy.apply_async(CALL, ignore_result=ignored_by == "second")
    office.run_all()

    assert (second if ignored_by == "first" else first).get(timeout=1) == "Bob's"


@with_clock
def test_under_fail_the_lost_call_is_sent_again_and_the_duplicate_is_refused(
    box_office, let_time_pass
):
    office = box_office(lock_scope="one_in_total", on_conflict="fail")
    first = office.buy.delay(*CALL)
    office.take()
    let_time_pass(61)

    with pytest.raises(DuplicateTaskError):
        office.buy.delay(*CALL)

    office.run_all()
    assert first.successful()


@with_clock
@pytest.mark.parametrize("name", ["skip", "wait", "one ahead", "order"])
def test_a_lost_call_holds_up_a_different_one_for_a_minute_at_most(box_office, let_time_pass, name):
    office = box_office(**TASKS[name])
    lost = office.buy.delay(*CALL)
    office.take()
    let_time_pass(61 if name == "skip" else 0)

    result = office.buy.delay(*OTHER)
    office.run_all()

    assert (result.result, lost.state) == ("Cy's", "PENDING")


@with_clock
def test_if_it_cannot_be_sent_again_the_next_caller_tries_at_once(box_office, let_time_pass):
    office = box_office(**TASKS["unique"])
    first = office.buy.delay(*CALL)
    office.take()
    let_time_pass(61)
    with patch.object(office.app, "send_task", side_effect=OperationalError):
        for _ in range(2):
            with pytest.raises(OperationalError):
                office.buy.delay(*CALL)

    assert office.buy.delay(*CALL).id == first.id

    office.run_all()
    assert first.successful()


@with_clock
def test_nothing_is_sent_again_in_a_pause(box_office, let_time_pass):
    office = box_office(**TASKS["unique"])
    office.buy.delay(*CALL)
    office.take()
    locks(office.app).pause(office.buy.lock(*CALL).key, seconds=100)

    let_time_pass(90)
    office.buy.delay(*CALL)
    assert office.queued() == 0
    let_time_pass(11)
    office.buy.delay(*CALL)
    assert office.queued() == 1


@with_clock
@pytest.mark.parametrize(
    ("name", "setting", "own", "seconds"),
    [
        ("unique", None, "10m", 600),
        ("unique", "10m", None, 600),
        ("unique", "10m", 5, 5),
        ("unique", None, "3h", 3 * 3600),
        ("order", None, "10m", 600),
        ("order", "10m", None, 60),  # users raise that setting to keep records for longer
    ],
)
def test_a_lock_reservation_ttl_is_obeyed(box_office, let_time_pass, name, setting, own, seconds):
    conf = {"singleton_lock_reservation_ttl": setting}
    office = box_office(conf, **TASKS[name], lock_reservation_ttl=own)
    office.buy.delay(*CALL)
    office.take()

    let_time_pass(seconds - 1)
    office.buy.delay(*CALL)
    assert office.queued() == 0
    let_time_pass(2)
    office.buy.delay(*CALL)
    assert office.queued() == 1


@with_clock
@pytest.mark.parametrize("name", [name for name in TASKS if name != "order"])
def test_a_call_that_starts_in_time_leaves_nothing_and_can_be_repeated(box_office, name):
    office = box_office(**TASKS[name], acks_late=False)

    for call in CALL, OTHER, CALL, CALL:
        office.buy.delay(*call)
    office.run_all()

    left = [key for keys in office.store._keys("singleton:", "") for key in keys]
    assert [key for key in left if not key.endswith(":fencing")] == []
    assert not office.buy.delay(*CALL).is_duplicate


# --- a reservation does not hold the lock ---


@for_each_task
def test_a_queued_call_is_shown_as_the_holder_of_a_lock_that_is_free(box_office, name):
    office = box_office(**TASKS[name])
    first = office.buy.delay(*CALL)

    holder = office.buy.holder(*CALL)

    assert (holder.task_id, holder.state) == (first.id, "reserved")
    assert office.buy.lock(*CALL).holders() == [holder]
    assert office.buy.lock(*CALL).acquire(wait_timeout=0).release()
    assert office.buy.holder("opera", "Bob's") is None


@pytest.mark.parametrize("policy", [None, "skip", "fail", lambda conflict: "skip"])
def test_a_reserved_call_runs_although_an_equal_one_has_overtaken_it(box_office, policy):
    office = box_office(lock_args=None, lock_scope="one_in_total", on_conflict=policy)
    first = office.buy.delay(*CALL)
    message = office.take()
    office.script = [lambda task: office.run_in_other_slot(message) and None]
    group([office.buy.si(*CALL)]).delay()

    office.run_all()

    assert (first.state, len(office.ran)) == ("SUCCESS", 2)


@pytest.mark.parametrize(
    ("name", "ran"), [("one ahead", [10, 12, 10]), ("wait", [10, 12]), ("skip", [10])]
)
def test_a_value_that_is_changed_back(box_office, name, ran):
    office = box_office(**TASKS[name])

    for price in 10, 10, 12, 12, 10, 10:
        office.buy.delay("gig", price)
    office.run_all()

    assert office.ran == ran


@pytest.mark.parametrize("lock_on_retry", ["hold", "release"])
def test_a_retry_does_not_become_the_newest_call(box_office, lock_on_retry):
    on = box_office(**TASKS["unique"], lock_on_retry=lock_on_retry)
    off = on.define("off", **TASKS["unique"])
    on.script = [retry]
    on.buy.delay(*CALL)
    off.delay(*CALL)
    on.run()

    assert not on.buy.delay(*CALL).is_duplicate


# --- a worker without the package ---


def run_on_a_plain_worker(office):
    office.buy.backend.mark_as_done(office.take().headers["id"], "by a plain worker")


@pytest.mark.parametrize("name", [name for name in TASKS if name != "order"])
@pytest.mark.parametrize("has_duplicate", [False, True])
def test_a_call_is_not_dropped_for_one_that_a_plain_worker_has_run(box_office, name, has_duplicate):
    office = box_office(**TASKS[name])
    ids = set()

    for _ in range(3):
        result = office.buy.delay(*CALL)
        assert not has_duplicate or office.buy.delay(*CALL).is_duplicate
        run_on_a_plain_worker(office)
        assert AsyncResult(result.id, app=office.app).get(timeout=1) == "by a plain worker"
        ids.add(result.id)

    assert len(ids) == 3


@with_clock
def test_an_order_that_a_plain_worker_has_done_is_not_sent_again(box_office, let_time_pass):
    office = box_office(**TASKS["order"])
    first = office.buy.delay(*CALL)
    run_on_a_plain_worker(office)
    let_time_pass(61)

    sent_at = office.buy.holder(*CALL).since  # by the store's clock, which the test has stopped

    with (
        patch.object(reservations, "due_time", return_value=sent_at + 61),
        patch.object(result_backend, "result_timestamp", return_value=sent_at + 1),
    ):
        assert office.buy.delay(*CALL).id == first.id

    assert office.queued() == 0


@for_each_task
@pytest.mark.parametrize("is_running", [False, True])
def test_a_storm_reads_the_result_once_a_second(box_office, name, is_running):
    office = box_office(**TASKS[name])
    reads = []

    def storm():
        with patch.object(office.app.backend, "get_task_meta", return_value={}) as read:
            for now in 0.0, 0.9, 1.1:
                with patch.object(ended, "time") as clock, office.counting() as asked:
                    clock.monotonic.return_value = now
                    assert all(office.buy.delay(*CALL).is_duplicate for _ in range(20))
                assert asked.count("reserve") == 20
                reads.append(read.call_count)

    office.buy.delay(*CALL)
    if is_running and name != "one ahead":
        with ThreadPoolExecutor(1) as caller:  # a run may send its own successor
            office.script = [lambda task: caller.submit(storm).result()]
            office.run()
    else:
        storm()

    assert reads == [1, 1, 2]
