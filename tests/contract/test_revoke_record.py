"""What workers remember of revokes, on both stores."""

from __future__ import annotations

import time
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from celery import Celery

from celery_singleton_lock import StoreError
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.locking.stores.terms import HEAD_START, with_urgency
from celery_singleton_lock.worker import revoke_record
from celery_singleton_lock.worker.revoke_record import REMEMBERED_FOR, RevokeRecord
from support.patience import patient


@pytest.fixture
def stopped(new_stopped_store):
    return new_stopped_store()


@pytest.fixture
def start_worker(stopped):
    def start_worker(has_backlogs=True):
        app = Celery(set_as_current=False, changes={"singleton_store_url": "memory://"})
        AppLocks.of(app).store = stopped[0]
        record = RevokeRecord(SimpleNamespace(app=app, timer=Mock()), has_backlogs)
        record.on_connection()
        return record

    return start_worker


@pytest.fixture(autouse=True)
def same_clock(monkeypatch, stopped):
    monkeypatch.setattr(revoke_record, "LONGEST_WAIT", 60.0)
    monkeypatch.setattr(
        revoke_record, "time", SimpleNamespace(time=stopped[1], monotonic=time.monotonic)
    )


def revoke(record, *task_ids):
    record.add(task_ids)
    record._locks.background.run(lambda: None).wait(60)


def call(task_id, published_at=1.0, redelivered=False, joined_at=0, urgency=0):
    return SimpleNamespace(
        id=task_id,
        request_dict={"delivery_info": {"redelivered": redelivered}},
        delivery=SimpleNamespace(published_at=published_at, owner_token=with_urgency("x", urgency)),
        waiting=SimpleNamespace(place=joined_at * 1_000_000 - urgency * HEAD_START),
    )


def test_a_new_worker_knows_all_revokes_and_reads_a_thousand_in_a_round_trip(
    start_worker, stopped, monkeypatch
):
    task_ids = [f"call {number}" for number in range(2500)]
    revoke(start_worker(), *task_ids, 7, "two\nlines", "\ud800", "x" * 10**6)
    monkeypatch.setattr(stopped[0], "run_operation", asked := Mock(wraps=stopped[0].run_operation))

    record = start_worker()

    assert all(record.covers(call(task_id)) for task_id in [*task_ids, 7])
    assert not any(record.covers(call(task_id)) for task_id in ("call 2500", "two", "lines"))
    assert asked.call_count == 3 + 1, "and one for the other set"


def test_a_revoke_is_remembered_for_30_days_from_when_it_was_last_sent(start_worker, stopped):
    record, (_, clock) = start_worker(), stopped
    revoke(record, "once", "twice")
    clock.advance(REMEMBERED_FOR - 60)
    revoke(record, "twice")
    assert start_worker().covers(call("once"))

    clock.advance(120)
    revoke(record, "another")

    for worker in (record, start_worker()):
        assert [worker.covers(call(name)) for name in ("once", "twice")] == [False, True]
    assert list(worker._large.revoked_at) == ["twice", "another"]


def test_only_the_newest_revokes_are_remembered(start_worker, monkeypatch):
    monkeypatch.setattr(revoke_record, "MOST_REMEMBERED", 3)
    record = start_worker()

    for task_ids in ("abc", "a", "de"):
        revoke(record, *task_ids)

    assert (
        list(record._large.revoked_at) == list(start_worker()._large.revoked_at) == ["a", "d", "e"]
    )


@pytest.mark.parametrize("has_backlogs", [True, False])
def test_a_worker_without_backlogs_records_fewer_and_trims_nobody_elses(
    start_worker, monkeypatch, has_backlogs
):
    monkeypatch.setattr(revoke_record, "MOST_WITHOUT_BACKLOGS", 2)
    revoke(start_worker(), "a", "b", "c")
    revoke(start_worker(has_backlogs=False), "d", "e", "f" * 100)

    record = start_worker(has_backlogs)

    asked = [*"abcde", "f" * 100, "f" * 101]
    assert [name for name in asked if not record.covers(call(name))] == ["d", "f" * 101]


