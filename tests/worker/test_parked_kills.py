"""A crowd that waits for a few locks, while workers, brokers and the locks' server are killed.

The short form runs with all tests, the long one by ``tox run -e long``.
"""

from __future__ import annotations

import time
from types import SimpleNamespace
from uuid import uuid4

import psutil
import pytest

from celery_singleton_lock.locking.stores.scripts.constants import LINE_LIVES
from crowds import Crowd, RabbitmqQueue, RedisQueue, fail_over, figures, plan
from fleets import SentinelFleet
from random_kills import Killer, Load
from servers import redis_or_skip
from timeline import overlaps
from waiting import DEADLINE, wait_until
from worker_app import add, have_effect, hold_in_line, open_gate, run_in_line

pytestmark = [pytest.mark.matrix, pytest.mark.long]

KEYS = 4
#: Seconds that a body takes.
BODY = 0.02
#: Seconds after which Redis delivers the messages of a dead worker again, at least; and more for
#: each run that waits. After a third of it, a parked run looks for the lock by itself.
VISIBILITY_TIMEOUT, MORE_FOR_EACH = 10, 0.02
#: What a run may leave in the store for longer than a ttl: the last fencing token of a bucket, the
#: mark that it has succeeded, and how often others went before who was in its queue.
KEPT = (":fencing", ":done:", ":served")
#: Bytes in the main process for each that it has parked.
MOST_MEMORY = 12_000
PINGS = 200


@pytest.fixture
def name():
    return f"parked-{uuid4().hex[:12]}"


@pytest.fixture
def locks():
    with redis_or_skip() as server:
        yield server


@pytest.fixture
def on_rabbitmq(rabbitmq, locks, name):
    """A broker that is stopped and started, and a server for the locks."""
    return SimpleNamespace(
        settings={"broker_url": rabbitmq.url, "singleton_store_url": locks.url()},
        queue=RabbitmqQueue(rabbitmq, name),
        client=locks.client,
    )


@pytest.fixture
def on_redis(given, new_app, locks, name):
    """A broker that is killed and has its data on a disk, and a server for the locks."""
    visibility_timeout = VISIBILITY_TIMEOUT + MORE_FOR_EACH * given.parked_runs
    settings = {
        "broker_transport_options": {
            "visibility_timeout": visibility_timeout,
            # A worker that is killed while it restores messages bars the others so long.
            "unacked_mutex_expire": 2,
        },
        "singleton_store_url": locks.url(),
    }
    with redis_or_skip("--appendonly", "yes", "--appendfsync", "no") as server:
        settings["broker_url"] = server.url()
        app = new_app(**settings)
        with app.connection_for_write() as connection, server.client() as client:
            queue = RedisQueue(server, name, connection, client)
            yield SimpleNamespace(settings=settings, queue=queue, client=locks.client)


@pytest.fixture
def behind_sentinel(on_redis):
    """Locks that fail over, and are confirmed by all replicas."""
    with SentinelFleet() as fleet:
        settings = {**on_redis.settings, "singleton_store_url": f"{fleet.url()}?confirm=all"}
        yield SimpleNamespace(
            settings=settings,
            queue=on_redis.queue,
            client=lambda: fleet.primary().client(),
            fail_over=lambda: fail_over(fleet),
        )


@pytest.fixture
def run_crowd(given, name, new_app, launch_worker, history, new_label):
    """Has accidents befall a crowd at a place; returns its runs by label, and the crowd."""

    def run_crowd(place, **accidents):
        settings = {**place.settings, "task_default_queue": name, "result_expires": 3600}
        sender, labels = new_app(**settings), [new_label() for _ in range(KEYS)]

        def publish(label, _):
            return sender.send_task(have_effect.name, (label, BODY)).id

        load = Load(given.seed, labels, publish, history)
        load.top_up(given.parked_runs, 0.0)
        workers = [
            launch_worker(name=f"worker-{number}", concurrency=4, **settings) for number in range(2)
        ]
        for worker in workers:
            worker.ready()

        def restart_broker():
            mains = [psutil.Process(worker.container.process.pid) for worker in workers]
            place.queue.restart(mains, load)

        mishaps = {"broker": restart_broker, "locks": getattr(place, "fail_over", None)}
        killer = Killer(workers, place.queue, load)
        crowd = Crowd(load, killer, mishaps)
        for accident in plan(given.seed, **accidents):
            crowd.befall(accident)
        crowd.wait_for_the_last()
        wait_until(killer.is_idle, "every message is acknowledged", timeout=4 * DEADLINE)
        runs = killer.runs()
        return crowd, [[run for run in runs if run.label == label] for label in labels]

    return run_crowd


