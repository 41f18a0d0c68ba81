"""After Redis has lost its data, no new run starts until running ones have restored their locks.

Each app here has a store of its own, as a process has.
"""

from __future__ import annotations

import time
from contextlib import ExitStack

import pytest
from celery import Celery

from celery_singleton_lock import SingletonTask, StoreError, lock
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.locking import store_lease
from celery_singleton_lock.locking.renewal import LeaseRenewer
from celery_singleton_lock.locking.store_lease import StoreLease, new_owner_token
from celery_singleton_lock.locking.stores.base import Claimant, LockRequest, Parked, ParkedRun
from celery_singleton_lock.locking.stores.redis import buckets
from celery_singleton_lock.locking.stores.terms import Terms
from redis_server import RedisServer
from support.contract.box_office import BoxOffice
from support.started.fleets import ClusterFleet

#: Longer than any test, so that a busy machine cannot end the wait.
LONG = 600.0


@pytest.fixture(autouse=True)
def long_wait(monkeypatch):
    monkeypatch.setattr(buckets, "RESTORED_WITHIN", LONG)
    monkeypatch.setattr(LeaseRenewer, "start", lambda _: None)  # the tests renew by themselves


@pytest.fixture
def new_app(private_server):
    with ExitStack() as stack:

        def new_app(url=None, **settings):
            app = Celery(broker="memory://", backend="cache+memory://", set_as_current=False)
            app.conf.update(singleton_store_url=url or private_server.url(), **settings)
            stack.callback(AppLocks.of(app).store.close)
            return app

        yield new_app


@pytest.fixture
def new_worker(new_app):
    def new_worker(*args, **settings):
        app = new_app(*args, **settings)
        AppLocks.of(app).check()
        return app

    return new_worker


def new_lease(app, name="stock", terms=Terms()):  # noqa: B008
    request = LockRequest(
        lock(app, name).key,
        new_owner_token(terms),
        LONG,
        Claimant("", "here", 1),
        waits_for_restores=True,
    )
    return StoreLease(AppLocks.of(app).store, request)


def has_to_wait(app, name="stock"):
    lease = new_lease(app, name)
    try:
        assert lease.acquire().is_acquired
    except StoreError as error:
        return "has lost its data" in str(error) and lease.store.holder(lease.key) is None
    return not lease.release()


def flush(server):
    server.client().flushdb()


LOSSES = {"flush": flush, "restart": RedisServer.restart}


@pytest.mark.quick
@pytest.mark.parametrize("loss", LOSSES)
@pytest.mark.parametrize("who", ["an idle worker", "a script that has had a lock"])
def test_a_process_that_has_known_the_data_waits_in_every_bucket(
    private_server, new_app, new_worker, loss, who
):
    app = new_worker() if who == "an idle worker" else new_app()
    assert who == "an idle worker" or not has_to_wait(app, "another")

    LOSSES[loss](private_server)

    assert all(has_to_wait(app, f"lock {number}") for number in range(200))


@pytest.mark.parametrize("loss", LOSSES)
@pytest.mark.parametrize("witness", ["a holder", "a new run"])
@pytest.mark.parametrize("started", ["before", "after"])
def test_a_worker_that_has_started_on_the_empty_server_waits_once_another_has_noticed(
    private_server, new_worker, loss, witness, started
):
    old = new_worker()
    holder = new_lease(old, "running")
    holder.acquire()
    LOSSES[loss](private_server)
    new = new_worker() if started == "before" else None

    assert holder.restore() if witness == "a holder" else has_to_wait(old)

    assert has_to_wait(new or new_worker())


def test_a_new_script_notices_a_flush_by_itself(private_server, new_app, new_worker):
    new_worker()

    flush(private_server)

    assert has_to_wait(new_app())
    assert not has_to_wait(new_app(private_server.url(1)))
    assert not has_to_wait(new_app(singleton_key_prefix="staging:"))


@pytest.mark.quick
def test_a_first_start_does_not_wait(private_server, new_app, new_worker):
    assert not any(map(has_to_wait, (new_app(), new_worker(), new_app(), new_worker())))

    flush(private_server)  # with no worker left to notice

    assert not has_to_wait(new_worker())