@pytest.mark.parametrize("length", [36, 300])
def test_without_backlogs_the_record_takes_about_2_mb(private_server, length):
    app = Celery(
        set_as_current=False, changes={"singleton_store_url": patient(private_server.url())}
    )
    record = RevokeRecord(SimpleNamespace(app=app, timer=Mock()), has_backlogs=False)

    revoke(record, *(f"{number:x>{length}}" for number in range(25_000)))

    AppLocks.of(app).store.close()
    with private_server.client() as client:
        (key,) = client.keys("singleton:*")
        assert key == "singleton:{0}:revoked:recent"
        assert 1e6 < client.memory_usage(key, samples=0) < 2.5e6


def test_without_backlogs_the_record_of_0_3_0_is_read_and_stays_whole(private_server, stopped):
    url = patient(private_server.url())
    app = Celery(set_as_current=False, changes={"singleton_store_url": url})
    record = RevokeRecord(SimpleNamespace(app=app, timer=Mock()), has_backlogs=False)
    old = {f"call {number}": int(stopped[1]() * 1e6) + number for number in range(16_000)}
    with private_server.client() as client:
        client.zadd("singleton:{0}:revoked", old)

        revoke(record, "a new one")

        assert client.zcard("singleton:{0}:revoked") == len(old)
    assert record.covers(call("call 0"))
    AppLocks.of(app).store.close()


@pytest.mark.parametrize(
    ("error", "is_ready"),
    [(StoreError("did not answer"), False), (StoreError("NOPERM", is_refused=True), True)],
)
def test_runs_wait_for_the_record_unless_the_store_forbids_it(
    start_worker, stopped, monkeypatch, error, is_ready
):
    reconnected = start_worker()
    monkeypatch.setattr(stopped[0], "run_operation", Mock(side_effect=error))

    reconnected.on_connection()

    assert reconnected._locks.is_ready() is is_ready
    assert start_worker()._locks.is_ready() is is_ready


HOUR, DAY = 3600, 86_400


@pytest.mark.parametrize(
    ("published", "arrives", "more", "is_revoked"),
    [
        pytest.param(-60, DAY, {}, True, id="it was waiting"),
        pytest.param(HOUR, DAY, {}, True, id="its retry, or a later step of a chain"),
        pytest.param(DAY, DAY, {}, False, id="a new call"),
        pytest.param(DAY, DAY, {"redelivered": True}, False, id="a new call, redelivered"),
        pytest.param(DAY, DAY, {"joined_at": -60}, True, id="its caller's clock is wrong"),
        pytest.param(DAY, DAY, {"joined_at": DAY, "urgency": 99}, False, id="a new, urgent call"),
        pytest.param(None, DAY, {"joined_at": -60, "urgency": -9}, True, id="a low priority"),
        pytest.param(None, HOUR, {}, True, id="send_task, from its queue"),
        pytest.param(None, DAY, {"joined_at": -60}, True, id="send_task, from a backlog"),
        pytest.param(None, DAY, {"redelivered": True}, True, id="send_task, from a worker"),
        pytest.param(None, DAY, {}, False, id="a new call of send_task"),
    ],
)
def test_a_revoke_holds_for_its_call_but_not_for_a_new_one_with_the_same_id(
    start_worker, stopped, published, arrives, more, is_revoked
):
    revoke(start_worker(), "export")
    now, more = stopped[1](), dict(more)
    if "joined_at" in more:
        more["joined_at"] += now
    stopped[1].advance(arrives)

    request = call("export", 0.0 if published is None else now + published, **more)

    assert start_worker().covers(request) is is_revoked


def test_a_revoke_that_comes_while_the_store_is_down_is_recorded_afterwards(start_worker, stopped):
    record = start_worker()
    with pytest.MonkeyPatch.context() as outage:
        outage.setattr(stopped[0], "run_operation", Mock(side_effect=StoreError("down")))
        revoke(record, "export")
    _, try_again = record._consumer.timer.call_after.call_args.args

    try_again()

    record._locks.background.run(lambda: None).wait(60)
    assert start_worker().covers(call("export"))


def test_calls_that_are_fetched_together_cost_one_read_of_each_set(
    start_worker, stopped, monkeypatch
):
    monkeypatch.setattr(revoke_record, "READ_INTERVAL", 600.0)
    record = start_worker()
    record._next_read_at = 0.0
    monkeypatch.setattr(stopped[0], "run_operation", asked := Mock(return_value=[]))

    for _ in range(100):
        record.on_fetch()

    record._locks.background.run(lambda: None).wait(60)
    assert asked.call_count == 2