@pytest.mark.parametrize("where", ["on_rabbitmq", "on_redis", "behind_sentinel"])
def test_nobody_in_a_crowd_is_lost_and_no_two_run_at_once_whatever_is_killed(
    request, given, run_crowd, where
):
    place = request.getfixturevalue(where)
    accidents = {"worker": given.parked_kills, "broker": given.parked_restarts}
    if where == "behind_sentinel":
        accidents = {"locks": given.parked_restarts}

    crowd, by_label = run_crowd(place, **accidents)

    # All are done, or it had not ended. What is left of their locks expires:
    def left_behind():
        with place.client() as client:
            return [key for key in client.scan_iter() if not any(each in key for each in KEPT)]

    lines_end_at = time.monotonic() + LINE_LIVES + 1  # a line may still name a killed worker
    wait_until(
        lambda: all(":line:" in key for key in left_behind()),
        "only lines are left",
        timeout=have_effect.lock_ttl + 1,
    )
    wait_until(
        lambda: not left_behind(), "no line is left", timeout=lines_end_at - time.monotonic()
    )
    idle = {}
    for runs in by_label:
        assert overlaps(runs) == 0
        tokens = [run.fencing_token for run in runs]
        assert tokens == sorted(set(tokens))
        for reason, seconds in crowd.idle_times(runs).items():
            idle[reason] = [*idle.get(reason, []), *seconds]
    bodies = sum(map(len, by_label))
    print(f"{where}: {given.parked_runs} runs, {bodies} bodies, {accidents}; locks were free for")
    for reason, seconds in sorted(idle.items()):
        print(f"{reason:>8}: {figures(seconds)}")


def test_who_waits_costs_little_memory_and_keeps_nobody_waiting(
    given, on_rabbitmq, name, start_worker, new_app, label
):
    # Given a worker with a run that holds the lock, and with no backlog, which would hide the cost
    settings = {**on_rabbitmq.settings, "task_default_queue": name, "singleton_lock_ttl": 10.0}
    worker = start_worker(concurrency=4, app_module="parks_all_app", **settings)
    sender = new_app(**settings)
    main = psutil.Process(worker.container.process.pid)

    def send(task, *args):
        return sender.send_task(task.name, args)

    def ping():
        began = time.monotonic()
        assert send(add, 1, 2).get(timeout=DEADLINE) == 3
        return time.monotonic() - began

    send(hold_in_line, label)
    send(run_in_line, label)
    wait_until(lambda: "is waiting in line" in worker.logs(), "one waits")
    before, memory = [ping() for _ in range(PINGS)], main.memory_full_info().uss

    # When many others want it: with the one above, the long form has all that a worker parks
    results = [send(run_in_line, label) for _ in range(given.parked_at_once - 1)]
    log = f"[{results[-1].id}] is waiting in line"
    wait_until(lambda: log in worker.logs(), "all wait", timeout=4 * DEADLINE)

    # Then each costs little, and others run meanwhile
    each = (main.memory_full_info().uss - memory) / len(results)
    after = [ping() for _ in range(PINGS)]
    print(f"{given.parked_at_once} parked: {each / 1000:.1f} kB each; an unrelated task takes")
    print(f"  before: {figures(before)}\n   after: {figures(after)}")
    assert each < MOST_MEMORY
    open_gate(label)
