"""R7: in whatever way a Redis fails, a run that hits it at its start is run once it is back."""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from contextlib import ExitStack
from datetime import datetime, timedelta, timezone
from typing import Any, NamedTuple

import celery
import pytest
import redis

from celery_singleton_lock.app.circuit_breaker import PROBE_INTERVAL
from celery_singleton_lock.messages.headers import RESERVED
from redis_server import RedisServer
from support.apps import worker_app
from support.apps.worker_app import add, hold, hold_with_short_ttl, open_gate, run, run_late
from support.started.fault_proxy import FaultProxy
from support.tasks.scope_tasks import hold_once
from support.waiting import DEADLINE, wait_until
from support.worker.tiers import SLOW
from timeline import overlaps

OUTAGE_WARNING = "Until it recovers, tasks are requeued"
PROCESSES = 2


class Fault(NamedTuple):
    """A way in which a Redis fails.

    Attributes:
        proxied: How the proxies do it.
        real: How the server does it by itself.
        over: How the server stops doing it.
    """

    proxied: Callable[[FaultProxy], None] = FaultProxy.heal
    real: Callable[[Any], Any] = lambda client: None
    over: Callable[[Any], Any] = lambda client: None


def _ask_for_password(client):
    client.config_set("requirepass", "s3cr3t-pw")
    client.client_kill_filter(_type="normal", skipme=True)


FAULTS = {
    "refused": Fault(FaultProxy.refuse),
    "silent": Fault(FaultProxy.freeze),
    "reset": Fault(FaultProxy.cut),
    "reply lost": Fault(FaultProxy.lose_replies),
    "loading": Fault(lambda proxy: proxy.answer("LOADING Redis is loading the dataset in memory")),
    "read only": Fault(
        real=lambda client: client.replicaof("127.0.0.1", "1"),
        over=lambda client: client.replicaof("NO", "ONE"),
    ),
    "out of memory": Fault(
        real=lambda client: client.config_set("maxmemory", 1),
        over=lambda client: client.config_set("maxmemory", 0),
    ),
    "password": Fault(
        real=_ask_for_password, over=lambda client: client.config_set("requirepass", "")
    ),
}


#: Not "read only", nor "refused" with a late acknowledged message: as a broker's failures they end
#: a Celery worker. Nor "reply lost": a broker is asked no scripts.
BROKER_FAULTS = [("refused", run)] + [
    (fault, task)
    for fault in ("silent", "reset", "loading", "out of memory", "password")
    for task in (run, run_late)
]


class Site:
    """One Redis with the locks and perhaps the messages of a worker, which reaches it by proxies.

    Args:
        server: The real one.
        store: The way to the locks.
        broker: The way to the messages, if they are there too.
    """

    def __init__(self, server: Any, store: FaultProxy, broker: FaultProxy | None = None) -> None:
        self.server, self.store, self.broker = server, store, broker
        self._clients = {database: server.client(database) for database in (0, 2)}

    def client(self, database: int = 0) -> redis.Redis:
        """A client of the real server."""
        return self._clients[database]

    def fail(self, fault: Fault) -> None:
        """Begin."""
        fault.real(self.client())
        if self.broker:
            fault.proxied(self.broker)
        fault.proxied(self.store)

    def recover(self, fault: Fault) -> None:
        """End."""
        fault.over(self.client())
        for proxy in filter(None, (self.broker, self.store)):
            proxy.heal()

    def messages(self, queue: str, task_id: str) -> int:
        """How many of this run are in the queue, or with a worker that has not acknowledged them.

        Others may be left there: see :func:`has_nothing_left`.
        """
        messages = self.client().lrange(queue, 0, -1) + self.client().hvals("unacked")
        return sum(task_id in message for message in messages)

    def wait_for_acknowledgement(self, queue: str, task_id: str) -> None:
        """Return when the message is no longer at the broker.

        A run in a thread may ask for its lock before its message is acknowledged, and no Celery
        worker survives what some failures of the broker make of that.
        """
        wait_until(lambda: not self.messages(queue, task_id), "the message is acknowledged")

    def locks(self) -> list[str]:
        """The keys of all locks that are held there."""
        return list(self.client(2).scan_iter(worker_app.LOCK_KEYS))


