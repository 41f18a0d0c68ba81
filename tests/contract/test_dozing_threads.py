"""The threads and connections of a process that dozes. A doze lasts an hour, unless shortened."""

from __future__ import annotations

import math
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from types import SimpleNamespace

import pytest
from celery import Celery

from celery_singleton_lock import SingletonTask, lock, locks
from celery_singleton_lock.app.background import BackgroundJobs
from celery_singleton_lock.errors import StoreError
from celery_singleton_lock.locking.stores import redis as redis_store
from celery_singleton_lock.locking.stores import store_from_url
from celery_singleton_lock.locking.stores.base import ROUSED, Parked, ParkedRun
from celery_singleton_lock.locking.stores.client import connections
from celery_singleton_lock.worker.waiting import reporter
from support.contract.room import KEY, Room
from support.fake_clock import FakeClock
from support.patience import change_script_calls
from support.started.fault_proxy import FaultProxy
from support.started.wiretap import wiretap
from support.waiting import DEADLINE, wait_until

pytestmark = pytest.mark.usefixtures("long_lines")

HOUR = 3600.0
RUNS = [ParkedRun(1, "b", "b")]


@pytest.fixture(autouse=True)
def doze(monkeypatch):
    """Its ``ms`` is how long a doze lasts."""
    doze = SimpleNamespace(ms=round(HOUR * 1000))

    def with_doze(asked):
        script = asked.script.with_constant("DOZE_MS", doze.ms)
        return asked._replace(script=script.with_constant("LONGEST_DOZE_MS", doze.ms))

    change_script_calls(with_doze, monkeypatch.setattr)
    return doze


@pytest.fixture
def client(private_server):
    with private_server.client() as client:
        yield client


@pytest.fixture
def own_store(private_server):
    with closing(store_from_url(private_server.url(), "the test")) as store:
        yield store


@pytest.fixture
def dozing(monkeypatch):
    """Makes a reporter that dozes behind the run "a". No timer calls it, but it thinks one does."""
    monkeypatch.setattr(reporter, "PLACE_LIVES", math.inf)
    monkeypatch.setattr(reporter, "DEAF_FOR", DEADLINE)
    made = []

    def dozing(store, **more):
        Room(store).enter("a", ttl=2 * HOUR)
        its_locks, heard = (
            SimpleNamespace(store=store, is_ready=lambda: True, background=BackgroundJobs()),
            [],
        )
        calls = reporter.WaitReporter(
            its_locks,
            "here",
            lambda key: Parked(key, "here", "here", 7, RUNS),
            lambda _, word: heard.append(word),
            **more,
        )
        made.append((calls, its_locks.background))
        calls.report(KEY)
        wait_until(lambda: calls.dozes.of(KEY), "it dozes")
        return calls, heard

    yield dozing
    for calls, background in made:
        calls.close()
        background.finish()


def calls_of(client, command):
    return client.info("commandstats").get(f"cmdstat_{command}", {}).get("calls", 0)


def wait_until_blocked(client):
    wait_until(lambda: client.info("clients")["blocked_clients"], "it listens")


# --- a worker's main process ---


def test_a_process_that_dozes_is_handed_its_lock_on_every_kind_of_redis(store, dozing):
    if not store.is_shared_between_processes:
        pytest.skip("no process dozes in this store")
    calls, heard = dozing(store)

    store.release(KEY, "a")

    wait_until(lambda: heard == ["b"], "it hears of its lock")
    assert calls.dozes.due([KEY]) == [KEY]


@pytest.mark.nightly(part="order")
@pytest.mark.parametrize("is_repeated", [True, False])
def test_the_listener_renews_its_doze_over_its_one_connection(
    own_store, dozing, doze, client, monkeypatch, is_repeated
):
    doze.ms = 1100
    monkeypatch.setattr(redis_store.line, "FIRST_DOZE", 1.1 if is_repeated else HOUR)
    before = client.info("stats")["total_connections_received"]

    dozing(own_store)

    wait_until(lambda: calls_of(client, "blpop") >= 3, "it has listened three times")
    assert calls_of(client, "zscore" if is_repeated else "zadd") >= 2
    assert (calls_of(client, "zadd") == 1) == is_repeated
    assert client.info("stats")["total_connections_received"] - before == 1


