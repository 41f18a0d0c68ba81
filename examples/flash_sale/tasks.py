"""A purchase with a race condition, four tasks that run it, and an unrelated task."""

from __future__ import annotations

import json
import os
import signal
import time
from functools import cache

import redis
from celery import Celery, Task, current_task
from celery.signals import worker_process_init

from celery_singleton_lock import SingletonTask
from timeline import Errand, write_body

from .offer import EXPIRY, KILLED, SLOW, Offer
from .renewed_lock import renewed_lock
from .spin_lock import spin_lock

app = Celery("flash_sale.tasks")
app.config_from_object("flash_sale.celeryconfig")


@app.task(base=Task)
def buy_plain(item: str, buyer: int, offer: Offer) -> None:
    """No lock, so purchases overlap."""
    sell_if_left(item, buyer, Offer(*offer))


@app.task(base=Task)
def buy_with_spin_lock(item: str, buyer: int, offer: Offer) -> None:
    """One buyer per item at a time. The others poll, each occupying a worker process."""
    offer = Offer(*offer)
    with spin_lock(client(), key("spin-lock", item), offer.expiry):
        sell_if_left(item, buyer, offer)


@app.task(base=Task)
def buy_with_redis_py_lock(item: str, buyer: int, offer: Offer) -> None:
    """The others poll here too, but a slow buyer keeps the lock."""
    with renewed_lock(client(), key("redis-py-lock", item), EXPIRY):
        sell_if_left(item, buyer, Offer(*offer))


@app.task(base=SingletonTask, lock_args="item", on_conflict="wait", lock_ttl=EXPIRY)
def buy(item: str, buyer: int, offer: Offer) -> None:
    """One buyer per item at a time. The others wait in line, without using a worker process."""
    sell_if_left(item, buyer, Offer(*offer))


@app.task(base=Task)
def send_newsletter(item: str, published: float) -> None:
    """Unrelated to the sale. It only needs a free worker process."""
    client().rpush(key("errands", item), json.dumps(Errand(published, time.monotonic())))


def sell_if_left(item: str, buyer: int, offer: Offer) -> None:
    """Read the stock, wait, and write the stock, which is a race condition.

    The order of two runs does not matter, as long as one finishes before the other starts.
    """
    start = time.monotonic()
    number = client().incr(key("begun", item)) if offer.has_accidents else 0
    stock = int(client().get(key("stock", item)) or 0)
    time.sleep(offer.slow if number == SLOW else offer.think)
    if number == KILLED:
        note(item, start, was_killed=True)
        os.kill(os.getpid(), signal.SIGKILL)
    if stock > 0:
        client().set(key("stock", item), stock - 1)
        client().rpush(key("sales", item), buyer)
    note(item, start)


def note(item: str, start: float, was_killed: bool = False) -> None:
    """Record a run, for the table and the charts."""
    worker = current_task.request.hostname
    write_body(client(), key("bodies", item), worker, start, was_killed)


def key(kind: str, item: str) -> str:
    """Where an item's ``stock`` is kept, its ``sales``, its ``bodies``, its ``errands``."""
    return f"{app.conf.broker_transport_options['global_keyprefix']}{kind}:{item}"


@cache
def client() -> redis.Redis:
    """The broker's Redis."""
    return redis.Redis.from_url(app.conf.broker_url, decode_responses=True)


@worker_process_init.connect
def connect(**_: object) -> None:
    """Connect before the sale begins, or the first buyers would pay for it."""
    client().incr(key("processes", "ready"))


def ready_processes() -> int:
    """How many pool processes have started. On macOS, they take longer than their worker."""
    return int(client().get(key("processes", "ready")) or 0)
