"""On Redis, a worker whose line grows beyond its prefetch limit loses no order in a crash."""

from __future__ import annotations

import json
import random
import time
from threading import Timer

import pytest

from celery_singleton_lock.celery_glue.required_names import UNRECORDED
from celery_singleton_lock.worker.waiting.overflow import LONGEST_LINE
from support.apps import worker_app
from support.tasks import line_tasks
from support.waiting import DEADLINE, wait_until
from support.worker.long_lines import runs_other_tasks, starts, wait_until_all_wait
from support.worker.safe_kills import main_of
from support.worker.tiers import IN_CI, SLOW, for_each

#: More than a worker with two processes prefetches, and too few for a backlog.
ORDERS = 12


@pytest.fixture
def fleet(new_fleet):
    return new_fleet(
        include=["support.tasks.line_tasks"], line_grows_for=3600
    )  # however slow a test is


@pytest.fixture
def broker(fleet):
    with fleet.broker_server.client() as client:
        yield client


def in_broker(fleet, broker):
    """The task ids of all messages, including those in backlogs."""
    with broker.pipeline() as pipe:
        pipe.lrange(fleet.queue, 0, -1)
        pipe.hvals("unacked")
        queued, entries = pipe.execute()
    messages = [json.loads(text) for text in queued]
    messages += [json.loads(entry)[0] for entry in entries]
    return {message["headers"]["id"] for message in messages}


def wait_until_it_polls(broker):
    broker.config_resetstat()
    wait_until(lambda: "cmdstat_rpop" in broker.info("commandstats"), "the script reads the queue")


def vanish(fleet, worker, label):
    """End a worker whose connections stay open while more orders come. Returns these."""
    main_of(worker).suspend()
    sent = fleet.publish(line_tasks.late, label, count=3)
    worker.kill()
    return sent


@pytest.mark.by_version
@for_each("pool", prefork=IN_CI, gevent=IN_CI, eventlet=SLOW, threads=SLOW, solo=SLOW)
def test_a_worker_runs_other_tasks_and_loses_no_order_when_it_vanishes(fleet, broker, label, pool):
    (worker,) = fleet.start(pool=pool)
    with line_tasks.late.lock(label):
        sent = fleet.publish(line_tasks.late, label, count=ORDERS)
        wait_until_all_wait(fleet, ORDERS)
        runs_other_tasks(fleet)

        sent += vanish(fleet, worker, label)

    assert set(sent) <= in_broker(fleet, broker)


def test_nor_does_a_worker_that_holds_only_a_few_calls_of_a_backlog(fleet, broker, label):
    count = LONGEST_LINE + 50
    (worker,) = fleet.start(worker_prefetch_multiplier=count)
    with line_tasks.late.lock(label):
        sent = fleet.publish(line_tasks.late, label, count=count)
        wait_until_all_wait(fleet, count)
        wait_until_it_polls(broker)

        sent += vanish(fleet, worker, label)

    assert set(sent) == in_broker(fleet, broker)


@pytest.mark.by_version
@for_each("pool", prefork=IN_CI, gevent=SLOW, eventlet=SLOW, threads=SLOW, solo=SLOW)
def test_a_polling_worker_reconnects_changes_its_queues_and_stops(fleet, broker, label, pool):
    (worker,) = fleet.start(pool=pool)
    other = f"{fleet.queue}-other"
    to_worker = {"destination": [worker.hostname()], "reply": True, "timeout": DEADLINE}
    with line_tasks.late.lock(label):
        sent = fleet.publish(line_tasks.late, label, count=ORDERS)
        wait_until_all_wait(fleet, ORDERS)

        for link in main_of(worker).net_connections("tcp"):
            broker.client_kill_filter(addr=f"127.0.0.1:{link.laddr.port}", _type="normal")
        fleet.wait_for_log("] Connected to redis", count=2)
        wait_until_it_polls(broker)
        wait_until_all_wait(fleet, ORDERS)

        fleet.app.control.add_consumer(other, **to_worker)
        (task_id,) = fleet.publish(worker_app.add, 1, 2, queue=other, priority=9)
        assert fleet.final_state(task_id) == "SUCCESS"

        fleet.app.control.cancel_consumer(other, **to_worker)
        fleet.wait_for_log(f"Canceling queue {other}")
        runs_other_tasks(fleet)
        fleet.publish(worker_app.add, 1, 2, queue=other)
        runs_other_tasks(fleet)
        assert broker.llen(other) == 1

        fleet.stop(worker)

    assert fleet.queued() == ORDERS
    assert set(sent) == in_broker(fleet, broker)
    assert UNRECORDED not in fleet.logs()


