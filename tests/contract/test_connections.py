"""How a script reaches its server: over redis-py's connections, without its client."""

from __future__ import annotations

import inspect
import os
import threading
import time
from collections import deque
from contextlib import closing
from enum import Enum, IntEnum
from functools import partial

import pytest
import redis
from celery.signals import worker_process_init

from celery_singleton_lock.errors import StoreError
from celery_singleton_lock.locking.renewal import LONGEST_INTERVAL
from celery_singleton_lock.locking.stores import store_from_url
from celery_singleton_lock.locking.stores.base import Claimant, LockRequest, Place
from celery_singleton_lock.locking.stores.client import commands, connections, free_list
from celery_singleton_lock.locking.stores.memory import MemoryStore
from support.reserving import reserve
from support.started.fault_proxy import FaultProxy
from support.waiting import wait_until

KEY = "singleton:{7}:1:report:42"
ME = Claimant("me", "celery@here", 11)


@pytest.fixture
def server(redis_server):
    redis_server.client().flushdb()
    return redis_server


@pytest.fixture
def proxy(server):
    proxy = FaultProxy(server.port)
    yield proxy
    proxy.stop()


@pytest.fixture
def store(proxy):
    store = store_from_url(proxy.url(), "the test")
    yield store
    store.close()


def acquire(store, token="a"):
    return store.acquire(LockRequest(KEY, token, 60.0, ME))


@pytest.mark.parametrize(
    ("method", "arguments"),
    [
        ("connect", ()),
        ("disconnect", ()),
        ("send_packed_command", ([b"PING"], False)),
        ("read_response", ()),
        ("can_read", (0,)),
    ],
)
def test_redis_py_connections_have_the_methods_that_we_use(method, arguments):
    found = getattr(redis.Connection, method)

    inspect.signature(found).bind(None, *arguments)


def test_a_command_on_a_closed_connection_is_retried_on_a_new_one(store, server):
    acquire(store)
    server.client().client_kill_filter(_type="normal", skipme=True)

    assert acquire(store).is_acquired
    server.client().client_kill_filter(_type="normal", skipme=True)
    assert store.release(KEY, "a")


def test_one_closed_connection_discards_all_pooled_connections(store, server):
    taken = [store._connections._new_connection() for _ in range(3)]
    for connection in taken:
        connection.connect()
        store._connections._free._entries.append((connection, time.monotonic()))
    server.client().client_kill_filter(_type="normal", skipme=True)

    assert acquire(store).is_acquired

    ((left, _),) = store._connections._free._entries
    assert left not in taken


def test_a_release_whose_reply_was_lost_is_not_reported_as_a_lost_lock(store, proxy, monkeypatch):
    new_connection = store._connections._new_connection

    def new_connection_of_a_healthy_server():
        proxy.heal()
        return new_connection()

    monkeypatch.setattr(store._connections, "_new_connection", new_connection_of_a_healthy_server)
    acquire(store)
    proxy.lose_replies(once=True)

    assert store.release(KEY, "a"), "the first question was carried out"
    assert not store.release(KEY, "a"), "asked once, it answers truly"


def break_once(monkeypatch, error):
    """The next answer is read, and the connection raises this error in its place."""

    def broken(connection, questions):
        monkeypatch.setattr(connections, "exchange", commands.exchange)
        commands.exchange(connection, questions)
        raise error

    monkeypatch.setattr(connections, "exchange", broken)


def test_a_retried_release_resends_its_script_after_a_script_flush(store, server, monkeypatch):
    acquire(store)
    store.release(KEY, "a")
    acquire(store)
    break_once(monkeypatch, redis.ConnectionError("Connection closed by server."))
    new_connection = store._connections._new_connection

    def after_a_restart():
        server.client().script_flush()
        return new_connection()

    monkeypatch.setattr(store._connections, "_new_connection", after_a_restart)

    assert store.release(KEY, "a")


def test_a_loading_error_is_not_retried_like_a_broken_connection(store, monkeypatch):
    acquire(store)
    store.release(KEY, "a")
    break_once(monkeypatch, redis.BusyLoadingError("LOADING"))

    with pytest.raises(StoreError, match="LOADING"):
        store.release(KEY, "a")


def test_a_command_that_fails_on_a_new_connection_is_not_retried(store, proxy):
    proxy.lose_replies(once=True, names={"EVALSHA"})

    with pytest.raises(StoreError) as caught:
        acquire(store)

    assert not caught.value.is_unsent
    assert proxy.asked.count("EVALSHA") == 1


@pytest.mark.parametrize(
    ("looked_at_after", "is_looked_at"), [(-1.0, True), (60.0, False)], ids=["idled", "in use"]
)
def test_an_idle_connection_is_checked_before_it_is_used(
    store, server, monkeypatch, looked_at_after, is_looked_at
):
    acquire(store)
    ((idle, _),) = store._connections._free._entries
    server.client().client_kill_filter(_type="normal", skipme=True)
    wait_until(lambda: not free_list._is_open(idle), "the connection is closed")
    monkeypatch.setattr(free_list, "IDLE_AFTER", looked_at_after)

    answers, is_asked_twice = store._connections._ask([("PING",)])

    assert (answers, is_asked_twice) == (["PONG"], not is_looked_at)


@pytest.mark.parametrize(
    "ask",
    [
        lambda store: acquire(store).is_acquired,
        lambda store: store.renew(KEY, "a", 60.0),
        lambda store: store.release(KEY, "a"),
    ],
    ids=["acquire", "renew", "release"],
)
def test_an_idle_connection_that_a_proxy_has_dropped_fails_no_call(store, proxy, monkeypatch, ask):
    acquire(store)
    monkeypatch.setattr(free_list, "IDLE_AFTER", 0.0)
    proxy.forget()

    assert ask(store)


