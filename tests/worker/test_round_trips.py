"""R10, as the lock server counts it: what a run, a publish and a skipped duplicate cost."""

from __future__ import annotations

import pytest
from celery import Celery

import fault_proxy
import plan_tasks
import rate_tasks
from celery_singleton_lock import DuplicateTaskError, SingletonTask, lock
from paced_runs import Team, finish
from patience import patient
from waiting import DEADLINE, wait_until
from wiretap import wiretap
from worker_app import LOCK_KEYS, hold, hold_in_line, open_gate, run, run_in_line

#: What a new connection sends first: redis-py's commands, which differ between versions, and ours.
GREETING = {*fault_proxy.GREETING, "INFO"}
#: What a library sends may differ between its versions.
pytestmark = pytest.mark.by_version


@pytest.fixture(params=["prefork", "threads", "solo", "gevent", "eventlet"])
def pool(request):
    return request.param


@pytest.fixture
def warm_worker(pool, start_worker, private_server, history, new_label, label):
    """A worker of which every slot has had a lock already."""
    slots = 1 if pool == "solo" else 2
    url = patient(private_server.url())  # a late answer would be asked for again
    worker = start_worker(pool=pool, concurrency=slots, singleton_store_url=url)
    others = [new_label() for _ in range(slots)]
    for each in others:
        hold.apply_async((each,), queue=worker.worker_queue)
    history.wait_for_starts(*others, count=slots)
    open_gate(*others)
    with private_server.client() as client:
        wait_until(lambda: not client.keys(LOCK_KEYS), "what warmed it up is over")
        yield worker
        open_gate(label)
        wait_until(lambda: not client.keys(LOCK_KEYS), "the test's own run is over")


def names(tap):
    return [command.words[0] for command in tap.commands]


def test_a_run_costs_two_round_trips(warm_worker, private_server, new_label):
    with wiretap(private_server) as tap:
        for _ in range(20):
            run.apply_async((new_label(),), queue=warm_worker.worker_queue).get(timeout=DEADLINE)
            wait_until(lambda: not tap.client.keys(LOCK_KEYS), "the lock is released")

    # A second slot may begin before the first has read that its lock is free: then it connects.
    assert len({each.port for each in tap.commands if each.words[0] in GREETING}) <= 1
    assert [name for name in names(tap) if name not in GREETING] == ["EVALSHA"] * 2 * 20


def test_a_run_with_a_rate_or_a_callable_limit_costs_two_round_trips(
    app, launch_worker, private_server, new_label
):
    team = Team(app, launch_worker, singleton_store_url=patient(private_server.url()))
    team.start(concurrency=1)
    ways = [
        *((team.send, task, None) for task in rate_tasks.FIVE_A_SECOND.values()),
        (team.send, plan_tasks.export, 2),
        (team.send_task, plan_tasks.export, 2),
        (team.send, plan_tasks.paced, "5/s"),
        (team.send_task, plan_tasks.paced, "5/s"),
    ]

    def run_each_twice(client):
        for send, task, plan in ways:
            plan_tasks.set_plan(label := new_label(), plan)
            for _ in range(2):
                finish(label, [result := send(task, label)[0]])
                team.wait_for_log(f"[{result.id}] succeeded")
                wait_until(lambda: not client.keys(LOCK_KEYS), "the lock is released")

    with private_server.client() as client:
        run_each_twice(client)  # the child connects, and loads its scripts
    with wiretap(private_server) as tap:
        run_each_twice(tap.client)

    assert names(tap) == ["EVALSHA"] * 2 * 2 * len(ways)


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


@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent", "eventlet"])
def test_a_skipped_duplicate_costs_one_round_trip(warm_worker, private_server, history, label):
    hold.apply_async((label,), queue=warm_worker.worker_queue)
    history.wait_for_starts(label)

    with wiretap(private_server) as tap:
        for _ in range(20):
            duplicate = hold.apply_async((label,), queue=warm_worker.worker_queue)
            with pytest.raises(DuplicateTaskError):
                duplicate.get(timeout=DEADLINE)

    assert names(tap) == ["EVALSHA"] * 20


@pytest.mark.parametrize("pool", ["prefork"])
def test_hundreds_of_duplicates_at_once_cost_one_round_trip_each(
    warm_worker, private_server, new_app, label
):
    # Given a holder that waits for nothing, and whose lease needs no renewal meanwhile
    app = new_app(singleton_store_url=private_server.url(), singleton_lock_ttl=3600)

    with lock(app, hold._singleton_options.lock_name, label), wiretap(private_server) as tap:
        duplicates = [
            hold.apply_async((label,), queue=warm_worker.worker_queue) for _ in range(300)
        ]
        for each in duplicates:
            with pytest.raises(DuplicateTaskError):
                each.get(timeout=DEADLINE)  # since the one before

    assert names(tap) == ["EVALSHA"] * 300


def test_a_worker_listens_as_long_as_anybody_waits_there(
    start_worker, private_server, history, label
):
    worker = start_worker(singleton_store_url=private_server.url())
    with private_server.client() as client:

        def listens():
            return any("b" in each["flags"] for each in client.client_list())

        hold_in_line.apply_async((label,), queue=worker.worker_queue)
        history.wait_for_starts(label)
        waiting = run_in_line.apply_async((label,), queue=worker.worker_queue)
        wait_until(listens, "it listens")

        open_gate(label)
        waiting.get(timeout=DEADLINE)

        wait_until(lambda: not listens(), "it listens no more")
