"""A call that has been revoked covers no duplicates, and finding that out costs a storm little."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest.mock import Mock, patch
from uuid import uuid4

import pytest
from celery import Celery, group
from celery.result import ResultSet

from celery_singleton_lock import StoreError
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.locking.stores.memory import MemoryStore
from celery_singleton_lock.publishing import revoked
from celery_singleton_lock.worker.revoke_record import RevokeRecord

pytestmark = pytest.mark.quick

CALL = "gig", "Bob's"
UNIQUE = {"lock_scope": "one_in_total", "on_conflict": "skip"}
ORDER = {"lock_idempotency_key": "order"}
TASKS = {
    "default": {"lock_scope": "one_in_total", "on_conflict": None, "lock_args": None},
    "unique": UNIQUE,
    "strict": {**UNIQUE, "on_conflict": "fail"},
    "callable": {**UNIQUE, "on_conflict": lambda _: "skip"},
    "healing": {**UNIQUE, "lock_duplicate_window": 1, "lock_reservation_ttl": 60},
    "unstored": {**UNIQUE, "ignore_result": True},
    "in line": {**UNIQUE, "on_conflict": "wait"},
    "one ahead": {"lock_scope": "one_queued_one_running"},
    "order": ORDER,
}


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    """The monotonic clock by which a process reads the record again. It stands still."""
    clock = SimpleNamespace(now=0.0, time=revoked.time.time, monotonic=lambda: clock.now)
    monkeypatch.setattr(revoked, "time", clock)
    return clock


@pytest.fixture
def record(clock, store_setup):
    """What a worker does with a revoke of another process. Then 0.1 s pass."""

    def record(office, *entries, has_backlogs=True):
        worker = RevokeRecord(SimpleNamespace(app=office.app, timer=Mock()), has_backlogs)
        worker.add(entries)
        clock.now += 0.1
        if isinstance(store_setup.store, MemoryStore):  # its clock stands still too
            store_setup.let_time_pass(0.1)
        return worker

    return record


def by_worker(has_backlogs):
    def revoke(office, result, record, terminate=False):
        ended = [revoked.terminated_entry(result.id)] if terminate else []
        record(office, result.id, *ended, has_backlogs=has_backlogs)

    return revoke


def other_app():
    return Celery(broker="memory://", set_as_current=False)


REVOKES = {
    "result": lambda office, result, _, **how: result.revoke(**how),
    "set": lambda office, result, _, **how: ResultSet([result], app=office.app).revoke(**how),
    "control": lambda office, result, _, **how: office.app.control.revoke([result.id], **how),
    "another app": lambda _, result, __, **how: other_app().control.revoke(result.id, **how),
    "broadcast": lambda office, result, _, **how: office.app.control.broadcast(
        "terminate" if how else "revoke", {"task_id": result.id}
    ),
    "a worker with backlogs": by_worker(True),
    "a worker without": by_worker(False),
}


@pytest.fixture(params=REVOKES)
def revoke(request, record):
    return lambda office, result, **how: REVOKES[request.param](office, result, record, **how)


def in_other_process(function, *args, **kwargs):
    """Or the call would count as one that the running task makes itself."""
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *args, **kwargs).result()


def while_running(office, action):
    """Send a call, and do this in its body, with its result."""
    first = office.buy.delay(*CALL)
    outcomes = []
    office.script = [lambda _: outcomes.append(in_other_process(action, first)) or "seat 7"]
    office.run()
    (outcome,) = outcomes
    return first, outcome


@pytest.mark.parametrize("name", TASKS)
@pytest.mark.parametrize("where", ["queued", "delayed", "waiting for its retry"])
def test_the_next_call_runs_and_covers_its_own_duplicates(box_office, revoke, name, where):
    office = box_office(**TASKS[name])
    first = office.buy.apply_async(CALL, countdown=600 if where == "delayed" else None)
    if where == "waiting for its retry":
        office.script = [lambda task: task.retry(countdown=600)]
        office.run()
    office.take()
    covers_nothing = (name, where) == ("one ahead", "waiting for its retry")
    if name != "strict" and not covers_nothing:
        assert office.buy.delay(*CALL).is_duplicate
    office.ran.clear()

    revoke(office, first)
    second = office.buy.delay(*CALL)

    if name != "strict":
        assert office.buy.delay(*CALL).id == second.id != first.id
    office.run_all()
    assert office.ran == ["Bob's"]
    assert office.buy.holder(*CALL) is None


@pytest.mark.parametrize("name", TASKS)
def test_a_call_waits_for_a_terminated_one(box_office, revoke, name):
    office = box_office(**TASKS[name])

    def restart(first):
        revoke(office, first, terminate=True)
        second = office.buy.delay(*CALL)
        if name != "strict":
            assert office.buy.delay(*CALL).id == second.id != first.id
        office.run()
        assert (office.ran, office.queued()) == (["Bob's"], 1)
        raise ConnectionError

    first = office.buy.delay(*CALL)
    office.script = [lambda _: in_other_process(restart, first)]
    office.run()
    office.run_all()

    assert office.ran == ["Bob's"] * 2
    assert name == "unstored" or isinstance(first.result, ConnectionError)


def test_if_a_terminated_order_succeeds_the_next_call_gets_its_result(box_office, revoke):
    office = box_office(**ORDER)

    def restart(first):
        revoke(office, first, terminate=True)
        return office.buy.delay(*CALL)

    first, second = while_running(office, restart)
    office.run_all()

    assert (second.id != first.id, second.result, len(office.ran)) == (True, "seat 7", 1)


@pytest.mark.parametrize("name", ["unique", "in line", "order"])
def test_a_mere_revoke_leaves_a_running_call_in_charge(box_office, revoke, name):
    office = box_office(**TASKS[name])

    def click_again(first):
        revoke(office, first)
        office.app.backend.mark_as_revoked(first.id, "revoked")  # as Celery 5.6 does
        return office.buy.delay(*CALL)

    first, second = while_running(office, click_again)

    assert second.id == first.id


@pytest.mark.parametrize("how", ["delay", "own id"])
@pytest.mark.parametrize("has_retried", [False, True])
def test_the_next_call_waits_for_a_minimum_hold(
    box_office, record, let_time_pass, how, has_retried
):
    office = box_office(lock_min_hold_from_start=2, **UNIQUE)
    office.script = [lambda task: task.retry(countdown=600) if has_retried else 1 / 0]
    first = office.buy.delay(*CALL)
    office.run()
    if has_retried:
        office.take()
    record(office, first.id)

    second = office.buy.apply_async(CALL, task_id=str(uuid4()) if how == "own id" else None)
    office.run()
    assert (second.state, len(office.ran)) == ("PENDING", 1)
    let_time_pass(2)
    office.run()

    assert second.state == "SUCCESS"


def test_a_revoke_does_not_undo_a_success(box_office, revoke):
    office = box_office(**ORDER)
    first = office.buy.delay(*CALL)
    office.run()

    revoke(office, first, terminate=True)

    assert office.buy.delay(*CALL).id == first.id


def awaiting_its_retry(office):
    """A call for which the lock is kept, and whose message has not arrived."""
    office.script = [lambda task: task.retry()]
    first = office.buy.delay(*CALL)
    office.run()
    office.take()
    return first


ALWAYS_PUBLISHED = {
    "own id": lambda buy: buy.apply_async(CALL, task_id=str(uuid4())),
    "group": lambda buy: group([buy.si(*CALL)]).delay(),
    "wants a result": lambda buy: buy.apply_async(CALL, ignore_result=False),
    "by name": lambda buy: buy.app.send_task(buy.name, CALL),
}


@pytest.mark.parametrize("name", ["unique", "strict", "callable"])
@pytest.mark.parametrize("how", ["own id", "group", "by name"])
@pytest.mark.parametrize("is_revoked", [False, True])
def test_a_worker_drops_a_call_only_for_one_that_will_run(
    box_office, record, name, how, is_revoked
):
    office = box_office(**TASKS[name])
    first = awaiting_its_retry(office)
    record(office, first.id if is_revoked else "another call")

    ALWAYS_PUBLISHED[how](office.buy)
    office.run_all()

    assert len(office.ran) == 1 + is_revoked


@pytest.mark.parametrize("how", ["own id", "group", "wants a result"])
@pytest.mark.parametrize("first_is", ["queued", "running"])
def test_such_a_call_runs_even_if_it_is_faster_than_the_revoke(box_office, how, first_is):
    office = box_office(**TASKS["unstored"])

    def restart(first):
        first.revoke(terminate=True)
        ALWAYS_PUBLISHED[how](office.buy)
        revoked._sent.clear()  # the worker is another process
        office.run()

    if first_is == "running":
        while_running(office, restart)
    else:
        first = office.buy.delay(*CALL)
        office.take()
        restart(first)
    office.run_all()

    assert len(office.ran) == 1 + (first_is == "running")


@pytest.mark.parametrize("name", ["unique", "in line", "one ahead", "order"])
@pytest.mark.parametrize("is_overtaken", [False, True])
def test_after_a_revoke_that_no_worker_hears_an_order_still_runs_once(
    box_office, name, is_overtaken
):
    office = box_office(**TASKS[name])
    office.buy.delay(*CALL).revoke()
    second = office.buy.delay(*CALL)
    revoked._sent.clear()  # the worker is another process

    messages = [office.take(), office.take()]
    for message in reversed(messages) if is_overtaken else messages:
        office.run(message)
    office.run_all()

    assert second.state == "SUCCESS"
    assert len(office.ran) == (1 if name == "order" else 2)


def test_a_revoke_does_not_ask_the_store(box_office):
    office = box_office(**ORDER)
    first = office.buy.delay(*CALL)

    with office.counting() as asked:
        first.revoke(terminate=True)

    assert asked == []


def test_a_revoke_that_could_not_be_sent_does_not_count(box_office):
    office = box_office(**UNIQUE)
    first = office.buy.delay(*CALL)

    with patch("kombu.pidbox.Mailbox._broadcast", side_effect=OSError), pytest.raises(OSError):  # noqa: PT011
        first.revoke()

    assert office.buy.delay(*CALL).is_duplicate


def test_a_call_from_an_outage_waits_until_the_revokes_of_that_outage_are_recorded(
    box_office, record
):
    office = box_office(**UNIQUE)
    first = awaiting_its_retry(office)
    down = Mock(side_effect=StoreError("down", is_unsent=True))
    with patch.multiple(office.store, reserve=down, acquire=down, run_operation=down):
        worker = record(office, first.id)
        second = office.buy.delay(*CALL)
        office.run()

    office.run()
    assert (second.state, office.queued()) == ("PENDING", 1)
    worker._retry()
    office.run()

    assert second.state == "SUCCESS"


def test_duplicates_are_dropped_if_the_record_cannot_be_read(box_office):
    office = box_office(**UNIQUE)
    office.buy.delay(*CALL)
    forbidden = StoreError("NOPERM", is_refused=True)

    with patch.object(office.store, "run_operations", side_effect=forbidden) as read:
        assert all(office.buy.delay(*CALL).is_duplicate for _ in range(10))

    assert read.call_count == 1


def test_an_old_revoke_is_not_meant_for_a_new_call_with_the_same_id(box_office, clock):
    office = box_office(**UNIQUE)
    clock.time = lambda: -revoked.REUSABLE_AFTER  # long ago
    office.app.control.terminate("nightly")
    with patch.object(office.store, "run_operations", return_value=[[9, "5", []]] * 2):
        office.script = [lambda _: in_other_process(office.buy.delay, *CALL).is_duplicate]
        result = office.buy.apply_async(CALL, task_id="nightly")
        office.run()

    assert result.result is True
    result.forget()


# --- what it costs ---


@pytest.mark.parametrize("name", ["unique", "one ahead", "order"])
@pytest.mark.parametrize(("revokes", "first_reads"), [(0, 1), (20, 1), (2000, 50)])
def test_a_storm_reads_the_record_once(box_office, record, name, revokes, first_reads):
    """But a call that is older than the revokes which were read has to be looked up, once."""
    office = box_office(**TASKS[name])
    with office.counting() as asked:
        calls = [office.buy.delay(event, "Bob's") for event in range(50)]
    assert asked == ["reserve"] * 50
    record(office, *(f"call {number}" for number in range(revokes)))

    def storm():
        with office.counting() as asked:
            assert all(office.buy.delay(n % 50, "Bob's").is_duplicate for n in range(200))
        return len(asked) - 200

    assert storm() == first_reads
    record(office, "one more")
    assert storm() == 1
    record(office, calls[7].id, *(f"later {number}" for number in range(revokes)))
    assert [n for n in range(50) if not office.buy.delay(n, "Bob's").is_duplicate] == [7]


def test_a_different_call_does_not_read_the_record(box_office):
    office = box_office(**TASKS["in line"])
    office.buy.delay(*CALL)
    office.take()

    with office.counting() as asked:
        office.buy.delay("gig", "Cy's")
        office.run()

    assert "run_operations" not in asked


def test_a_call_with_its_own_id_asks_the_store_only_just_after_a_revoke(box_office, clock):
    office = box_office(**UNIQUE)
    clock.time = lambda: clock.now
    office.app.control.revoke("another call")

    for expected in (["holder"], []):
        with office.counting() as asked:
            ALWAYS_PUBLISHED["own id"](office.buy)
        assert asked == expected
        clock.now += revoked.RECORDED_WITHIN


def test_a_process_keeps_only_so_many_revokes(box_office, record, monkeypatch):
    monkeypatch.setattr(revoked, "MOST_KNOWN", 10)
    office = box_office(**UNIQUE)
    office.buy.delay(*CALL)

    for round_ in range(5):
        task_ids = [f"call {round_} {number}" for number in range(8)]
        office.app.control.revoke(task_ids)
        record(office, *task_ids)
        office.buy.delay(*CALL)

    assert len(revoked._sent) == 10
    assert len(revoked._KNOWN.get(AppLocks.of(office.app)).revoked_at_us) <= 41