@pytest.fixture(scope="module")
def own_server():
    """A Redis that these tests may set as they like."""
    with RedisServer() as server:
        yield server


@pytest.fixture(scope="module")
def proxies():
    """Those of the shared workers."""
    proxies = []
    yield proxies
    for proxy in proxies:
        proxy.stop()


@pytest.fixture
def new_proxy(own_server):
    with ExitStack() as stack:

        def new_proxy():
            proxy = FaultProxy(own_server.port)
            stack.callback(proxy.stop)
            return proxy

        yield new_proxy


@pytest.fixture(autouse=True)
def healed(proxies):
    """A test that fails takes no other with it."""
    yield
    for proxy in proxies:
        proxy.heal()


@pytest.fixture(scope="module")
def locks_down(launch, own_server, proxies):
    """A worker whose locks are in a Redis of their own."""
    site = Site(own_server, FaultProxy(own_server.port))
    proxies.append(site.store)
    url = site.store.url(2) + "?socket_timeout=2"
    worker = launch(name="locks-down", concurrency=PROCESSES, singleton_store_url=url)
    yield site, worker
    worker.teardown()


@pytest.fixture(scope="module")
def patient(launch, own_server, proxies):
    """The same, but it does not take a busy machine for another failure of its store."""
    site = Site(own_server, FaultProxy(own_server.port))
    proxies.append(site.store)
    url = site.store.url(2) + f"?socket_timeout={DEADLINE / 4:g}"
    worker = launch(name="patient", concurrency=PROCESSES, singleton_store_url=url)
    yield site, worker
    worker.teardown()


@pytest.fixture
def all_down(start_worker, own_server, new_proxy):
    """A worker of one process, whose locks and messages are in one Redis.

    Each test has its own, because a worker remembers for half a minute that its queue has failed.
    """
    site = Site(own_server, new_proxy(), new_proxy())
    worker = start_worker(
        pool="threads", singleton_store_url=site.store.url(2), broker_url=site.broker.url(0)
    )
    return site, worker


def has_nothing_left(worker, site, log):
    """Whether each copy of a message that the worker has received has come to an end.

    An old kombu leaves one among the unacknowledged, if its connection broke meanwhile.
    """
    ended = log.count("] ignored") + log.count("] succeeded in")
    return ended == log.count("] received") and not site.client().llen(worker.worker_queue)


@pytest.mark.parametrize(
    "fault", [pytest.param(fault, marks=[SLOW] * (fault == "silent")) for fault in FAULTS]
)
def test_runs_that_hit_a_failure_of_the_store_are_requeued_until_it_is_over(
    request, new_log, history, new_label, fault
):
    site, worker = request.getfixturevalue("locks_down" if fault == "silent" else "patient")
    log = new_log(worker)
    labels = [new_label() for _ in range(6)]
    site.fail(FAULTS[fault])
    site.store.asked.clear()
    began_at = time.monotonic()
    try:
        results = [
            task.apply_async((label,), queue=worker.worker_queue)
            for task, label in zip([run, run_late] * 3, labels, strict=True)
        ]

        def requeues():
            return log().count("ignored")

        wait_until(lambda: requeues() >= 12, "each was requeued about twice")
        asked, ignored = len(site.store.asked), requeues()
        probes = PROCESSES * (time.monotonic() - began_at) / PROBE_INTERVAL  # each is sent twice
        assert history.runs(*labels) == []
    finally:
        site.recover(FAULTS[fault])

    assert [result.get(timeout=DEADLINE) for result in results] == labels
    wait_until(lambda: not site.locks(), "no lock is left")
    runs = history.runs(*labels)
    assert sorted(run.label for run in runs) == sorted(labels), "each ran once"
    assert {run.retries for run in runs} == {0}
    assert 1 <= log().count(OUTAGE_WARNING) <= PROCESSES, "one warning per outage and process"
    assert 1 <= log().count("is available again") <= PROCESSES
    assert not re.findall("WARNING.* will expire after its TTL", log()), "no run had one"
    assert asked <= 4 * (ignored + PROCESSES) + 2 * probes, "no busy loop"


