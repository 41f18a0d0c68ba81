"""Locks where a Redis is several servers: behind Sentinel, and in a cluster.

The tests that use the fixture ``store`` run on these too. This file shows what becomes of
locks when a server dies, hangs, is cut off, or gives a slot away.

======================================  ===============================  =======================
if                                      with confirmation                with ``confirm=0``
======================================  ===============================  =======================
the primary dies                        locks stay held                  the newest may be lost
it is cut off, and clients reach it     it grants no new locks           two may hold one lock
it hangs, and wakes up again            locks stay held                  two may hold one lock
a replica restarts                      no effect, if another responds   no effect
all replicas are down                   no new locks until one is back   no effect
======================================  ===============================  =======================
"""

from __future__ import annotations

import threading
import time

import pytest

from celery_singleton_lock.errors import StoreError
from celery_singleton_lock.locking.renewal import LeaseRenewer
from celery_singleton_lock.locking.store_lease import StoreLease
from celery_singleton_lock.locking.stores import store_from_url
from celery_singleton_lock.locking.stores.base import Claim, Claimant, LockRequest, Place
from celery_singleton_lock.locking.stores.client import connections, endpoint
from redis_server import RedisServer
from support.servers import LEAST_PRIVILEGES
from support.started.fleets import ClusterFleet, SentinelFleet
from support.waiting import SHORT_TTL, wait_until

KEYS = [f"singleton:{{{number}}}:1:report" for number in range(64)]
KEY = KEYS[7]
#: How a client fails over differs between versions of redis-py.
pytestmark = [pytest.mark.nightly(part="failovers"), pytest.mark.by_version]
ME, YOU = Claimant("me", "celery@here", 11), Claimant("you", "celery@there", 12)


@pytest.fixture
def new_store():
    stores = []

    def new_store(url):
        stores.append(store_from_url(url, "the test"))
        return stores[-1]

    yield new_store
    for store in stores:
        store.close()


@pytest.fixture
def sentinel():
    """One that may be harmed."""
    with SentinelFleet() as fleet:
        yield fleet
        print(fleet.log())  # pytest shows it if the test has failed


@pytest.fixture
def cluster():
    """One that may be harmed."""
    with ClusterFleet(replicas=2) as fleet:
        yield fleet


def answered(ask):
    """The first answer of a store that fails over."""
    errors = []

    def answer():
        try:
            return [ask()]
        except StoreError as error:
            errors.append(error)
            return []

    try:
        return wait_until(answer, "the store answers again")[0]
    except AssertionError as late:
        raise late from errors[-1]


def cut_off(fleet, primary):
    primary.cut_off()
    wait_until(lambda: fleet.primary() is not primary, "another one has taken over")


def hang(fleet, primary):
    primary.signal("SIGSTOP")
    wait_until(lambda: fleet.primary() is not primary, "another one has taken over")
    primary.signal("SIGCONT")


def take(store, key=KEY, token="a", claimant=ME, ttl=60.0):
    return store.acquire(LockRequest(key, token, ttl, claimant))


def test_a_lock_survives_a_sentinel_failover(sentinel, new_store):
    store = new_store(sentinel.url())
    store.check("singleton:{3}:1:check")
    mine = take(store)
    before = store.server_of(KEY)

    sentinel.primary().kill()

    assert answered(lambda: store.renew(KEY, "a", 60.0))
    assert store.server_of(KEY) != before
    refused = take(store, token="b", claimant=YOU)
    assert not refused.is_acquired
    assert refused.holder == mine.holder
    assert store.release(KEY, "a")
    assert take(store, token="b", claimant=YOU).holder.fencing_token > mine.holder.fencing_token


def test_clients_of_a_primary_that_is_cut_off_switch_to_the_new_one(new_store):
    with SentinelFleet(late=0.001) as fleet:
        store = new_store(fleet.url())
        take(store)
        cut_off = fleet.primary()

        cut_off.cut_off()

        assert answered(lambda: store.renew(KEY, "a", 60.0))
        assert store.server_of(KEY) != f"127.0.0.1:{cut_off.port}"


def test_a_primary_that_hangs_and_recovers_does_not_grant_a_held_lock(sentinel, new_store):
    # Given a client with connections to a primary that hangs
    store, other = new_store(sentinel.url()), new_store(sentinel.url())
    take(store, KEYS[1])
    hanging = sentinel.primary()
    hanging.signal("SIGSTOP")
    try:
        # When another client takes a lock from the next one, and the first one goes on
        assert answered(lambda: take(other)).is_acquired
        assert other.server_of(KEY) != f"127.0.0.1:{hanging.port}"
    finally:
        hanging.signal("SIGCONT")

    # Then nobody else has that lock as long as it is held
    for number in range(50):
        try:
            assert not take(store, token=str(number), claimant=YOU).is_acquired
        except StoreError:
            continue


