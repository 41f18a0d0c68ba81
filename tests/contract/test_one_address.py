"""Behind one address, a replica confirms each new lock by default, for as long as there is one.

All times are a hundred times as long here, and only ``let_pass`` ends them, so a busy machine
changes nothing. ``worker/test_replicas.py`` has the same with real times and a real worker.
"""

from __future__ import annotations

import socket
import time
from contextlib import ExitStack, closing
from itertools import count
from types import SimpleNamespace

import pytest

from celery_singleton_lock import StoreError
from celery_singleton_lock.locking.stores import store_from_url
from celery_singleton_lock.locking.stores.base import Claimant, LockRequest
from celery_singleton_lock.locking.stores.client import connections, one_address
from celery_singleton_lock.locking.stores.redis import checks
from redis_server import RedisServer
from support.servers import LEAST_PRIVILEGES
from support.started.managed_redis import ManagedRedis
from support.waiting import wait_until

SLOWER = 100
LONG = 600.0
BUCKET = "singleton:{0}:fencing"
TIMES = (
    *("ADDRESS_MOVES_WITHIN", "FAILS_OVER_WITHIN", "MOVES_WITHIN", "SILENT_AFTER"),
    *("TRY_AGAIN_AFTER", "LOOK_EVERY", "NOTE_EVERY"),
)
_numbers = count()


@pytest.fixture
def managed():
    with closing(ManagedRedis()) as managed:
        yield managed


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    for name in TIMES:
        monkeypatch.setattr(one_address, name, getattr(one_address, name) * SLOWER)
    clock = SimpleNamespace(ahead=0.0, monotonic=lambda: time.monotonic() + clock.ahead)
    monkeypatch.setattr(one_address, "time", clock)
    return clock


@pytest.fixture
def let_pass(clock, managed):
    def let_pass(seconds):
        clock.ahead += seconds * SLOWER
        with managed.primary.client() as client:
            client.hincrby(BUCKET, "doubt_us", -round(seconds * SLOWER * 1_000_000))

    return let_pass


@pytest.fixture
def new_store(request):
    """Each is that of another process."""

    def new_store(url=None):
        store = store_from_url(url or request.getfixturevalue("managed").url(), "the test")
        return stack.enter_context(closing(store))

    with ExitStack() as stack:
        yield new_store


@pytest.fixture
def impatient(monkeypatch):
    """Call it once the replica does not confirm, so that WAIT does not take long to say so."""
    return lambda is_so=True: monkeypatch.setattr(
        connections, "CONFIRMED_WITHIN", 0.01 if is_so else 10.0
    )


@pytest.fixture
def store(new_store):
    """That of a process which has had a lock confirmed."""
    store = new_store()
    new_lock(store)
    return store


def new_lock(store):
    key = f"singleton:{{7}}:1:report:{next(_numbers)}"
    assert store.acquire(LockRequest(key, "token", LONG, Claimant("id", "here", 1))).is_acquired
    return key


def has_to_wait(store):
    try:
        new_lock(store)
    except StoreError as error:
        if "has stopped confirming" not in str(error) or not error._retry_in:
            raise
        return True
    return False


def calls_of(server, command):
    with server.client() as client:
        return client.info("commandstats").get(f"cmdstat_{command}", {}).get("calls", 0)


def waits_for(server, action):
    """How many WAITs an action sends."""
    before = calls_of(server, "wait")
    action()
    return calls_of(server, "wait") - before


def cut_off_and_promote(managed):
    managed.link.is_cut = True
    managed.promote()


#: How a replica stops confirming → the seconds for which new locks wait.
LOSSES = {
    ManagedRedis.hang: 30,
    cut_off_and_promote: 30,
    ManagedRedis.leave: 6,
    ManagedRedis.promote: 6,
}


# --- a healthy replica, or none ---


@pytest.mark.quick
def test_each_lock_is_on_the_replica_before_it_counts(managed, new_store):
    store = new_store()
    assert managed.replica.client().exists(new_lock(store))
    before = [calls_of(managed.primary, command) for command in ("wait", "evalsha")]

    assert all(managed.replica.client().exists(new_lock(store)) for _ in range(20))

    after = [calls_of(managed.primary, command) for command in ("wait", "evalsha")]
    assert after == [calls + 20 for calls in before]