@SLOW
def test_the_main_loop_does_not_wait_for_a_store_that_hangs(locks_down, app, new_log, label):
    # Given a hundred messages that have expired, and for which something was reserved
    site, worker = locks_down
    log, queue = new_log(worker), worker.worker_queue
    site.fail(FAULTS["silent"])
    for number in range(100):
        app.send_task(
            hold_once.name,
            (f"{label}{number}",),
            queue=queue,
            expires=datetime.now(timezone.utc) - timedelta(minutes=1),
            headers={RESERVED: f"singleton:{{1}}:1:{label}:{number}"},
        )

    # When another one comes, it runs at once: asking for each takes half a second
    assert add.apply_async((1, 2), queue=queue).get(timeout=DEADLINE) == 3
    assert log().count("Discarding revoked task") == 100
    site.recover(FAULTS["silent"])


@SLOW
@pytest.mark.parametrize(("fault", "task"), BROKER_FAULTS)
def test_runs_wait_in_their_slots_if_the_broker_is_in_the_same_failed_redis(
    app, all_down, new_log, history, new_label, fault, task
):
    site, worker = all_down
    log = new_log(worker)
    label = new_label()
    # Given a run that has asked, and has no answer yet
    site.store.freeze()
    with app.connection(site.server.url()) as connection:
        result = task.apply_async((label,), queue=worker.worker_queue, connection=connection)
    wait_until(lambda: site.store.held, "it has asked")
    if task is run:
        site.wait_for_acknowledgement(worker.worker_queue, result.id)
    site.fail(FAULTS[fault])
    try:
        wait_until(lambda: OUTAGE_WARNING in log(), "it knows")
        if fault != "silent":
            wait_until(lambda: "Could not requeue task" in log(), "it waits")
        assert history.runs(label) == []
    finally:
        site.recover(FAULTS[fault])

    assert result.get(timeout=DEADLINE) == label
    wait_until(lambda: has_nothing_left(worker, site, log()), "no copy is left")
    wait_until(lambda: not site.locks(), "no lock is left")
    runs = history.runs(label)
    assert [run.retries for run in runs] == [0]
    assert log().count(OUTAGE_WARNING) == 1, "one warning per outage"


def test_a_key_of_the_wrong_type_is_logged_and_its_run_waits_until_it_is_removed(
    patient, new_log, history, label
):
    site, worker = patient
    log = new_log(worker)
    first = hold.apply_async((label,), queue=worker.worker_queue)
    (lock,) = wait_until(site.locks, "the lock is taken")
    open_gate(label)
    first.get(timeout=DEADLINE)
    wait_until(lambda: not site.locks(), "the lock is gone")
    site.client(2).set(lock, "somebody else's data")
    second = hold.apply_async((label,), queue=worker.worker_queue)
    wait_until(lambda: OUTAGE_WARNING in log(), "it says that it waits")
    line = next(line for line in log().splitlines() if OUTAGE_WARNING in line)
    assert "WRONGTYPE" in line
    assert line.endswith(lock)

    site.client(2).delete(lock)

    assert second.get(timeout=DEADLINE) == label
    assert len(history.runs(label)) == 2


