"""R10, as the lock server counts it: what a run, a publish and a skipped duplicate cost."""

from __future__ import annotations

import threading
from contextlib import ExitStack, suppress
from functools import cache, partial
from uuid import uuid4

import pytest
import redis
from celery import Celery

from celery_singleton_lock import DuplicateTaskError, SingletonTask
from celery_singleton_lock.locking.stores.redis.lease import RELEASE, RENEW
from support.apps import worker_app
from support.apps.worker_app import LOCK_KEYS, hold, hold_in_line, open_gate, run, run_in_line
from support.asking import command
from support.started.wiretap import GREETING, RENEWALS, wiretap
from support.tasks import limit_tasks, plan_tasks, rate_tasks
from support.waiting import DEADLINE, wait_until

SLOW = pytest.mark.nightly(part="slow")
#: What a library sends may differ between its versions.
pytestmark = pytest.mark.by_version
POOLS = ["threads", *(pytest.param(pool, marks=SLOW) for pool in ("gevent", "eventlet"))]


@pytest.fixture(scope="module")
def warm_fleets(open_fleet):
    """For each pool, a worker of which every slot has had a lock already."""
    with ExitStack() as stack:

        @cache
        def warm_fleet(pool):
            slots = 1 if pool == "solo" else 2
            settings = {
                "include": ["support.tasks.limit_tasks", "support.tasks.plan_tasks"],
                "singleton_lock_ttl": 3600,
                # Or a busy machine would decide how often a process reads the record of revokes.
                "patched": {"publishing.revoked.READ_AGAIN_AFTER": 3600},
            }
            fleet = stack.enter_context(open_fleet(own_lock_server=True, **settings))
            fleet.start(pool=pool, concurrency=slots)
            labels = [uuid4().hex for _ in range(slots)]
            for label in labels:
                fleet.publish(hold, label)
            worker_app.history().wait_for_starts(*labels, count=slots)
            open_gate(*labels)
            return fleet

        yield warm_fleet


@pytest.fixture
def pool():
    return "prefork"


@pytest.fixture
def fleet(warm_fleets, pool, new_log):
    fleet = warm_fleets(pool)
    new_log(fleet.workers[0])
    with fleet.lock_server.client() as client:
        wait_until(lambda: not client.keys(LOCK_KEYS), "earlier runs are over")
    return fleet


def names(tap):
    return [command.words[0] for command in tap.without_renewals()]


@pytest.mark.parametrize(
    "pool",
    [pytest.param("prefork", marks=pytest.mark.quick), *POOLS, pytest.param("solo", marks=SLOW)],
)
def test_a_run_costs_two_round_trips(fleet, new_label):
    with wiretap(fleet.lock_server) as tap:
        for _ in range(20):
            fleet.send(run, new_label())[0].get(timeout=DEADLINE)
            wait_until(lambda: not tap.client.keys(LOCK_KEYS), "the lock is released")

    # A second slot may begin before the first has read that its lock is free: then it connects.
    assert len({command.port for command in tap.commands if command.words[0] in GREETING}) <= 1
    assert [name for name in names(tap) if name not in GREETING] == ["EVALSHA"] * 2 * 20