def test_a_server_without_a_replica_is_asked_only_now_and_then(new_store):
    with RedisServer() as server:
        store = new_store(server.url())
        new_lock(store)
        before = calls_of(server, "info")

        for _ in range(20):
            new_lock(store)

        assert calls_of(server, "info") == before + 1  # that of this test
        assert calls_of(server, "wait") == 0


def test_a_backup_is_no_replica_even_if_the_server_once_had_one(managed, store, let_pass):
    managed.promote()
    managed.move_address()
    new_lock(store)

    with socket.create_connection(("127.0.0.1", managed.primary.port)) as backup:
        backup.sendall(b"SYNC\r\n")  # as redis-cli --rdb does
        backup.recv(1)
    wait_until(lambda: not managed.primary.client().info()["connected_slaves"], "it has ended")
    let_pass(1)

    assert not has_to_wait(store)


# --- one that is silent or gone ---


@pytest.mark.parametrize("lose", LOSSES)
def test_when_the_replica_stops_confirming_all_processes_wait_once_and_then_go_on(
    managed, store, new_store, impatient, let_pass, lose
):
    held, idle = new_lock(store), new_store()
    new_lock(idle)
    lose(managed)
    impatient()

    assert has_to_wait(store)
    assert store.renew(held, "token", LONG)
    assert store.release(held, "token")
    let_pass(LOSSES[lose] - 1)
    assert all(map(has_to_wait, (store, new_store())))

    let_pass(1)
    assert not any(map(has_to_wait, (store, idle, new_store())))


@pytest.mark.parametrize("lose", LOSSES)
def test_neither_during_the_wait_nor_after_it_does_a_request_block(
    managed, store, impatient, let_pass, lose
):
    lose(managed)
    impatient()
    assert has_to_wait(store)

    def ask_for_a_minute():
        for _ in range(60):
            let_pass(1)
            has_to_wait(store)

    assert waits_for(managed.primary, ask_for_a_minute) == 0


@pytest.mark.parametrize("lose", [ManagedRedis.hang, ManagedRedis.leave])
def test_the_wait_ends_when_the_replica_is_back(managed, store, impatient, let_pass, lose):
    lose(managed)
    impatient()
    assert has_to_wait(store)

    managed.recover()
    impatient(False)
    let_pass(1)

    assert managed.replica.client().exists(new_lock(store))
    assert waits_for(managed.primary, lambda: new_lock(store)) == 1


def test_a_socket_timeout_that_is_shorter_than_wait_is_no_outage(
    managed, new_store, monkeypatch, let_pass
):
    store = new_store(f"{managed.url()}?socket_timeout=2")
    new_lock(store)
    managed.leave()
    monkeypatch.setattr(connections, "CONFIRMED_WITHIN", 2.5)

    assert has_to_wait(store)
    let_pass(6)
    assert not has_to_wait(store)


def test_a_grant_of_the_old_primary_does_not_count_if_the_address_moves_meanwhile(
    managed, store, impatient, monkeypatch
):
    managed.promote()
    impatient()
    send = connections.Connections._run_followed_by

    def send_and_move(*args, **kwargs):
        answers = send(*args, **kwargs)
        monkeypatch.setattr(connections.Connections, "_run_followed_by", send)
        managed.move_address()
        store.holder(BUCKET)  # another thread finds the new primary first
        return answers

    monkeypatch.setattr(connections.Connections, "_run_followed_by", send_and_move)

    key = new_lock(store)

    assert managed.primary.client().exists(key)


# --- every failover ---


def a_failover(managed, new_store, impatient):
    managed.fail_over()


def two_failovers(managed, new_store, impatient):
    managed.fail_over()
    managed.fail_over()


def a_script_has_met(lose):
    def happen(managed, new_store, impatient):
        lose(managed)
        impatient()
        assert has_to_wait(new_store())
        managed.recover()

    happen.__name__ = f"a script has met {lose.__name__}"
    return happen