def test_a_worker_stops_polling_when_its_line_has_run(fleet, broker, label):
    fleet.start()
    with line_tasks.late.lock(label):
        fleet.publish(line_tasks.late, label, count=ORDERS)
        wait_until_it_polls(broker)
    starts(label, ORDERS)
    runs_other_tasks(fleet)

    broker.config_resetstat()
    runs_other_tasks(fleet)

    assert "cmdstat_rpop" not in broker.info("commandstats")


def wait_until_it_blocks(broker):
    """Wait for two BRPOPs in a row, without a poll in between."""

    def has_only_blocked():
        stats = broker.info("commandstats")
        if "cmdstat_rpop" in stats:
            broker.config_resetstat()
            return False
        return stats.get("cmdstat_brpop", {}).get("calls", 0) >= 2

    broker.config_resetstat()
    wait_until(has_only_blocked, "the worker blocks, as other workers do")


@pytest.mark.parametrize("count", [ORDERS, LONGEST_LINE + 50], ids=["parked", "backlog"])
def test_a_worker_stops_polling_while_its_line_stands(fleet, broker, label, count):
    fleet.start(line_grows_for=1)
    with line_tasks.late.lock(label):
        fleet.publish(line_tasks.late, label, count=count)
        wait_until_all_wait(fleet, count)
        wait_until_it_blocks(broker)
        runs_other_tasks(fleet)
        assert "cmdstat_rpop" not in broker.info("commandstats")

        fleet.publish(line_tasks.late, label)

        wait_until(lambda: "cmdstat_rpop" in broker.info("commandstats"), "it polls again")
        wait_until_it_blocks(broker)
    starts(label, count + 1)


def test_it_also_stops_polling_during_a_long_outage_of_the_lock_store(
    fleet, broker, label, nowhere
):
    fleet.start(line_grows_for=5, singleton_store_url=f"redis://{nowhere}")
    broker.config_resetstat()

    def polls_for_new_calls():
        fleet.publish(line_tasks.late, label)
        time.sleep(0.1)
        return "cmdstat_rpop" in broker.info("commandstats")

    wait_until(polls_for_new_calls, "it polls")
    wait_until_it_blocks(broker)


@pytest.mark.nightly(part="accidents")
def test_40_crashes_during_sales_lose_no_order(fleet, broker, history, given):
    chance = random.Random(given.seed)
    lost = {}
    for crash in range(40):
        label = f"{fleet.queue}-{crash}"
        broker.delete(fleet.queue, "unacked", *broker.keys("unacked_index*"))
        (worker,) = fleet.start(body_takes=0.5)
        sent = fleet.publish(line_tasks.late, label, count=chance.choice([30, 2 * LONGEST_LINE]))
        runs_other_tasks(fleet)

        is_killed = crash % 2
        harm = Timer(chance.uniform(0, 0.8), worker.kill if is_killed else main_of(worker).suspend)
        gap = chance.choice([0, 0.05])
        harm.start()
        while harm.is_alive():
            sent += fleet.publish(line_tasks.late, label)
            time.sleep(gap)
        if not is_killed:
            sent += vanish(fleet, worker, label)

        ended = {run.task_id for run in history.runs(label) if run.is_over}
        if missing := set(sent) - ended - in_broker(fleet, broker):
            lost[crash] = missing

    assert not lost, f"{len(lost)} crashes have lost an order"
