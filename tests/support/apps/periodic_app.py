"""A periodic task for real schedulers, which writes down its ticks and its runs."""

from __future__ import annotations

import json
import os
import time
from itertools import cycle
from types import SimpleNamespace

import redis
from celery import Celery
from celery.signals import beat_init

from celery_singleton_lock import SingletonTask
from celery_singleton_lock.messages import delivery
from support.worker_environment import ENVIRONMENT_VARIABLE

app = Celery("periodic_app")
app.conf.update(json.loads(os.environ[ENVIRONMENT_VARIABLE]))
database = redis.Redis.from_url(app.conf.database_url, decode_responses=True)

if "django" in app.conf.beat_scheduler:
    import django
    from django.conf import settings
    from django.core.management import call_command

    settings.configure(
        INSTALLED_APPS=["django_celery_beat"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "schedule.db"}},
        USE_TZ=True,
    )
    django.setup()
    call_command("migrate", verbosity=0)


def now():
    return time.time() / app.conf.interval


@app.task(base=SingletonTask, bind=True, name="prices", **app.conf.recipe)
def prices(self):
    plan = json.loads(database.get("plan"))
    name = json.dumps([self.request.id, now(), self.request.retries])
    database.hset("bodies", name, "")
    time.sleep(plan["duration"] * app.conf.interval)
    database.hset("bodies", name, now())
    if database.hlen("bodies") <= plan["failures"]:
        raise self.retry() if plan["is_retried"] else ConnectionError


@app.task(name="other")
def other(duration):
    time.sleep(duration * app.conf.interval)


@beat_init.connect
def watch_ticks(**_):
    delays = cycle(app.conf.delays)
    send = prices.apply_async
    ahead_ns = round(app.conf.clock_ahead * app.conf.interval * 1e9)
    delivery.time = SimpleNamespace(**vars(time) | {"time_ns": lambda: time.time_ns() + ahead_ns})

    def send_and_note(*args, **kwargs):
        time.sleep(next(delays) * app.conf.interval)
        sent = now()
        result = send(*args, **kwargs)
        task_id = None if result.is_duplicate else result.id
        database.rpush("sent", json.dumps([task_id, sent, os.getpid()]))
        return result

    prices.apply_async = send_and_note