EARLIER = [
    a_failover,
    two_failovers,
    a_script_has_met(ManagedRedis.hang),
    a_script_has_met(ManagedRedis.leave),
]


@pytest.mark.parametrize("lose", [ManagedRedis.promote, cut_off_and_promote])
@pytest.mark.parametrize("locks_in_between", [0, 1])
@pytest.mark.parametrize("earlier", EARLIER)
def test_a_failover_gets_its_whole_wait_whatever_has_happened_before(
    managed, store, new_store, impatient, let_pass, earlier, locks_in_between, lose
):
    earlier(managed, new_store, impatient)
    impatient(False)
    let_pass(5)
    for _ in range(locks_in_between):
        new_lock(store)

    lose(managed)
    impatient()

    assert has_to_wait(store)
    let_pass(LOSSES[lose] - 1)
    assert all(map(has_to_wait, (store, new_store())))


def test_a_minute_after_a_flush_it_does_too(managed, store, impatient, let_pass):
    managed.primary.client().flushall()
    let_pass(60)
    new_lock(store)

    managed.promote()
    impatient()

    assert has_to_wait(store)


def test_a_flush_does_not_bring_back_the_wait_for_a_replica_that_has_left(
    managed, store, new_store
):
    managed.leave()

    managed.primary.client().flushall()

    assert not has_to_wait(new_store())


def test_the_second_failover_is_protected_where_info_does_not_count_replicas(
    managed, store, impatient, monkeypatch
):
    monkeypatch.setattr(one_address.OneAddress, "_syncs", lambda _: 0)
    managed.fail_over()
    new_lock(store)

    managed.promote()
    impatient()

    assert has_to_wait(store)


def test_each_new_primary_goes_on_at_once_and_uses_its_next_replica(managed, store, let_pass):
    for _ in range(3):
        managed.promote()
        managed.move_address()
        assert not has_to_wait(store)

        managed.follow()
        let_pass(1)
        assert managed.replica.client().exists(new_lock(store))
        assert waits_for(managed.primary, lambda: new_lock(store)) == 1


# --- one that lags or loads ---


@pytest.fixture
def lagging(managed, store, impatient, let_pass):
    """The replica has missed a lock of ``store``, and then moved."""
    managed.stall()
    impatient()
    assert has_to_wait(store)
    managed.creep()
    let_pass(1)
    new_lock(store)


def test_a_replica_that_lags_holds_up_no_lock_and_is_tried_every_ten_seconds(
    managed, store, new_store, let_pass, lagging
):
    waits = []
    for _ in range(30):
        managed.creep()
        let_pass(1)
        waits.append(waits_for(managed.primary, lambda: new_lock(store)))

    assert waits == [*[0] * 9, 1] * 3
    assert not has_to_wait(new_store())


def test_a_process_that_asks_only_now_and_then_finds_that_out_too(
    managed, store, impatient, let_pass
):
    managed.stall()
    impatient()
    outcomes = []
    for _ in range(3):
        outcomes.append(has_to_wait(store))
        managed.creep()
        let_pass(100)

    assert outcomes == [True, True, False]


def test_once_it_has_caught_up_it_confirms_again(managed, store, impatient, let_pass, lagging):
    managed.recover()
    impatient(False)
    let_pass(10)
    new_lock(store)

    assert waits_for(managed.primary, lambda: new_lock(store)) == 1


def test_the_very_next_lock_waits_if_a_replica_that_has_lagged_is_promoted(managed, store, lagging):
    managed.recover()
    new_lock(store)

    managed.promote()

    assert has_to_wait(store)


@pytest.mark.parametrize(("has_recovered", "seconds"), [(False, 10), (True, 13)])
def test_an_earlier_lag_is_no_excuse_for_silence(
    managed, store, let_pass, lagging, has_recovered, seconds
):
    if has_recovered:
        managed.recover()
    let_pass(seconds)

    cut_off_and_promote(managed)

    assert has_to_wait(store)


