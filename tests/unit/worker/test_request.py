"""Which request class a task gets that asks for one itself, and what ours knows of a dead run."""

from __future__ import annotations

import gc
import os
import time
import weakref

import pytest
from billiard.einfo import ExceptionInfo
from celery import Task
from celery.worker import state
from celery.worker.request import Request

from celery_singleton_lock import SingletonTask, lock_released
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.errors import Holder
from celery_singleton_lock.locking.keys import queued_key
from celery_singleton_lock.locking.stores.base import Claimant, LockRequest
from celery_singleton_lock.locking.stores.constants import UNSURE
from celery_singleton_lock.messages.headers import RESERVED
from celery_singleton_lock.worker.dead_child import release_lock
from celery_singleton_lock.worker.request import SingletonRequest
from celery_singleton_lock.worker.request_class import combined_request
from support.hearing import hearing

pytestmark = pytest.mark.by_version


class Counting(Request):
    pass


class CountingAndTiming(Counting):
    pass


class CountsLocks(SingletonRequest):
    pass


class CountingTask(Task):
    Request = Counting


class TimingTask(Task):
    Request = CountingAndTiming


class LockCountingTask(Task):
    Request = CountsLocks


def test_a_task_without_a_request_class_gets_singleton_request():
    assert combined_request(SingletonTask) is SingletonRequest


def test_singleton_request_comes_before_the_tasks_request_class():
    class Both(CountingTask, SingletonTask):
        pass

    assert combined_request(Both).__bases__ == (SingletonRequest, Counting)


def test_a_request_class_that_extends_that_of_another_base_replaces_it():
    class Mixed(SingletonTask, CountingTask, TimingTask):
        pass

    assert combined_request(Mixed).__bases__ == (SingletonRequest, CountingAndTiming)


def test_a_subclass_of_singleton_request_replaces_it_even_from_a_later_base():
    class Mixed(SingletonTask, LockCountingTask):
        pass

    assert combined_request(Mixed) is CountsLocks


def test_a_subclass_of_singleton_request_comes_first_among_the_bases():
    class Mixed(CountingTask, LockCountingTask):
        pass

    assert combined_request(Mixed).__bases__ == (CountsLocks, Counting)


@pytest.fixture
def received(receive):
    return receive()


def _failed(request):
    try:
        raise KeyError("sku")
    except KeyError:
        request.on_failure(ExceptionInfo())


@pytest.mark.parametrize(
    "report", [lambda request: request.on_success((False, "ordered", 0.1)), _failed]
)
def test_the_lease_of_a_child_is_no_longer_renewed_once_its_run_has_ended(received, report):
    renewer = AppLocks.of(received.app)._renewer
    received.on_accepted(1, time.monotonic())
    assert [len(queue) for queue in renewer._queues.values()] == [1]

    report(received)

    assert not any(renewer._queues.values())


def test_the_next_delivery_of_a_run_that_was_requeued_can_still_be_revoked(receive):
    first, second = (receive(task_id="went back") for _ in range(2))
    state.task_reserved(first)
    state.task_reserved(second)

    _failed(first)

    assert state.requests["went back"] is second
    _failed(second)
    assert "went back" not in state.requests


def test_the_hold_time_of_a_retry_that_died_counts_from_its_own_start(receive, monkeypatch):
    retry = receive(retries=1)
    store, now = AppLocks.of(retry.app).store, time.time()
    claimant = Claimant(retry.id, "celery@here", 7)
    delivery = retry.delivery
    store.acquire(LockRequest(delivery.key, delivery.owner_token, 30.0, claimant))
    monkeypatch.setattr(
        store, "holder", lambda key: Holder(retry.id, "celery@here", 7, now - 60, 1)
    )
    retry.time_start = now - 2

    with hearing(retry.app, lock_released) as emitted:
        release_lock(retry, will_run_again=False)

    (released,) = emitted
    assert 2 <= released.event.held <= 2 + time.time() - now


def test_retries_and_calls_that_reserved_the_lock_may_already_have_it(receive):
    new = receive()

    assert not new.may_have_its_lock
    assert receive(retries=1).may_have_its_lock
    assert receive(headers={RESERVED: new.delivery.key}).may_have_its_lock
    assert not receive(headers={RESERVED: queued_key(new.delivery.key)}).may_have_its_lock


def test_the_call_fingerprint_marks_a_call_that_may_expire(receive):
    assert not receive().call_fingerprint.startswith(UNSURE)
    assert receive(expires=3600).call_fingerprint.startswith(UNSURE)


def test_a_childs_lease_has_the_key_that_the_child_writes_and_keeps_no_request_alive(receive):
    request = receive()
    request.on_accepted(os.getpid(), time.monotonic())
    lease = request._child_lease
    assert lease.claim.key == request.delivery.key

    AppLocks.of(request.app).shared.child_keys.write(request.delivery.owner_token, "written")
    assert lease.claim.key == "written"

    state.task_ready(request)
    alive = weakref.ref(request)
    del request
    gc.collect()
    assert alive() is None
    assert lease.is_over