@SLOW
def test_copies_of_one_message_that_hit_a_failure_do_not_overlap(
    app, all_down, new_log, history, label
):
    # Given a run that has asked, and a broker that delivers its message again meanwhile
    site, worker = all_down
    log = new_log(worker)
    site.store.freeze()
    with app.connection(site.server.url()) as connection:
        result = run_late.apply_async((label,), queue=worker.worker_queue, connection=connection)
    wait_until(lambda: site.store.held, "it has asked")
    site.broker.cut()
    wait_until(lambda: "onnection to broker lost" in log(), "it is cut off")
    site.broker.heal()
    wait_until(lambda: log().count("received") >= 2, "it has come again")
    site.store.refuse()
    wait_until(lambda: log().count("ignored") >= 4, "both were requeued")

    site.store.heal()

    assert result.get(timeout=DEADLINE) == label
    wait_until(lambda: has_nothing_left(worker, site, log()), "no copy is left")
    runs = history.runs(label)
    assert overlaps(runs) == 0
    # Late acknowledgement is "at least once": the copy that is not marked as one may come second.
    assert len(runs) in (1, 2)


@SLOW
def test_a_run_is_redelivered_if_the_broker_was_down_when_kombu_tried_to_restore_it(
    app, all_down, new_log, history, label
):
    # Given a late acknowledged run that a full Redis gives no lock, and does not take back
    site, worker = all_down
    log = new_log(worker)
    site.store.freeze()
    with app.connection(site.server.url()) as connection:
        result = run_late.apply_async((label,), queue=worker.worker_queue, connection=connection)
    wait_until(lambda: site.store.held, "it has asked")
    site.fail(FAULTS["out of memory"])
    try:
        wait_until(lambda: "ignored" in log(), "it has left its slot")

        # When the worker loses its connection, as it does if that Redis is restarted
        site.fail(FAULTS["reset"])
        wait_until(lambda: "Cannot connect" in log(), "kombu has given up")
    finally:
        site.recover(FAULTS["out of memory"])

    assert result.get(timeout=DEADLINE) == label, "long before the visibility_timeout"
    site.wait_for_acknowledgement(worker.worker_queue, result.id)
    wait_until(lambda: not site.locks(), "no lock is left")
    assert len(history.runs(label)) == 1


@SLOW
def test_a_run_whose_acquire_reply_was_lost_gets_the_same_lock_when_it_retries(
    app, all_down, new_log, history, label
):
    site, worker = all_down
    log = new_log(worker)
    site.store.freeze()
    with app.connection(site.server.url()) as connection:
        result = run.apply_async((label,), queue=worker.worker_queue, connection=connection)
    wait_until(lambda: site.store.held, "it has asked")
    site.wait_for_acknowledgement(worker.worker_queue, result.id)
    site.broker.refuse()
    site.store.lose_replies(once=True)
    (lock,) = wait_until(site.locks, "the lock is taken")
    taken = site.client(2).hgetall(lock)
    wait_until(lambda: "Could not requeue task" in log(), "it waits in its slot")

    site.store.heal()

    (only,) = history.wait_for_ends(label)
    assert only.task_id == result.id == taken["task_id"]
    assert only.fencing_token == int(taken["fencing_token"])
    site.broker.heal()
    assert result.get(timeout=DEADLINE) == label
    wait_until(lambda: not site.locks(), "no lock is left")


@SLOW
def test_a_run_requeued_after_a_lost_acquire_reply_runs_when_the_ttl_expires(
    locks_down, new_log, history, label
):
    site, worker = locks_down
    log = new_log(worker)
    open_gate(label)
    site.store.lose_replies(once=True)
    result = hold_with_short_ttl.apply_async((label,), queue=worker.worker_queue)
    (lock,) = wait_until(site.locks, "the lock is taken")
    taken = site.client(2).hgetall(lock)
    wait_until(lambda: "ignored" in log(), "it was requeued")
    assert site.locks() == [lock]

    site.store.heal()

    assert result.get(timeout=DEADLINE) == label
    (only,) = history.runs(label)
    assert only.task_id == result.id == taken["task_id"]
    assert only.fencing_token > int(taken["fencing_token"])


