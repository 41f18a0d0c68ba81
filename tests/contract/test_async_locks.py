"""Manual locks in async code: coroutines take turns, and a cancelled one leaves nothing."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import anyio
import django
import pytest
from celery import Celery

from celery_singleton_lock import ConfigurationError, LockHeldError, StoreError, lock, locks
from celery_singleton_lock.app import circuit_breaker, manual_wait
from celery_singleton_lock.app import locks as app_locks
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.locking.stores.memory import MemoryStore
from celery_singleton_lock.testing import store_away
from support.contract.both_stores import store_by_real_clock  # noqa: F401
from support.patience import patient
from support.servers import socket_path
from support.unit.another_run import another_holds
from support.waiting import DEADLINE, wait_until
from support.worker_environment import PROGRAMS

pytestmark = pytest.mark.by_version


@pytest.fixture
def app():
    return Celery("site", set_as_current=False, changes={"singleton_store_url": "memory://"})


@pytest.fixture
def store(store_by_real_clock):  # noqa: F811
    return store_by_real_clock


@pytest.fixture
def anvils(app, store):
    """A lock of which nothing may be left."""
    yield (anvils := lock(app, "inventory", "anvil", wait_timeout=DEADLINE))
    assert (store.holder(anvils.key), store.lines([anvils.key])) == (None, [[]])
    assert not AppLocks.of(app).part(manual_wait.AsyncCalls).turns


async def until(condition):
    give_up_at = time.monotonic() + DEADLINE
    while not condition():
        assert time.monotonic() < give_up_at
        await asyncio.sleep(0.005)


def have_threads_ended():
    return all(thread.name != "singleton-async" for thread in threading.enumerate())


@pytest.mark.quick
def test_coroutines_take_turns_in_order_and_need_no_thread_of_the_executor(
    anvils, store, monkeypatch
):
    monkeypatch.setattr(manual_wait, "MOST_IN_LINE", 5)
    events, lengths = [], []

    async def visit(number):
        async with anvils:
            events.append(number)
            lengths.append(await asyncio.to_thread(lambda: store.status(anvils.key).waiting))
            events.append(number)

    async def main():
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        lease = await anvils.acquire_async()
        visits = asyncio.gather(*map(visit, range(30)))
        await until(lambda: store.status(anvils.key).waiting == 6)  # one of them polls
        assert await lease.release_async()
        await visits

    asyncio.run(main())

    assert events == sorted([*range(30)] * 2)
    assert max(lengths) <= 6


@pytest.fixture
def few_threads(monkeypatch):
    """Two threads to wait in, and one for each kind of short call."""
    monkeypatch.setattr(manual_wait, "MOST_IN_LINE", 2)
    monkeypatch.setattr(manual_wait, "MOST_CALLS", 1)


@pytest.mark.usefixtures("few_threads")
@pytest.mark.parametrize("is_cancelled", [False, True], ids=["served", "cancelled"])
def test_many_locks_on_several_loops_share_a_few_threads(app, store, monkeypatch, is_cancelled):
    calls, counts = [], []

    def counted(method):
        def call(*args):
            calls.append(method)
            counts.append(len(calls))
            time.sleep(0.001)
            answer = method(*args)
            calls.pop()
            return answer

        return call

    async def visit(shelf):
        async with shelf:
            pass

    async def main(row):
        shelves = [lock(app, "shelf", row, number, wait_timeout=DEADLINE) for number in range(10)]
        keys = [shelf.key for shelf in shelves]
        leases = await asyncio.gather(*(shelf.acquire_async() for shelf in shelves))
        visits = [asyncio.create_task(visit(shelf)) for shelf in shelves]
        await until(lambda: all(store.lines(keys)))
        for task in visits if is_cancelled else ():
            task.cancel()
        assert all(await asyncio.gather(*(lease.release_async() for lease in leases)))
        await asyncio.wait(visits)
        assert is_cancelled or not any(task.exception() for task in visits)
        assert not any(store.lines(keys) + store.seats(keys))

    for name in ("acquire", "await_turn", "release"):
        monkeypatch.setattr(store, name, counted(getattr(store, name)))
    with ThreadPoolExecutor(3) as loops:
        list(loops.map(asyncio.run, map(main, range(3))))

    assert max(counts) <= 5


@pytest.mark.usefixtures("few_threads")
@pytest.mark.parametrize("heartbeat", [DEADLINE, 0], ids=["short pauses", "long pauses"])
def test_an_inner_lock_is_served_in_order_while_all_threads_wait_for_the_outer_one(
    app, anvils, store, monkeypatch, heartbeat
):
    monkeypatch.setattr(manual_wait, "HEARTBEAT_INTERVAL", heartbeat)
    outer, served = lock(app, "outer", wait_timeout=DEADLINE), []
    another_holds(app, anvils.key)

    async def visit(wanted, name):
        async with wanted:
            served.append(name)

    async def main():
        async with outer:
            others = asyncio.gather(*(visit(outer, name) for name in "def"))
            await until(lambda: store.status(outer.key).waiting == 3)
            assert await anvils.acquire_async(0.02) is None
            inner = asyncio.gather(*(visit(anvils, name) for name in "abc"))
            await until(lambda: store.status(anvils.key).waiting)
            store.release(anvils.key, "theirs")
            await inner
        await others

    asyncio.run(main())

    assert served == [*"abcdef"]


@pytest.fixture
def is_back(app, store, monkeypatch):
    """Each failure counts as a timeout, and the store answers no probe until this is set."""
    is_back = threading.Event()
    monkeypatch.setattr(circuit_breaker, "SLOW", 1e-9)
    monkeypatch.setattr(AppLocks.of(app).breaker, "_store", store)
    monkeypatch.setattr(store, "renew", lambda *_: is_back.wait(DEADLINE))
    yield is_back
    is_back.set()


@pytest.mark.usefixtures("few_threads", "is_back")
def test_questions_that_hang_delay_no_release_and_fail_together(app, anvils, store, monkeypatch):
    asked, timeouts = [], threading.Semaphore(0)

    def hang(request):
        asked.append(request)
        assert timeouts.acquire(timeout=DEADLINE)
        raise StoreError("no answer")

    async def main():
        async with anvils:
            # The thread that took the lock answers before it ends, and all three are needed.
            await until(have_threads_ended)
            monkeypatch.setattr(store, "acquire", hang)
            waits = [lock(app, "shelf", number).acquire_async() for number in range(20)]
            errors = asyncio.gather(*waits, return_exceptions=True)
            await until(lambda: len(asked) >= 3)
        assert not anvils.holder()
        monkeypatch.setattr(store, "acquire", acquire)
        timeouts.release(20)
        assert {type(error) for error in await errors} == {StoreError}

    acquire = store.acquire
    asyncio.run(main())

    assert not any(store.seats([lock(app, "shelf", number).key for number in range(20)]))


@pytest.mark.usefixtures("few_threads")
def test_a_release_behind_one_that_times_out_is_made_later(
    app, anvils, store, is_back, monkeypatch, caplog
):
    release, has_timed_out = store.release, threading.Event()

    def hang(key, *args):
        if key != anvils.key:
            has_timed_out.wait(DEADLINE)
            raise StoreError("no answer")
        is_back.wait(DEADLINE)
        return release(key, *args)

    async def main():
        other = await lock(app, "other").acquire_async()
        async with anvils:
            failing = asyncio.create_task(other.release_async())
            await asyncio.sleep(0)
            asyncio.get_running_loop().call_soon(has_timed_out.set)
        with pytest.raises(StoreError):
            await failing
        with pytest.raises(StoreError, match="still hangs"):  # it is not re-entered
            await anvils.acquire_async()

    monkeypatch.setattr(store, "release", hang)
    asyncio.run(main())
    is_back.set()

    assert f"Could not release {anvils.key}" in caplog.text
    wait_until(lambda: not anvils.holder(), "it is released")


def test_a_new_waiter_does_not_queue_behind_the_polls_of_old_ones(app, anvils, store, monkeypatch):
    monkeypatch.setattr(manual_wait, "MOST_IN_LINE", 0)
    monkeypatch.setattr(manual_wait, "_LATER_PAUSE", DEADLINE)
    monkeypatch.delattr(AppLocks.of(app).part(manual_wait.AsyncCalls), "polling")
    another_holds(app, anvils.key)

    assert asyncio.run(anvils.acquire_async(0.05)) is None
    store.release(anvils.key, "theirs")


def test_a_forked_child_does_not_queue_for_the_threads_of_its_parent(app, monkeypatch):
    monkeypatch.setattr(manual_wait, "MOST_CALLS", 0)  # as if all were busy at the fork
    lease = lock(app, "inventory").acquire()

    with monkeypatch.context() as child:
        child.setattr(os, "getpid", lambda: 0)
        assert lease._start_release().result(DEADLINE) is False

    assert lease.release()


def test_the_lock_belongs_to_the_task_that_has_acquired_it(app, anvils):
    async def main():
        async with anvils as lease, lock(app, "inventory", "anvil") as again:
            with anvils:  # it does not wait, so there is no warning
                assert lease.fencing_token == again.fencing_token
            assert await asyncio.create_task(anvils.acquire_async()) is None
            assert await asyncio.to_thread(anvils.acquire) is None
            lease.check()

    asyncio.run(main())


@pytest.mark.parametrize("is_answered", [False, True], ids=["before", "after"])
@pytest.mark.parametrize("step", range(4), ids=["ask", "sleep", "ask again", "release"])
@pytest.mark.parametrize("cancels", [1, 3])
def test_a_coroutine_that_is_cancelled_around_any_call_of_the_store_leaves_nothing(
    app, anvils, store, monkeypatch, step, is_answered, cancels
):
    key, calls, has_stopped, go_on = anvils.key, [], threading.Event(), threading.Event()
    another_holds(app, key)
    end_other_run = lambda release=store.release: release(key, "theirs")  # noqa: E731

    def stop_if(is_here):
        if is_here:
            has_stopped.set()
            go_on.wait(DEADLINE)

    def stopping(method):
        def call(*args):
            calls.append(method.__name__)
            is_the_step = len(calls) == step + 1
            if method.__name__ == "await_turn":
                end_other_run()
            stop_if(is_the_step and not is_answered)
            answer = method(*args)
            stop_if(is_the_step and is_answered)
            return answer

        return call

    for name in ("acquire", "await_turn", "release"):
        monkeypatch.setattr(store, name, stopping(getattr(store, name)))

    async def visit():
        async with anvils:
            pass

    async def main():
        task = asyncio.create_task(visit())
        await until(has_stopped.is_set)
        for _ in range(cancels):
            task.cancel()
            await asyncio.sleep(0.01)
        go_on.set()
        with pytest.raises(asyncio.CancelledError):
            await task

    def is_gone():
        holder = store.holder(key)
        return store.lines([key]) == [[]] and (holder is None or holder.task_id == "theirs")

    asyncio.run(main())

    assert is_gone() or cancels > 1  # else it has not waited for its thread
    wait_until(have_threads_ended, "its threads have ended")
    assert is_gone()
    end_other_run()


def test_a_thread_that_starts_only_after_the_cancellation_does_not_ask(anvils, monkeypatch):
    ask, go_on, has_ended = manual_wait.AsyncWait._ask, threading.Event(), threading.Event()
    late = lambda wait: (go_on.wait(DEADLINE), ask(wait), has_ended.set())[1]  # noqa: E731
    monkeypatch.setattr(manual_wait.AsyncWait, "_ask", late)

    with pytest.raises(asyncio.TimeoutError):
        asyncio.run(asyncio.wait_for(anvils.acquire_async(), 0.01))
    go_on.set()

    assert has_ended.wait(DEADLINE)
    assert not anvils.holder()


def test_the_thread_of_a_cancelled_coroutine_is_woken_from_its_doze(
    app, anvils, store, monkeypatch
):
    if isinstance(store, MemoryStore):
        pytest.skip("no process dozes in this store")
    another_holds(app, anvils.key)
    popped, is_dozing = [], threading.Event()

    def pop(name, seconds, pop=store._client.pop):
        if seconds > 5:
            is_dozing.set()
        popped.append(pop(name, seconds))
        return popped[-1]

    async def main():
        task = asyncio.create_task(anvils.acquire_async(DEADLINE))
        await until(is_dozing.is_set)
        task.cancel()
        await asyncio.wait([task])

    monkeypatch.setattr(store._client, "pop", pop)
    asyncio.run(main())

    wait_until(lambda: popped[-1], "it is woken")
    store.release(anvils.key, "theirs")


def test_the_first_coroutines_of_a_process_look_for_the_store_only_once(app, monkeypatch):
    searches, find_store = [], app_locks.find_store
    slowly = lambda app: (searches.append(app), time.sleep(0.05), find_store(app))[-1]  # noqa: E731
    monkeypatch.setattr(app_locks, "find_store", slowly)

    async def visit(number):
        async with lock(app, "inventory", number):
            pass

    async def main():
        await asyncio.gather(*map(visit, range(20)))

    asyncio.run(main())

    assert searches == [app]


def test_a_cancel_scope_of_anyio_releases_the_lock(anvils):
    async def main():
        with anyio.CancelScope() as scope:
            async with anvils:
                scope.cancel()
                await anyio.sleep_forever()

    anyio.run(main)

    wait_until(lambda: not anvils.holder(), "it is released")


def test_a_lock_that_expires_while_the_loop_stands_still_is_acquired_again(app, store, monkeypatch):
    app.conf.singleton_lock_ttl = 0.5
    acquire, wait, tokens = store.acquire, manual_wait.AsyncWait._wait, []

    def acquire_and_note_the_token(request):
        tokens.append((answer := acquire(request)).holder.fencing_token)
        return answer

    async def ask_and_stand_still(*args):
        await wait(*args)
        if len(tokens) == 1:
            time.sleep(0.7)

    monkeypatch.setattr(store, "acquire", acquire_and_note_the_token)
    monkeypatch.setattr(manual_wait.AsyncWait, "_wait", ask_and_stand_still)

    async def main():
        with suppress(StoreError):  # on a busy machine, an answer can take longer than the TTL
            async with lock(app, "inventory") as lease:
                assert lease.fencing_token > tokens[0]

    asyncio.run(main())

    assert tokens


@pytest.mark.parametrize("most_in_line", [0, 50], ids=["polling", "in line"])
def test_a_wait_ends_with_its_timeout(app, anvils, store, monkeypatch, most_in_line):
    monkeypatch.setattr(manual_wait, "MOST_IN_LINE", most_in_line)
    another_holds(app, anvils.key)

    async def main():
        assert await anvils.acquire_async() is await anvils.acquire_async("10ms") is None
        with pytest.raises(LockHeldError, match=r"Timed out after 0\.02 s: .* by task theirs"):
            async with lock(app, "inventory", "anvil", wait_timeout=0.02):
                pytest.fail("it is held")

    asyncio.run(main())
    store.release(anvils.key, "theirs")


def test_an_error_of_the_store_reaches_the_coroutine(app, anvils):
    with store_away(app), pytest.raises(StoreError):
        asyncio.run(anvils.acquire_async(5))


def test_a_plain_with_warns_only_if_it_would_block_the_loop(app, anvils, store):
    def release_once_it_waits():
        wait_until(lambda: store.status(anvils.key).waiting, "it is waiting in line")
        store.release(anvils.key, "theirs")

    async def main():
        with anvils:
            pass
        another_holds(app, anvils.key)
        with pytest.raises(LockHeldError), lock(app, "inventory", "anvil", wait_timeout=0):
            pytest.fail("it is held")
        (other := threading.Thread(target=release_once_it_waits)).start()
        with pytest.warns(RuntimeWarning, match="Use `async with") as warned, anvils:
            pass
        other.join()
        assert [warning.filename for warning in warned] == [__file__]

    asyncio.run(main())


@pytest.mark.parametrize("value", [-1, "soon", True])
def test_a_wrong_timeout_is_refused(app, value):
    with pytest.raises(ConfigurationError, match=r"wait_timeout of lock\(\) must be"):
        lock(app, "inventory", wait_timeout=value)


@pytest.mark.skipif(django.VERSION < (5,), reason="Django cancels a view from 5.0 on")
def test_200_requests_to_an_async_view_of_which_half_are_cancelled(app, redis_servers):
    app.conf.singleton_store_url = url = patient(redis_servers.url.rstrip("?"))
    inventory = lock(app, "inventory")
    with ExitStack() as stack:
        address = str(stack.enter_context(socket_path()))
        command = [sys.executable, PROGRAMS / "async_site.py", url, address]
        stack.callback(stack.enter_context(subprocess.Popen(command)).kill)
        stack.callback(AppLocks.of(app).store.close)

        def get(path):
            client = stack.enter_context(socket.socket(socket.AF_UNIX))
            client.settimeout(DEADLINE)
            client.connect(address)
            client.sendall(f"GET /{path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n".encode())
            return client

        def counts():
            time.sleep(0.02)
            with suppress(FileNotFoundError, ConnectionRefusedError), get("report") as client:
                answer = b"".join(iter(lambda: client.recv(4096), b""))
                return json.loads(answer[answer.index(b"{") : answer.rindex(b"}") + 1])
            return {}

        wait_until(counts, "the server is up")
        clients = [get("sell?hang")]
        wait_until(lambda: counts().get("inside"), "the first request has the lock")
        clients += [get("sell" if number % 2 else "sell?hang") for number in range(1, 200)]
        wait_until(lambda: counts()["came"] == 200, "all wait")
        assert counts()["threads"] <= 2 * manual_wait.MOST_IN_LINE

        for client in clients[::2]:  # the holder first, so the others go while the line moves
            client.close()
            time.sleep(0.003)

        assert {client.recv(12) for client in clients[1::2]} == {b"HTTP/1.1 200"}
        wait_until(lambda: counts()["cancelled"] == 100 and not counts()["threads"], "all ended")
        assert counts()["overlaps"] == 0
        assert (inventory.holder(), locks(app).line(inventory.key)) == (None, [])
