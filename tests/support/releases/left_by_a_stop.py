"""All that a shop leaves in Redis when its workers stop, or are killed, in the middle of its work.

As a program it runs each scene with the Redis at the given address, and prints the snapshots.
"""

from __future__ import annotations

import json
import signal
import sys
from collections.abc import Callable
from typing import Any, NamedTuple
from uuid import UUID

from celery_singleton_lock import locks
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.features.delivery_limit import count_start
from celery_singleton_lock.locking.keys import message_key
from celery_singleton_lock.worker.backlog.record import BacklogRecord
from celery_singleton_lock.worker.brokers.base import Backlog
from support.releases import snapshots
from support.releases.stopped_shop import ELSEWHERE, Shop
from support.waiting import wait_until

ORDER = "gig", UUID(int=7)
HEADERS = {"tenant": "acme"}


class Scene(NamedTuple):
    """What happens in a shop with these tasks before it stops; ``None`` if it no longer can."""

    tasks: tuple[str, ...]
    run: Callable[[Shop], None] | None


SCENES: dict[str, Scene] = {}


def scene(*tasks: str) -> Callable[..., None]:
    def add(run: Callable[[Shop], None]) -> None:
        SCENES[run.__name__] = Scene(tasks, run)

    return add


@scene("skip", "wait", "join", "rerun", "unique", "refill")
def queued_calls(shop: Shop) -> None:
    for task in shop.tasks:
        shop.send(task, task, "gig")


@scene("wait")
def held_back_calls(shop: Shop) -> None:
    task = shop.tasks["wait"]
    with task.lock("gig"), shop.worker(stop=signal.SIGKILL):
        for number in range(3):
            task.apply_async(("gig", number), task_id=f"call {number}")
            shop.wait_for_key(f"notes:refused:call {number}")
        wait_until(lambda: shop.redis.zcard("unacked_index:held-back") == 3, "all are listed")


@scene("skip")
def paused_call(shop: Shop) -> None:
    task = shop.tasks["skip"]
    locks(shop.app).pause(task.lock("gig").key, 3600)
    with shop.worker():
        task.apply_async(("gig",), task_id="the first")
        shop.wait_for_key("*:queued:*")
        shop.wait_for_key("notes:refused:the first")


@scene("wait")
def paused_task(shop: Shop) -> None:
    """One of its locks was in use when the pause began."""
    task = shop.tasks["wait"]
    with task.lock("gig"):
        locks(shop.app).pause(task, 3600)


@scene("order")
def queued_orders(shop: Shop) -> None:
    for buyer in ("Ann", "Bob"):
        shop.send("order", buyer, *ORDER, buyer)


@scene("window", "order", "one_lock", "tenants")
def finished_orders(shop: Shop) -> None:
    with shop.worker():
        for task in shop.tasks:
            shop.outcome(shop.send(task, task, *ORDER, headers=HEADERS).id)


@scene("keyed")
def keyed_orders(shop: Shop) -> None:
    with shop.worker():
        shop.outcome(shop.send("keyed", "Ann", *ORDER, "Ann").id)
    shop.send("keyed", "Bob", *ORDER, "Bob")


@scene("payment")
def compared_arguments(shop: Shop) -> None:
    """The ids of these orders are numbers as text."""
    with shop.worker():
        shop.outcome(shop.send("payment", "the finished", "gig", "17").id)
    shop.send("payment", "the queued", "gig", "18")


@scene("unique", "keyed")
def resent_calls(shop: Shop) -> None:
    """Each call has two messages. The second one of "the failed" has run, and left no result."""
    store = AppLocks.of(shop.app).store

    def send_twice(task: str, name: str, *args: Any, again_to: str) -> Any:
        first = shop.send(task, name, *args, queue=ELSEWHERE)
        for key in shop.redis.keys("*:first:*") + shop.redis.keys("*:queued:*"):
            store.make_overdue(key, first.id)
        assert shop.tasks[task].apply_async(args, queue=again_to).id == first.id
        return first

    shop.redis.sadd("notes:failing", "fair")
    failed = send_twice("unique", "the failed", "fair", again_to="celery")
    with shop.worker():
        shop.outcome(failed.id)
    failed.forget()
    send_twice("unique", "the unique", "gig", again_to=ELSEWHERE)
    send_twice("keyed", "the order", *ORDER, again_to=ELSEWHERE)


#: In 0.5 and 0.6, a call that had lost its reservation took that of a newer one.
SCENES["displaced_call"] = Scene(("unique",), None)


@scene("join")
def joined_call(shop: Shop) -> None:
    """Its holder has left no outcome, and another call has run instead."""
    task = shop.tasks["join"]
    shop.redis.set("notes:slow:without an outcome", 1)
    with shop.worker():
        task.apply_async(("gig",), task_id="without an outcome")
        wait_until(shop.runs, "it has started")
        with shop.worker(ELSEWHERE):
            task.apply_async(("gig",), task_id="the joined", queue=ELSEWHERE)
            shop.wait_for_key("notes:refused:the joined")
        task.apply_async(("gig",), task_id="the stand-in")
        shop.wait_for_key("notes:refused:the stand-in")
        shop.redis.delete("notes:slow:without an outcome")
        shop.outcome("the stand-in")


@scene("unique", "wait")
def revoked_call(shop: Shop) -> None:
    revoked = shop.send("unique", "the revoked", "gig", queue=ELSEWHERE)
    with shop.worker():
        shop.outcome(shop.tasks["unique"].delay("fair").id)  # so the worker has started
        wait_until(lambda: revoked.revoke() or shop.redis.keys("*:revoked*"), "it is recorded")
    revoked.forget()  # so that only the record tells of it


#: Where no task waits, a revoke is recorded under another key.
SCENES["revoked_call_without_waits"] = SCENES["revoked_call"]._replace(tasks=("unique",))


@scene("unique")
def terminated_run(shop: Shop) -> None:
    """It still has its lock."""
    running = shop.send("unique", "the terminated", "gig")
    shop.redis.set(f"notes:slow:{running.id}", 1)
    with shop.worker(stop=signal.SIGKILL):
        wait_until(shop.runs, "it has started")
        running.revoke(terminate=True)
        wait_until(lambda: shop.redis.zcard("singleton:{0}:revoked:recent") == 2, "it is recorded")
    running.forget()


@scene("workflow", "skip")
def workflow_with_a_queued_step(shop: Shop) -> None:
    with shop.worker():
        shop.tasks["workflow"].apply_async(("gig",), task_id="the first run")
        shop.outcome("the first run")


@scene()
def backlogs_in_rabbitmq(shop: Shop) -> None:
    BacklogRecord(shop.app, "/").exchange([Backlog("orders", "a lock", n) for n in (0, 5)])


@scene("skip")
def crashing_run(shop: Shop) -> None:
    """Its queue has a delivery limit, so its starts are counted."""
    key = message_key(shop.tasks["skip"].lock("gig").key, "starts", "a message")
    for owner_token in ("one", "two"):
        count_start(AppLocks.of(shop.app).store, key, owner_token, 3600)


def leave(url: str, name: str) -> dict[str, Any]:
    """Run a scene in an empty Redis, and take a snapshot."""
    shop = Shop(url, SCENES[name].tasks)
    shop.redis.flushall()
    SCENES[name].run(shop)
    return snapshots.take(shop.redis)


if __name__ == "__main__":
    print(json.dumps({name: leave(sys.argv[1], name) for name in SCENES if SCENES[name].run}))
