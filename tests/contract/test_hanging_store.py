"""Only the first call waits for the timeout of a store that hangs."""

from __future__ import annotations

import signal
import threading
from contextlib import contextmanager
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest
from celery import Celery

from celery_singleton_lock import SingletonTask, StoreError
from celery_singleton_lock.app import circuit_breaker
from celery_singleton_lock.app.circuit_breaker import CircuitBreaker
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.app.shared_memory import SharedMemory
from celery_singleton_lock.locking.keys import bucket_keys, bucket_of
from support.waiting import DEADLINE, LOCK_TTL, wait_until


def wait_for_probes():
    wait_until(
        lambda: all(thread.name != "singleton-probe" for thread in threading.enumerate()),
        "the store has answered",
    )


@pytest.fixture
def sync(private_server):
    settings = {"singleton_store_url": private_server.url(), "singleton_lock_ttl": LOCK_TTL}
    with Celery(broker="memory://", set_as_current=False, changes=settings) as app:

        @app.task(base=SingletonTask, shared=False, lock_scope="one_in_total")
        def sync(number):
            return number

        assert sync.apply((0,)).get() == 0
        yield sync
        AppLocks.of(app).store.close()


@contextmanager
def frozen(server):
    server.process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        server.process.send_signal(signal.SIGCONT)
    wait_for_probes()


def counted(task, verb):
    store = AppLocks.of(task.app).store
    return patch.object(store, verb, wraps=getattr(store, verb))


def test_one_run_asks_and_the_lock_that_it_gets_too_late_is_released(sync, private_server):
    with (
        frozen(private_server),
        counted(sync, "acquire") as asked,
        counted(sync, "release") as freed,
    ):
        errors = {type(sync.apply((number,)).result) for number in range(20)}

    assert (errors, asked.call_count, freed.call_count) == ({StoreError}, 1, 0)
    assert sync.apply((0,)).get() == 0


def test_one_publish_asks_so_a_plain_task_that_sends_calls_is_not_held_up(sync, private_server):
    with frozen(private_server), counted(sync, "reserve") as asked:
        calls = [sync.delay(1) for _ in range(20)]

    assert asked.call_count == 1
    assert len({call.id for call in calls}) == 20
    assert sync.delay(2).id == sync.delay(2).id


def test_all_processes_spare_the_server_that_hangs_and_use_the_others(monkeypatch):
    monkeypatch.setattr(circuit_breaker, "SLOW", 1e-9)
    monkeypatch.setattr(circuit_breaker, "GRACE", DEADLINE)
    answers = threading.Event()
    cluster = SimpleNamespace(
        server_of=lambda key: bucket_of(key) % 2,
        is_same_server=lambda key, other: bucket_of(key) % 2 == bucket_of(other) % 2,
        renew=Mock(side_effect=lambda *_: answers.wait(DEADLINE)),
    )
    shared, keys = SharedMemory(), bucket_keys("")
    one, other = CircuitBreaker(cluster, "", shared), CircuitBreaker(cluster, "", shared)

    with pytest.raises(StoreError):
        one.call(keys[2], Mock(side_effect=StoreError("timeout")))

    assert list(filter(other.is_hanging, keys)) == keys[::2]
    answers.set()
    wait_for_probes()
    assert not any(map(other.is_hanging, keys))
    assert cluster.renew.call_count == 2, "one probe of each process"


def test_one_manual_lock_asks_and_none_is_left_over(sync, private_server):
    seats = [sync.lock(number) for number in range(8)]

    with frozen(private_server), counted(sync, "acquire") as asked:
        for seat in seats:
            with pytest.raises(StoreError):
                seat.acquire()

    assert asked.call_count == 1
    assert not any(seat.holder() for seat in seats)


def test_a_retry_ends_with_its_answer_or_its_time_and_holds_up_no_other(caplog):
    one = CircuitBreaker(Mock(), "", SharedMemory())
    lost = StoreError("the reply was lost")
    hopeless = Mock(side_effect=lost)
    late = Mock(side_effect=[lost, lost, True])

    for release, seconds in (hopeless, 0.0), (late, DEADLINE):
        with pytest.raises(StoreError):
            one.call_until_answered("{0}:lock", release, seconds)
    wait_for_probes()

    assert (hopeless.call_count, late.call_count) == (2, 3)
    assert caplog.text.count("Stopped retrying for {0}:lock") == 1


def test_a_server_that_is_down_gets_only_probes_however_many_releases_wait():
    store = Mock(renew=Mock(side_effect=StoreError("connection refused")))
    one = CircuitBreaker(store, "", SharedMemory())
    release = Mock(side_effect=StoreError("connection refused"))
    for _ in range(100):
        with pytest.raises(StoreError):
            one.call_until_answered("{0}:lock", release, DEADLINE)

    wait_until(lambda: store.renew.call_count >= 2, "it has probed twice")
    assert release.call_count == 100

    release.side_effect = None
    store.renew.side_effect = None
    wait_for_probes()
    assert release.call_count == 200