def test_no_doze_is_renewed_while_the_main_loop_is_blocked(
    own_store, dozing, doze, client, monkeypatch
):
    doze.ms = 1100
    monkeypatch.setattr(reporter, "PLACE_LIVES", 0.0)

    dozing(own_store)

    wait_until(lambda: calls_of(client, "blpop") >= 3, "the doze is over")
    assert calls_of(client, "zadd") == 1


def test_a_solo_worker_leaves_the_line_while_a_body_blocks_it(own_store, dozing, monkeypatch):
    monkeypatch.setattr(reporter, "PLACE_LIVES", 0.05)
    clock = FakeClock()
    monkeypatch.setattr(reporter, "time", SimpleNamespace(monotonic=clock, sleep=time.sleep))
    calls, _ = dozing(own_store, is_solo=True)
    calls.dozes.end(KEY)  # another run has come, and the store does not know yet

    clock.advance(1.0)
    wait_until(lambda: not own_store.status(KEY).waiting, "it has left")

    wait_until(lambda: calls.heartbeat() or own_store.status(KEY).waiting, "it is back")


def test_a_restart_of_redis_ends_a_doze(own_store, dozing, private_server, client):
    _, heard = dozing(own_store)
    wait_until_blocked(client)

    private_server.restart()

    wait_until(lambda: "b" in heard, "it is in line again, and gets the free lock")


def test_resuming_a_task_wakes_a_process_that_started_dozing_during_the_pause(app, own_store):
    @app.task(base=SingletonTask, shared=False, name="report")
    def report(number): ...

    key = report.lock(1).key
    locks(app).pause(report, HOUR)
    assert own_store.park([Parked(key, "here", "here", 7, RUNS, may_doze=True)])[key].seconds

    locks(app).resume(report)

    assert own_store.await_call(own_store.box_of("here", key), 0.0) == (key, ROUSED)


# --- long waits on a connection ---


def test_a_long_wait_ends_when_another_connection_fails(own_store, client, monkeypatch):
    monkeypatch.setattr(connections, "CHECKED_EVERY", 0.05)
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(own_store.await_call, "box", DEADLINE)
        wait_until_blocked(client)

        own_store.close()

        with pytest.raises(StoreError, match="Another connection to this server has just failed"):
            waiting.result()


@pytest.mark.nightly(part="order")
def test_a_blocking_wait_may_exceed_the_socket_timeout_but_fails_on_a_silent_server(
    private_server, request
):
    proxy = FaultProxy(private_server.port)
    request.addfinalizer(proxy.stop)
    with closing(store_from_url(f"{proxy.url()}?socket_timeout=2", "the test")) as store:
        assert store.await_call("box", 2.5) is None
        proxy.freeze()
        with pytest.raises(StoreError, match="did not answer"):
            store.await_call("box", 1.1)


def test_the_error_for_too_many_clients_suggests_raising_maxclients(own_store, client):
    client.config_set("maxclients", 1)

    with pytest.raises(StoreError, match="Raise maxclients"):
        own_store.holder(KEY)


# --- a manual lock ---


@pytest.fixture
def app(private_server):
    app = Celery("dozing", broker="memory://", set_as_current=False)
    app.conf.update(singleton_store_url=private_server.url(), singleton_lock_ttl=2 * HOUR)
    return app


def is_dozing(client):
    return any('"dozes"' in (client.get(key) or "") for key in client.scan_iter(_type="string"))


@pytest.mark.parametrize("is_cut_off", [False, True], ids=["connected", "cut off once"])
def test_a_manual_lock_dozes_and_is_woken_by_the_release(app, client, is_cut_off):
    with ThreadPoolExecutor() as pool:
        with lock(app, "stock"):
            waiting = pool.submit(lock(app, "stock").acquire, 2 * DEADLINE)
            wait_until(lambda: is_dozing(client), "it dozes")
            wait_until_blocked(client)
            if is_cut_off:
                client.client_kill_filter(_type="normal", skipme=True)

        assert waiting.result(DEADLINE).release()


def test_a_manual_lock_dozes_no_longer_than_it_may_wait(app, private_server):
    with lock(app, "stock"), ThreadPoolExecutor() as pool, wiretap(private_server) as tap:
        assert pool.submit(lock(app, "stock").acquire, 2.5).result(DEADLINE) is None
        assert tap.client.keys("*:line:*") == []

    assert [command.words[0] for command in tap.commands].count("BLPOP") <= 2
