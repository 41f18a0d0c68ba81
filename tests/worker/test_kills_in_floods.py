"""A worker that is killed at any moment loses no call, except as it would lose a plain task.

With Redis, kombu pops a message and only then records it in ``unacked``, so a kill in between loses
it. The accident runner avoids these moments. This test does not, and finds out from the broker's
append-only file what happened last to each lost call. RabbitMQ has no such gap.
"""

from __future__ import annotations

import random
import re
import time
from collections import deque
from pathlib import Path
from threading import Timer

import pytest

from support.started.rabbitmq_server import GivenRabbitmq
from support.tasks import line_tasks
from support.waiting import SHORT_TTL, wait_until
from support.worker.worker_fleet import NO_REMOTE_CONTROL, needs_quorum_queues

pytestmark = pytest.mark.nightly(part="accidents")

SETTINGS = {
    **NO_REMOTE_CONTROL,
    "include": ["support.tasks.line_tasks"],
    "task_acks_late": True,
    "singleton_lock_ttl": SHORT_TTL,
    "body_takes": 0.02,
}
TASK_ID = re.compile(r'"id": "([-0-9a-f]{36})"')


def flood_and_kill(fleet, label, kills, chance):
    """Kill one of two workers in each flood, and at last the other. Returns all task ids."""
    sent, workers = set(), fleet.start(2)
    for number in range(kills - 1):
        if number:
            workers += fleet.start()
        kill = Timer(chance.uniform(0, 0.8), workers.pop(0).kill)
        kill.start()
        # Old tenants have backlogs. The first calls of a new one are requeued from their slots.
        for tenant in [*range(number // 2, number // 2 + 3)] * 15:
            sent.update(fleet.publish(line_tasks.one, label, tenant, count=8))
        kill.join()
        time.sleep(0.1)
    fleet.teardown()
    return sent


def last_writes(client, queue):
    """Task id → the last command that has put its message somewhere, or taken it from the queue."""
    files = sorted(Path(client.config_get("dir")["dir"]).rglob("*.aof"))
    queued, last = deque(), {}
    for write in re.split(r"\r\n\*\d+\r\n", "".join(file.read_bytes().decode() for file in files)):
        name, *args = write.split("\r\n")[1::2]
        name, ids = name.upper(), TASK_ID.findall(write)
        if args[:1] == [queue]:
            # Redis records a BRPOP that has got a message as RPOP. An HSET follows our own RPOP.
            if name == "RPOP":
                name, ids = "BRPOP", [queued.pop()]
            elif name == "LREM":
                queued.remove(*ids)
            else:
                {"LPUSH": queued.extendleft, "RPUSH": queued.extend}[name](ids)
        last |= dict.fromkeys(ids, name)
    return last


@pytest.mark.parametrize("is_plain", [False, True], ids=["singleton", "plain"])
def test_on_redis_only_kombu_loses_calls(new_fleet, history, given, is_plain):
    fleet = new_fleet(**SETTINGS, **{"has_lost_locks": True} if is_plain else {})
    server, label, kills = fleet.broker_server, fleet.queue, given.kills_in_floods
    server.options += ("--appendonly", "yes", "--auto-aof-rewrite-percentage", "0")
    server.restart()

    sent = flood_and_kill(fleet, label, kills, random.Random(given.seed))

    with server.client() as client:
        wait_until(lambda: not client.info("clients")["blocked_clients"], "no BRPOP is left")
        messages = client.lrange(fleet.queue, 0, -1) + client.hvals("unacked")  # with backlogs
        last = last_writes(client, fleet.queue)
    ended = {run.task_id for run in history.runs(label) if run.is_over}
    lost = sent - ended - set(TASK_ID.findall("".join(messages)))
    print(f"{kills} kills have lost {len(lost)} of {len(sent)} calls; {len(ended)} have run")
    assert {task_id: last[task_id] for task_id in lost} == dict.fromkeys(lost, "BRPOP")
    assert len(lost) <= kills  # a worker asks for one message at a time
    assert ended
    assert is_plain or fleet.in_backlogs()


@pytest.mark.parametrize("kind", ["direct", pytest.param("quorum", marks=needs_quorum_queues)])
def test_on_rabbitmq_no_call_is_lost(new_fleet, rabbitmq, history, given, kind):
    if isinstance(rabbitmq, GivenRabbitmq):
        pytest.skip("rabbitmqctl lists the backlogs, but not in a RabbitMQ that was given")
    # Floods are slower here. With long lines or few slots, a kill would seldom hit a move.
    patched = {"worker.waiting.overflow.LONGEST_LINE": 2}
    fleet = new_fleet(kind, concurrency=6, patched=patched, **SETTINGS)
    label, kills, left = fleet.queue, given.kills_in_floods // 3, set()

    sent = flood_and_kill(fleet, label, kills, random.Random(given.seed))

    ended = {run.task_id for run in history.runs(label) if run.is_over}
    queues = [name for name in rabbitmq.all_messages() if name.startswith(fleet.queue)]

    def has_found_all():  # RabbitMQ takes a moment to requeue what the workers had
        for queue in queues:
            while message := connection.default_channel.basic_get(queue, no_ack=True):
                left.add(message.headers.get("id"))
        return sent <= ended | left

    with fleet.app.connection() as connection:
        wait_until(has_found_all, "each call has run, or is in the broker")
    print(f"{kills} kills have lost none of {len(sent)} calls; {len(ended)} have run")
    assert ended
    assert any(".singleton-backlog." in queue for queue in queues)
