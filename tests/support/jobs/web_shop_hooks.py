"""Loaded into the web shop as its ``CELERY_CONFIG_MODULE``, to watch and hold up its payments."""

import json
import os
import time

import redis
from celery.signals import after_task_publish, worker_process_init

from celery_singleton_lock import DuplicateTaskError

imports = [__name__]  # a pool process that is spawned has to connect these receivers too
if os.environ.get("SINGLETON_SPAWN"):
    worker_pool_start_method = "spawn"
    worker_proc_alive_timeout = 60

notes = redis.Redis.from_url(os.environ["WEB_SHOP_REDIS_URL"])


@after_task_publish.connect
def _count_message(**_):
    notes.incr(f"sent by {os.getpid()}")


@worker_process_init.connect
def _watch_payments(**_):
    from web_shop import tasks

    real_charge = tasks.charge

    def charge(order):
        notes.rpush("payments", json.dumps([order.buyer, os.getpid()]))
        while notes.exists("payments hang"):
            time.sleep(0.01)
        if order.buyer == "refused":  # as if the payment had sent a task with on_conflict="fail"
            raise DuplicateTaskError("Another task holds the lock")
        real_charge(order)

    tasks.PAYMENT_SECONDS = 0.02
    tasks.charge = charge