def test_a_run_with_a_limit_or_a_rate_costs_two_round_trips_too(fleet, history, label, new_label):
    # Given a run that has a seat, and leaves only one child to the others
    fleet.publish(limit_tasks.wait, label)
    history.wait_for_starts(label)
    ways = [
        *((task, None) for task in [limit_tasks.wait, *rate_tasks.FIVE_A_SECOND.values()]),
        *((task, 2) for task in (plan_tasks.export, plan_tasks.export.name)),
        *((task, "5/s") for task in (plan_tasks.paced, plan_tasks.paced.name)),
    ]

    def is_forgotten(task_id):
        return not command(fleet.app, fleet.workers[0].hostname(), "query_task", ids=[task_id])

    def run_twice(client, task, label):
        for task_id in (uuid4().hex, uuid4().hex):
            open_gate(task_id)
            fleet.publish(task, label, task_id=task_id)
            fleet.wait_for_log(f"[{task_id}] succeeded")
            # Until the main process has heard of the end, it would put the next call in line.
            wait_until(partial(is_forgotten, task_id), "the worker knows that it has ended")
            wait_until(lambda: len(client.keys(LOCK_KEYS)) == 1, "its lock is released")
            wait_until(lambda: len(client.keys("*:seat:*")) == 1, "its seat is free")

    def run_all(client):
        run_twice(client, limit_tasks.wait, label)
        for task, plan in ways:
            plan_tasks.set_plan(other := new_label(), plan)
            run_twice(client, task, other)

    with fleet.lock_server.client() as client:
        run_all(client)  # the child loads its scripts
    with wiretap(fleet.lock_server) as tap:
        run_all(tap.client)

    assert names(tap) == ["EVALSHA"] * 2 * 2 * (1 + len(ways))


def test_publishing_costs_no_round_trip(private_server):
    app = Celery("publisher", broker="memory://", set_as_current=False)
    app.conf.singleton_store_url = private_server.url()

    @app.task(base=SingletonTask, shared=False)
    def task(number):
        return number

    with wiretap(private_server) as tap:
        for number in range(20):
            task.delay(number)

    assert tap.commands == []


@pytest.mark.parametrize(("script", "is_counted"), [(RENEW, False), (RELEASE, True)])
def test_only_a_connection_for_renewals_is_left_out_of_the_count(
    private_server, script, is_counted
):
    """On a green pool, an overdue renewal opens a connection, also just as a count ends."""
    with private_server.client() as client:

        def send():
            with suppress(redis.ResponseError):
                client.evalsha(script.sha, 0)

        with wiretap(private_server) as tap:
            client.info("server")
            (late := threading.Timer(0.1, send)).start()
        late.join()

    assert ("INFO" in names(tap)) is is_counted


def begin_storm(fleet, history, label):
    """Start a holder. For its first duplicate, the worker also asks whether it was terminated."""
    fleet.publish(hold, label)
    history.wait_for_starts(label)
    assert fleet.final_state(fleet.publish(hold, label)[0]) == "REVOKED"


def names_in_storm(tap):
    """Threads share connections, so a renewal and a duplicate that meet need a second one.

    The later of the two opens it. Either way, that is a cost of the renewal.
    """
    has_renewed = any(RENEWALS.intersection(command.words) for command in tap.commands)
    assert names(tap).count("INFO") <= (1 if has_renewed else 0)
    return [name for name in names(tap) if not (has_renewed and name in GREETING)]


@pytest.mark.parametrize("pool", ["prefork", *POOLS])
def test_a_skipped_duplicate_costs_one_round_trip(fleet, history, label):
    begin_storm(fleet, history, label)

    with wiretap(fleet.lock_server) as tap:
        for _ in range(20):
            duplicate = fleet.send(hold, label)[0]
            with pytest.raises(DuplicateTaskError):
                duplicate.get(timeout=DEADLINE)

    assert names_in_storm(tap) == ["EVALSHA"] * 20


@SLOW
def test_hundreds_of_duplicates_at_once_cost_one_round_trip_each(fleet, history, label):
    begin_storm(fleet, history, label)

    with wiretap(fleet.lock_server) as tap:
        duplicates = fleet.send(hold, label, count=300)
        for result in duplicates:
            with pytest.raises(DuplicateTaskError):
                result.get(timeout=DEADLINE)

    assert names_in_storm(tap) == ["EVALSHA"] * 300


def test_a_worker_listens_for_wakeups_only_while_it_has_waiting_runs(fleet, history, label):
    with fleet.lock_server.client() as client:

        def listens():
            return any("b" in entry["flags"] for entry in client.client_list())

        fleet.publish(hold_in_line, label)
        history.wait_for_starts(label)
        waiting = fleet.send(run_in_line, label)[0]
        wait_until(listens, "it listens")

        open_gate(label)
        waiting.get(timeout=DEADLINE)

        wait_until(lambda: not listens(), "it listens no more")