def test_the_buckets_of_the_last_release_are_no_loss(private_server, new_app):
    app = new_app()
    AppLocks.of(app).store.agree([f"singleton:{{{number}}}:" for number in range(64)])
    private_server.client().hset("singleton:{1}:fencing", "epoch", time.time_ns() // 1000)

    assert not any(has_to_wait(app, f"lock {number}") for number in range(200))


def test_a_restart_that_keeps_its_data_does_not_wait(new_app, new_worker):
    with RedisServer("--appendonly", "yes", "--appendfsync", "always") as server:
        app = new_worker(server.url())

        server.restart()

        assert not has_to_wait(app)
        assert not has_to_wait(new_app(server.url()))


def test_all_buckets_and_processes_wait_only_once(private_server, new_worker, monkeypatch):
    monkeypatch.setattr(buckets, "RESTORED_WITHIN", 0.3)
    first, idle = new_worker(), new_worker()
    flush(private_server)

    has_to_wait(first)
    time.sleep(0.4)

    assert not any(has_to_wait(app, f"lock {n}") for n in range(200) for app in (first, idle))


@pytest.mark.parametrize("how", ["with", "acquire", "apply"])
def test_code_without_a_queue_waits_where_it_stands_and_then_finds_the_holder(
    private_server, new_worker, monkeypatch, how
):
    def restore_and_go_on(seconds):
        assert 0 < seconds <= LONG
        assert holder.restore()
        monkeypatch.setattr(buckets, "RESTORED_WITHIN", 0)
        AppLocks.of(app).store.known_buckets.clear()

    app = new_worker(singleton_longest_wait=0)
    task = app.task(name="stock", base=SingletonTask, shared=False, lock_args=())(has_no_arguments)
    holder = new_lease(new_worker())
    holder.acquire()
    flush(private_server)
    monkeypatch.setattr(store_lease.time, "sleep", restore_and_go_on)

    if how == "with":
        with pytest.raises(Exception, match="is held"), lock(app, "stock"):
            pass
    else:
        assert not lock(app, "stock").acquire() if how == "acquire" else task.apply().failed()
    assert holder.release()


def has_no_arguments():
    """A task's function."""


def test_a_run_is_requeued_until_the_wait_is_over(private_server, new_worker):
    office = BoxOffice(AppLocks.of(new_worker()).store)
    flush(private_server)
    result = office.buy.delay("gig", 7)

    office.run()

    delay = office.hands.request(office.take()).eta.timestamp() - time.time()
    assert (office.ran, result.state) == ([], "PENDING")
    assert LONG / 2 < delay <= LONG
    office.close()


@pytest.mark.parametrize("seats", [0, 1, 3])
def test_holders_take_back_what_was_handed_to_waiting_runs(private_server, new_worker, seats):
    app = new_worker()
    store, terms = AppLocks.of(app).store, Terms(seats)
    holders = [new_lease(app, terms=terms) for _ in range(terms.limit)]
    assert all(holder.acquire().is_acquired for holder in holders)
    key = holders[0].key
    runs = tuple(ParkedRun(n, new_owner_token(terms), f"parked {n}") for n in range(1, 6))
    flush(private_server)
    store.park([Parked(key, "process", "there", 2, runs)])
    assert store.holder(key).task_id.startswith("parked")

    assert all(holder.restore() for holder in holders)

    (found,) = store.seats([key])
    assert {seat.holder.fencing_token for seat in found} == {h.fencing_token for h in holders}


@pytest.mark.nightly(part="failovers")
def test_in_a_cluster_only_the_locks_of_the_emptied_node_wait(new_app, new_worker):
    with ClusterFleet(replicas=1) as fleet:
        app = new_worker(fleet.url())
        names = [f"lock {number}" for number in range(60)]
        emptied = fleet.primary_of(lock(app, names[0]).key)
        lost = [name for name in names if fleet.primary_of(lock(app, name).key) is emptied]

        flush(emptied)

        for process in new_app(fleet.url()), app:
            assert [name for name in names if has_to_wait(process, name)] == lost
        assert lost != names