@pytest.mark.parametrize("has_moved", [False, True])
def test_nor_is_a_lag_that_is_still_fresh_once_the_replica_reports_nothing(
    managed, store, monkeypatch, lagging, has_moved
):
    monkeypatch.setattr(one_address, "SILENT_AFTER", 3)
    if has_moved:
        managed.recover()

    cut_off_and_promote(managed)
    wait_until(lambda: managed.primary.client().info()["slave0"]["lag"] >= 3, "it is silent")

    assert has_to_wait(store)


def test_a_second_replica_that_loads_does_not_hide_the_promotion_of_the_first(
    managed, new_store, impatient, let_pass
):
    managed.primary.client().mset({f"data:{number}": 1 for number in range(3000)})
    with RedisServer("--key-load-delay", "100000") as second:
        second.client().replicaof("127.0.0.1", managed.primary.port)
        wait_until(lambda: "slave1" in managed.primary.client().info(), "it is listed")
        store = new_store()
        new_lock(store)

        managed.promote()
        impatient()

        assert has_to_wait(store)
        let_pass(6)
        assert not has_to_wait(store)


def test_a_replica_that_loads_its_copy_is_not_waited_for(
    managed, store, new_store, impatient, let_pass
):
    managed.load(seconds=300)
    impatient()

    assert not has_to_wait(store)
    assert not has_to_wait(new_store())
    let_pass(60)
    assert waits_for(managed.primary, lambda: new_lock(store)) == 0


def test_a_new_replica_is_not_taken_for_one_that_loads(new_store):
    with RedisServer("--repl-diskless-sync-delay", "0") as primary, RedisServer() as replica:
        replica.client().replicaof("127.0.0.1", primary.port)
        wait_until(lambda: primary.client().wait(1, 100), "it is online, at the offset 0")
        store = new_store(primary.url())
        new_lock(store)

        assert waits_for(primary, lambda: new_lock(store)) == 1


def test_nor_is_one_that_keeps_connecting_and_failing(managed, store, impatient, let_pass):
    managed.leave()
    impatient()
    assert has_to_wait(store)

    managed.follow()
    managed.leave()
    let_pass(1)

    assert not has_to_wait(store)


# --- settings ---


@pytest.mark.parametrize("lose", [ManagedRedis.hang, ManagedRedis.leave])
@pytest.mark.parametrize("more", ["", "+info", "+wait", "+info +wait"])
def test_a_user_needs_info_and_wait_for_it_but_not_for_locks(
    managed, new_store, impatient, more, lose
):
    rules = f"reset on >pw {LEAST_PRIVILEGES} {more}".split()
    managed.primary.client().execute_command("ACL", "SETUSER", "locks", *rules)
    store = new_store(managed.url().replace("//", "//locks:pw@"))
    new_lock(store)
    lose(managed)
    impatient()

    assert has_to_wait(store) == (more == "+info +wait")


def test_confirm_0_turns_it_off(managed, new_store):
    store = new_store(f"{managed.url()}?confirm=0")
    new_lock(store)

    managed.hang()

    assert not has_to_wait(store)


@pytest.mark.parametrize(("query", "is_said"), [("", 1), ("?confirm=1", 1), ("?confirm=0", 0)])
def test_slow_confirmations_are_a_concern(managed, new_store, query, is_said):
    managed.link.lag = 0.3

    concerns = new_store(managed.url() + query).confirmation_concerns("singleton:")

    said = ["ms to confirm" in line and "singleton_store_confirm" in line for line in concerns]
    assert said == [True] * is_said


def test_quick_ones_are_not(store, monkeypatch):
    monkeypatch.setattr(checks, "SLOW_CONFIRMATION", 5.0)

    assert store.confirmation_concerns("singleton:") == []


def test_a_lag_is_a_concern_too(store, lagging):
    (concern,) = store.confirmation_concerns("singleton:")

    assert "lags" in concern
    assert "singleton_store_confirm" in concern


def test_a_silent_replica_is_one_but_does_not_fail_the_check_of_the_store(
    managed, store, impatient
):
    managed.hang()
    impatient()

    (concern,) = store.confirmation_concerns("singleton:")

    assert "has stopped confirming" in concern
    assert waits_for(managed.primary, lambda: store.check("singleton:{0}:check:1")) == 0