def test_a_renewal_that_no_replica_confirms_does_not_extend_the_lease(sentinel, new_store):
    store = new_store(sentinel.url())
    lease = StoreLease(store, LockRequest(KEY, "a", 60.0, ME))
    lease.acquire()
    expires_at = lease.expires_at
    primary = sentinel.primary()
    replicas = [server for server in sentinel.servers if server is not primary]
    for replica in replicas:
        replica.signal("SIGSTOP")

    with pytest.raises(StoreError, match="0 of 1 confirmed the lock"):
        store.renew_many([lease.claim])
    # A refusal ends a run under "skip", so it needs to be confirmed as well
    with pytest.raises(StoreError, match="0 of 1 confirmed the lock"):
        take(store, token="b", claimant=YOU)

    assert lease.expires_at == expires_at
    for replica in replicas:
        replica.signal("SIGCONT")
    assert answered(lambda: store.renew_many([lease.claim])) == [True]


def test_an_unconfirmed_lock_may_be_free_after_a_failover(new_store):
    with SentinelFleet(late=0.3) as fleet:
        store = new_store(f"{fleet.url()}?confirm=0")
        primary = fleet.primary()
        assert take(store).is_acquired

        primary.kill()

        assert answered(lambda: take(store, token="b", claimant=YOU)).is_acquired


@pytest.mark.parametrize("harm", [cut_off, hang])
def test_without_confirmation_a_lock_can_have_two_holders(harm, new_store):
    with SentinelFleet(late=0.001) as fleet:
        mine, yours = (new_store(f"{fleet.url()}?confirm=0") for _ in range(2))
        take(mine, KEYS[1])
        primary = fleet.primary()

        # Given a client of a primary that does not know yet that there is another one
        harm(fleet, primary)

        assert take(mine).is_acquired
        assert take(yours, token="b", claimant=YOU).is_acquired
        assert mine.server_of(KEY) != yours.server_of(KEY)


def test_without_confirmation_locks_work_with_no_replica(sentinel, new_store):
    store = new_store(f"{sentinel.url()}?confirm=0")
    for server in sentinel.servers[1:]:
        server.kill()

    assert take(store).is_acquired
    assert store.renew(KEY, "a", 60.0)


def test_with_confirm_all_every_connected_replica_has_to_confirm(sentinel, new_store, monkeypatch):
    # Given replicas that may be late, as long as they are not stopped
    monkeypatch.setattr(endpoint, "COMMAND_TIMEOUT", 20.0)
    monkeypatch.setattr(connections, "CONFIRMED_WITHIN", 3.0)
    store = new_store(f"{sentinel.url()}?confirm=all")
    assert take(store).is_acquired
    one, other = (server for server in sentinel.servers if server is not sentinel.primary())
    one.signal("SIGSTOP")
    with pytest.raises(StoreError, match="1 of 2 confirmed the lock"):
        take(store, KEYS[1])
    one.signal("SIGCONT")

    one.kill()

    assert answered(lambda: take(store, KEYS[2])).is_acquired
    assert store.renew_many([Claim(KEY, "a", 60.0)]) == [True]
    other.signal("SIGSTOP")
    with pytest.raises(StoreError, match="0 of 1 confirmed the lock"):
        take(store, KEYS[3])
    other.signal("SIGCONT")


def test_confirm_all_does_not_wait_for_a_replica_in_its_initial_sync(sentinel, new_store):
    store = new_store(f"{sentinel.url()}?confirm=all")
    primary = sentinel.primary()
    with RedisServer() as newcomer, newcomer.client() as client, primary.client() as filled:
        filled.mset({f"foreign:{number}": "" for number in range(60)})
        client.config_set("key-load-delay", 1_000_000)  # microseconds per key
        client.replicaof("127.0.0.1", primary.port)
        wait_until(lambda: len(filled.role()[2]) == 3, "it is on the primary's list")

        assert take(store).is_acquired

        assert primary.copies() == 2


def test_replicas_of_unequal_priority_are_a_concern_unless_all_confirm(new_store):
    with SentinelFleet(priorities=(100, 10)) as fleet:
        (concern,) = new_store(fleet.url()).concerns()
        assert "replica-priority (10, 100)" in concern
        for chosen in ("all", "2", "0"):
            assert new_store(f"{fleet.url()}?confirm={chosen}").concerns() == []


