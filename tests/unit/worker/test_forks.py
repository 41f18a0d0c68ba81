"""A pool forks while threads of ours run. No child is born with a lock that nobody releases.

kombu has one lock for all uses of a cached property. A child that finds it locked waits for ever as
soon as it stores a result.
"""

from __future__ import annotations

import sys
import threading

import pytest
from kombu.utils.objects import cached_property

from celery_singleton_lock import lock_released
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.locking.stores.base import Claimant, LockRequest
from celery_singleton_lock.thread_safety import forks
from celery_singleton_lock.worker.dead_child import release_lock
from celery_singleton_lock.worker.monitoring import _Sender
from support.hearing import hearing


def release(request):
    delivery = request.delivery = request.delivery._replace(is_alone=True)
    asked = LockRequest(
        delivery.key, delivery.owner_token, 30.0, Claimant(request.id, "celery@here", 7)
    )
    AppLocks.of(request.app).store.acquire(asked)
    release_lock(request, will_run_again=False)


def notify_monitors(request):
    monitoring = _Sender.__new__(_Sender)
    monitoring._app, monitoring._worker_name = request.app, "celery@here"
    monitoring._send_now("singleton-refused", {"uuid": request.id})


def fingerprint_its_call(request):
    return request.call_fingerprint


@pytest.mark.parametrize("job", [release, notify_monitors, fingerprint_its_call])
def test_threads_read_kombus_cached_properties_only_while_forks_are_blocked(receive, job):
    request, looks = receive(), []

    def note_looks(frame, event, _):
        if frame.f_code is cached_property.__get__.__code__:
            looks.append(threading.get_ident() in forks._gate()._inside)

    with hearing(request.app, lock_released):
        before = sys.gettrace()
        sys.settrace(note_looks)
        try:
            job(request)
        finally:
            sys.settrace(before)

    assert looks
    assert all(looks)