@SLOW
@pytest.mark.parametrize("fault", ["refused", "silent", "loading"])
def test_a_body_outlives_a_failure_that_is_shorter_than_its_ttl(
    locks_down, new_log, history, label, fault
):
    site, worker = locks_down
    log = new_log(worker)
    result = hold_with_short_ttl.apply_async((label,), queue=worker.worker_queue)
    (running,) = history.wait_for_starts(label)
    site.fail(FAULTS[fault])
    try:
        # In the process of the body and in the main one.
        wait_until(lambda: log().count("cannot be renewed") >= 2, "renewal has failed")
    finally:
        site.recover(FAULTS[fault])
    wait_until(lambda: log().count("renewal has resumed") >= 2, "it goes on")

    (lock,) = site.locks()
    first_ttl_ends = running.start + hold_with_short_ttl.lock_ttl
    wait_until(lambda: time.monotonic() > first_ttl_ends + 1, "its first ttl is over")
    assert site.client(2).hget(lock, "fencing_token") == str(running.fencing_token)
    open_gate(label)
    assert result.get(timeout=DEADLINE) == label
    assert "lost its lease" not in log()


def test_a_lock_whose_release_fails_is_logged_once_and_does_not_stay(
    patient, new_log, history, label
):
    site, worker = patient
    log = new_log(worker)
    result = hold_with_short_ttl.apply_async((label,), queue=worker.worker_queue)
    history.wait_for_starts(label)
    site.store.refuse()
    try:
        open_gate(label)
        assert result.get(timeout=DEADLINE) == label
        wait_until(lambda: "will expire after its TTL" in log(), "it says so")
    finally:
        site.store.heal()

    assert result.state == "SUCCESS"
    assert len(re.findall("WARNING.* will expire after its TTL", log())) == 1
    wait_until(lambda: not site.locks(), "the lock is gone", timeout=DEADLINE)


@SLOW
def test_a_worker_that_stops_while_the_store_is_down_leaves_its_runs_in_their_queue(
    start_worker, own_server, new_proxy, redis_server, history, new_label
):
    # Given an early and a late acknowledged run that have asked, and have no answer yet
    store, labels = new_proxy(), [new_label(), new_label()]
    worker = start_worker(concurrency=2, singleton_store_url=store.url(2) + "?socket_timeout=8")
    store.freeze()
    results = [
        task.apply_async((label,), queue=worker.worker_queue)
        for task, label in zip([run, run_late], labels, strict=True)
    ]
    wait_until(lambda: store.held == 2, "both have asked")

    worker.container.kill("SIGTERM")

    assert worker.container.wait_for_exit() == 0
    assert worker.logs().index("Warm shutdown") < worker.logs().index(OUTAGE_WARNING)
    with redis_server.client() as client:
        assert client.llen(worker.worker_queue) == 2
    assert "is lost" not in worker.logs()
    assert history.runs(*labels) == []

    # And the next worker runs them
    store.heal()
    worker.container.start()
    assert [result.get(timeout=DEADLINE) for result in results] == labels
    assert len(history.runs(*labels)) == 2


@SLOW
def test_a_worker_that_stops_while_both_are_down_leaves_a_late_acknowledged_run_with_the_broker(
    app, start_worker, own_server, new_proxy, history, label
):
    site = Site(own_server, new_proxy(), new_proxy())
    worker = start_worker(
        concurrency=1, singleton_store_url=site.store.url(2), broker_url=site.broker.url()
    )
    site.store.freeze()
    with app.connection(own_server.url()) as connection:
        result = run_late.apply_async((label,), queue=worker.worker_queue, connection=connection)
    wait_until(lambda: site.store.held, "it has asked")
    site.fail(FAULTS["loading"])
    worker.wait_for_log("Could not requeue task")

    worker.container.kill("SIGTERM")
    if celery.VERSION >= (5, 6):  # before, Celery looks for its broker for half a minute first
        worker.container.wait_for_exit()

    assert "is lost" not in worker.logs()
    assert history.runs(label) == []
    assert site.messages(worker.worker_queue, result.id) == 1