def test_a_lock_that_was_not_replicated_is_restored_after_the_failover(sentinel, new_store):
    # Given a lock that is lost with its server, and others of its bucket that were taken since
    store = new_store(f"{sentinel.url()}?confirm=0")
    lease, released = (
        StoreLease(store, LockRequest(key, "a", 60.0, ME)) for key in (KEY, f"{KEY}:released")
    )
    lease.acquire()
    released.acquire()
    sentinel.primary().kill()
    assert answered(lambda: store.renew(KEY, "a", 60.0))
    port = int(store.server_of(KEY).rpartition(":")[2])
    lost = next(server for server in sentinel.servers if server.port == port).client()
    lost.delete(KEY, f"{KEY}:released")
    take(store, f"{KEY}:other")
    released.release()

    assert lease.restore()
    assert not released.restore()

    assert store.holder(KEY).task_id == "me"
    # Deleted by somebody while this server has it: it stays so
    lost.delete(KEY)
    assert not lease.restore()


def test_locks_of_a_cluster_live_on_all_its_primaries(cluster, new_store):
    store = new_store(cluster.url())
    store.check("singleton:{3}:1:check")

    claims = [Claim(key, "a", 60.0) for key in KEYS]
    for claim in claims:
        assert take(store, claim.key).is_acquired

    by_server = {}
    for claim in claims:
        by_server.setdefault(store.server_of(claim.key), []).append(claim)
    assert len(by_server) == 3
    for together in by_server.values():
        assert store.renew_many(together) == [True] * len(together)
    assert store.renew_many(claims) == [True] * 64, (
        "also where the store was not asked who has them"
    )


def test_a_lock_survives_the_death_of_its_cluster_node(cluster, new_store):
    store = new_store(cluster.url())
    take(store)

    cluster.primary_of(KEY).kill()

    assert answered(lambda: store.renew(KEY, "a", 60.0))
    assert not take(store, token="b", claimant=YOU).is_acquired
    assert store.release(KEY, "a")


def test_a_cluster_is_found_through_a_node_that_has_become_a_replica(cluster, new_store):
    primary = cluster.primary_of(KEY)
    primary.kill()
    wait_until(lambda: cluster.primary_of(KEY) is not primary, "another one has taken over")
    primary.come_back()
    wait_until(cluster.is_settled, "it is a replica")

    assert answered(lambda: take(new_store(f"redis+cluster://127.0.0.1:{primary.port}")))


def test_locks_of_other_nodes_are_renewed_while_one_hangs(cluster, new_store):
    store = new_store(f"{cluster.url()}?socket_timeout=1")
    gone = cluster.primary_of(KEY)
    other = next(name for name in KEYS if cluster.primary_of(name) is not gone)
    renewer, leases = LeaseRenewer(), []
    for key in (KEY, other):
        leases.append(StoreLease(store, LockRequest(key, "a", SHORT_TTL, ME)))
        answered(leases[-1].acquire)
        renewer.add(leases[-1], lambda _: None)

    for server in gone, *cluster.replicas_of(gone):  # nobody is to take over
        server.signal("SIGSTOP")
    wait_until(lambda: not leases[0].is_held, "its ttl is over")

    time.sleep(1.0)
    assert leases[1].is_held


def test_locks_are_taken_renewed_and_released_while_their_slot_moves(cluster, new_store):
    store = new_store(cluster.url())
    take(store)
    free, others = f"{KEY}:free", [Claim(f"{KEY}:{n}", "a", 60.0) for n in range(20)]
    for claim in others:
        take(store, claim.key)
    taken = []
    # A free lock cannot be taken before the slot has arrived
    thread = threading.Thread(target=lambda: taken.append(answered(lambda: take(store, free))))

    def use():
        if not thread.ident:
            thread.start()
        assert store.renew(KEY, "a", 60.0)
        assert store.renew_many(others) == [True] * len(others)
        assert not store.renew(f"{KEY}:nobody's", "a", 60.0)

    cluster.move_slot(KEY, use)

    thread.join()
    assert taken[0].is_acquired
    assert store.holder(f"{KEY}:nobody's") is None
    assert not take(store, token="b", claimant=YOU).is_acquired
    assert store.release(KEY, "a")
    assert store.release(free, "a")


def test_a_waiter_in_a_cluster_gets_the_lock_after_its_release(cluster, new_store):
    store = new_store(cluster.url())
    take(store)
    store.acquire(LockRequest(KEY, "b", 60.0, YOU, Place()))

    store.release(KEY, "a")
    store.await_turn(KEY, "b", 10.0)

    assert take(store, token="b", claimant=YOU).is_acquired


def test_a_user_that_may_not_run_hello_still_gets_the_hint_to_use_the_cluster_url(
    cluster, new_store
):
    node = next(server for server in cluster.servers if server is not cluster.primary_of(KEY))
    rules = "reset", "on", ">pw", *LEAST_PRIVILEGES.split(" "), "-hello"
    with node.client() as client:
        client.execute_command("ACL", "SETUSER", "locks", *rules)
    store = new_store(f"redis://locks:pw@127.0.0.1:{node.port}")

    with pytest.raises(StoreError, match=r"Add \+cluster to the scheme"):
        take(store)
