"""Behind one address, a replica confirms each new lock by default, for as long as there is one."""

from __future__ import annotations

import signal
from contextlib import ExitStack, closing
from itertools import count

import pytest

from celery_singleton_lock import StoreError
from celery_singleton_lock.locking.stores import store_from_url
from celery_singleton_lock.locking.stores.base import Claimant, LockRequest
from celery_singleton_lock.locking.stores.client import connections, one_address
from redis_server import RedisServer
from support.servers import LEAST_PRIVILEGES
from support.waiting import wait_until

#: Longer than any test, so that a busy machine cannot end a wait.
LONG = 600.0
_numbers = count()


@pytest.fixture(autouse=True)
def no_deadlines(monkeypatch):
    monkeypatch.setattr(one_address, "ADDRESS_MOVES_WITHIN", LONG)
    monkeypatch.setattr(one_address, "FAILS_OVER_WITHIN", LONG)
    monkeypatch.setattr(one_address, "LOOK_EVERY", 1e-9)


@pytest.fixture
def primary():
    with RedisServer("--repl-diskless-sync-delay", "0") as server:
        yield server


@pytest.fixture
def replica(primary):
    with RedisServer() as server:
        follow(server, primary)
        yield server


def follow(replica, primary):
    replica.client().replicaof("127.0.0.1", primary.port)
    with primary.client() as client:
        wait_until(lambda: client.set("test", 1) and client.wait(1, 100), "it is replicating")


@pytest.fixture
def new_store(primary):
    """Each is that of another process."""
    with ExitStack() as stack:
        yield lambda url=None: stack.enter_context(
            closing(store_from_url(url or primary.url(), "the test"))
        )


@pytest.fixture
def impatient(monkeypatch):
    """Call it once the replica is gone, so that WAIT does not take long to find that out."""
    return lambda: monkeypatch.setattr(connections, "CONFIRMED_WITHIN", 0.01)


def new_lock(store):
    key = f"singleton:{{7}}:1:report:{next(_numbers)}"
    assert store.acquire(LockRequest(key, "token", LONG, Claimant("id", "here", 1))).is_acquired
    return key


def calls_of(server, command):
    return server.client().info("commandstats").get(f"cmdstat_{command}", {}).get("calls", 0)


def lose(replica, how, primary):
    if how == "hangs":
        replica.process.send_signal(signal.SIGSTOP)
        return
    replica.kill() if how == "dies" else replica.client().replicaof("NO", "ONE")
    wait_until(lambda: not primary.client().info()["connected_slaves"], "it has disconnected")


@pytest.mark.quick
def test_each_lock_is_on_the_replica_before_it_counts(primary, replica, new_store):
    store = new_store()
    assert replica.client().exists(new_lock(store))
    before = calls_of(primary, "wait")

    assert all(replica.client().exists(new_lock(store)) for _ in range(20))

    assert calls_of(primary, "wait") == before + 20


def test_a_server_without_a_replica_is_asked_only_now_and_then(primary, new_store, monkeypatch):
    monkeypatch.setattr(one_address, "LOOK_EVERY", LONG)
    store = new_store()
    new_lock(store)
    before = calls_of(primary, "info")

    for _ in range(20):
        new_lock(store)

    assert calls_of(primary, "info") == before + 1  # that of this test
    assert calls_of(primary, "wait") == 0


@pytest.mark.parametrize("how", ["hangs", "dies", "is promoted"])
def test_when_the_replica_stops_confirming_all_processes_wait_once_and_then_go_on(
    primary, replica, new_store, impatient, monkeypatch, how
):
    busy, idle = new_store(), new_store()
    held = new_lock(busy)
    new_lock(idle)
    lose(replica, how, primary)
    impatient()

    for store in busy, new_store():
        with pytest.raises(StoreError, match="has stopped confirming") as error:
            new_lock(store)
        assert bool(error.value._retry_in) == (how != "hangs")  # a manual lock waits for those
    assert busy.renew(held, "token", LONG)
    assert busy.release(held, "token")

    limit = "FAILS_OVER_WITHIN" if how == "hangs" else "ADDRESS_MOVES_WITHIN"
    monkeypatch.setattr(one_address, limit, 0.0)
    assert all(map(new_lock, (busy, idle, new_store())))


def test_the_wait_counts_from_when_the_first_process_has_noticed(
    primary, replica, new_store, impatient
):
    first, idle = new_store(), new_store()
    new_lock(first), new_lock(idle)
    lose(replica, "dies", primary)
    impatient()
    with pytest.raises(StoreError):
        new_lock(first)

    primary.client().hincrby("singleton:{0}:fencing", "unconfirmed_us", -int(LONG * 1_000_000))

    assert new_lock(idle)


def test_a_new_primary_goes_on_at_once_and_uses_its_next_replica(primary, replica, new_store):
    new_lock(new_store())
    lose(replica, "is promoted", primary)
    store = new_store(replica.url())

    new_lock(store)

    replica.client().config_set("repl-diskless-sync-delay", 0)
    follow(primary, replica)
    before = calls_of(replica, "wait")
    assert primary.client().exists(new_lock(store))
    assert calls_of(replica, "wait") > before


@pytest.mark.parametrize("more", ["", "+info", "+wait", "+info +wait"])
def test_a_user_needs_info_and_wait_for_it_but_not_for_locks(
    primary, replica, new_store, impatient, more
):
    rules = f"reset on >pw {LEAST_PRIVILEGES} {more}".split()
    primary.client().execute_command("ACL", "SETUSER", "locks", *rules)
    store = new_store(primary.url().replace("//", "//locks:pw@"))
    new_lock(store)
    lose(replica, "hangs", primary)
    impatient()

    if more == "+info +wait":
        with pytest.raises(StoreError, match="has stopped confirming"):
            new_lock(store)
    else:
        assert new_lock(store)


def test_confirm_0_turns_it_off(primary, replica, new_store):
    store = new_store(f"{primary.url()}?confirm=0")
    new_lock(store)

    lose(replica, "hangs", primary)

    assert new_lock(store)