def test_unused_connections_are_closed_and_then_no_thread_is_left(private_server, monkeypatch):
    monkeypatch.setattr(free_list, "CLOSED_AFTER", 0.1)
    monkeypatch.setattr(free_list, "LAST_CLOSED_AFTER", 0.3)
    store, threads = store_from_url(private_server.url(), "the test"), set(threading.enumerate())
    pool = store._connections

    for _ in range(2):
        for connection in [pool._connected() for _ in range(3)]:
            pool._free.put(connection, pool._free.era)

        with private_server.client() as client:
            wait_until(lambda: len(client.client_list()) == 1, "only the test is connected")
        wait_until(lambda: threads >= set(threading.enumerate()), "the thread has ended")


@pytest.mark.parametrize(("is_in_pool", "kept"), [(False, 1), (True, 0)])
def test_only_a_process_outside_the_pool_keeps_a_connection_for_its_next_call(
    private_server, monkeypatch, is_in_pool, kept
):
    monkeypatch.setattr(free_list, "CLOSED_AFTER", 0.1)
    monkeypatch.setattr(free_list, "IDLE_AFTER", 0.0)
    monkeypatch.setattr(free_list.FreeList, "keeps_last", True)
    if is_in_pool:
        worker_process_init.send(sender=None)
    store = store_from_url(private_server.url(), "the test")
    pool = store._connections
    for connection in [pool._connected() for _ in range(3)]:
        pool._free.put(connection, pool._free.era)

    with private_server.client() as client:
        wait_until(lambda: len(client.client_list()) == 1 + kept, "the others are closed")
        time.sleep(0.3)
        client.config_resetstat()
        store.holder(KEY)

        assert client.info("stats")["total_connections_received"] == 1 - kept
    store.close()


def test_a_holder_keeps_its_connection_and_a_pool_process_for_half_a_minute_at_most():
    assert LONGEST_INTERVAL < free_list.CLOSED_AFTER <= 30


@pytest.mark.usefixtures("long_lines")
def test_a_retried_acquire_takes_only_one_place_in_line(store, server, monkeypatch):
    # Given a place that was given, and its answer lost with the connection
    acquire(store)
    break_once(monkeypatch, redis.ConnectionError("closed"))

    place = store.acquire(LockRequest(KEY, "b", 60.0, ME._replace(task_id="b"), Place())).place

    line = server.client().zrange("singleton:{7}:line:1:report:42", 0, -1, withscores=True)
    assert line == [("b", place.number)]


def test_connections_can_be_closed_by_several_threads_at_once(store):
    class ClosedByOthers(deque):
        def __bool__(self):
            return True

    store._connections._free._entries = ClosedByOthers()

    store.close()


def test_sequential_commands_reuse_one_connection(store):
    for _ in range(10):
        acquire(store)

    assert len(store._connections._free._entries) == 1


def test_an_error_reply_does_not_close_the_connection(store, server):
    acquire(store)
    (before,) = store._connections._free._entries
    server.client().set("singleton:{7}:1:other", "not a lock")

    with pytest.raises(StoreError, match="WRONGTYPE"):
        store.acquire(LockRequest("singleton:{7}:1:other", "a", 60.0, ME))

    assert store._connections._free._entries[0][0] is before[0]


def test_a_forked_process_opens_its_own_connection(store, monkeypatch):
    acquire(store)
    ((parents, _),) = store._connections._free._entries
    monkeypatch.setattr(os, "getpid", lambda: -1)

    assert acquire(store).is_acquired

    ((own, _),) = store._connections._free._entries
    assert own is not parents
    assert parents.is_connected if hasattr(parents, "is_connected") else parents._sock


class Colour(str, Enum):
    RED = "red"


class Plan(IntEnum):
    GOLD = 3


ECHO = "-- KEYS  key\n-- ARGV  word\nreturn word"


@pytest.mark.by_version
@pytest.mark.parametrize("is_in_memory", [False, True])
def test_a_script_gets_text_and_integers_as_they_are_and_nothing_else(store, is_in_memory):
    echo = partial((MemoryStore() if is_in_memory else store).run_operation, ECHO, KEY)
    words = ["", "ä€😀", "1\r\n2", "x" * 10_000, -1, 2**60, Colour.RED, Plan.GOLD]

    for word in (None, True, 1.5, b"bytes", "\ud800"):
        with pytest.raises(ValueError, match="Cannot send a value"):
            echo(word=word)

    assert [echo(word=word) for word in words] == [*words[:4], "-1", str(2**60), "red", "3"]


@pytest.mark.parametrize("text", ["", "a b  c", "ä€😀", "1\r\n2", "x" * 800], ids=len)
def test_a_duplicate_gets_the_holders_task_id_and_worker_whatever_text_they_contain(store, text):
    first = Claimant(f"{text}1", text, 7, "-abc")

    for claimant in (first, ME):
        answer = reserve(store, KEY, claimant, 60.0)
        assert (answer.holder.task_id, answer.holder.worker) == first[:2]

    assert (answer.is_reserved, answer.is_stored, answer.is_sure) == (False, False, True)


def test_the_brokers_health_check_interval_costs_no_command(proxy):
    with closing(
        store_from_url(f"{proxy.url()}?health_check_interval=1&confirm=0", "the test")
    ) as store:
        acquire(store)
        time.sleep(1.1)
        proxy.asked.clear()

        assert acquire(store).is_acquired

    assert proxy.asked == ["EVALSHA"]
