"""While a healthy store grants no locks, callers wait for 6 s, and then within their timeout."""

from __future__ import annotations

import asyncio
import math
import time

import pytest
from celery import Celery

from celery_singleton_lock import SingletonTask, StoreError, lock
from celery_singleton_lock.app import manual_wait, store_wait
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.body import run, store_access
from support.fake_clock import FakeClock


class SleepingClock(FakeClock):
    """Stands in for the module ``time``."""

    monotonic = FakeClock.__call__
    sleep = FakeClock.advance
    time = staticmethod(time.time)


@pytest.fixture
def clock(monkeypatch):
    clock = SleepingClock(0.0)
    for module in manual_wait, store_wait, store_access, run:
        monkeypatch.setattr(module, "time", clock)
    return clock


@pytest.fixture
def app():
    app = Celery(set_as_current=False)
    app.conf.singleton_store_url = "memory://"
    return app


def put_off(app, is_put_off):
    store = AppLocks.of(app).store
    acquire = store.acquire

    def acquire_later(request):
        if is_put_off():
            error = StoreError("its replica may be taking over", is_unsent=True)
            error._retry_in = 1.0
            raise error
        return acquire(request)

    store.acquire = acquire_later


def task_of(app, timeout):
    @app.task(base=SingletonTask, shared=False, on_conflict="wait", lock_wait_timeout=timeout)
    def sync():
        pass

    return sync


def in_block(app, timeout):
    with lock(app, "stock", wait_timeout=timeout):
        pass


async def in_async_block(app, timeout):
    async with lock(app, "stock", wait_timeout=timeout):
        pass


ASKERS = {
    "acquire()": lambda app, timeout: lock(app, "stock").acquire(timeout).release(),
    "with": in_block,
    "async with": lambda app, timeout: asyncio.run(in_async_block(app, timeout)),
    "direct call": lambda app, timeout: task_of(app, timeout)(),
    "apply()": lambda app, timeout: task_of(app, timeout).apply().get(),
}


@pytest.mark.parametrize(("timeout", "lasts"), [(0.01, 6), (2, 6), (20, 20), (60, 30)])
@pytest.mark.parametrize("asker", ASKERS)
def test_it_gets_the_lock_if_the_wait_ends_in_time(app, clock, asker, timeout, lasts):
    put_off(app, lambda: clock() < lasts)

    ASKERS[asker](app, timeout)

    assert clock() == lasts


@pytest.mark.parametrize(("timeout", "raises_after"), [(0.01, 6), (2, 6), (8.5, 8.5)])
@pytest.mark.parametrize("asker", ASKERS)
def test_otherwise_it_raises_the_reason(app, clock, asker, timeout, raises_after):
    put_off(app, lambda: True)

    with pytest.raises(StoreError, match="may be taking over"):
        ASKERS[asker](app, timeout)

    assert clock() == raises_after


def test_a_coroutine_can_be_cancelled_meanwhile(app, clock):
    put_off(app, lambda: True)

    async def give_up():
        await asyncio.wait_for(lock(app, "stock").acquire_async(math.inf), 0.01)

    with pytest.raises(asyncio.TimeoutError):
        asyncio.run(give_up())
