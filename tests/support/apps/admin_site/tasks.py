"""Tasks that run until their worker is killed. Only autodiscovery imports them."""

import threading

from celery import shared_task

from celery_singleton_lock import SingletonTask

NEVER = threading.Event()


@shared_task(base=SingletonTask, name="shop.export", on_conflict="wait")
def export(tenant):
    NEVER.wait()


@shared_task(base=SingletonTask, name="shop.render", on_conflict="wait", lock_args=(), lock_limit=2)
def render(page):
    NEVER.wait()


@shared_task(
    base=SingletonTask,
    name="shop.call_partner",
    lock_args=(),
    lock_limit=5,
    lock_rate=("2/h", "9/d"),
)
def call_partner(order):
    pass


@shared_task(
    base=SingletonTask, name="shop.nightly", on_conflict="skip", lock_scope="workflow", lock_args=()
)
def nightly():
    step.delay()


@shared_task(base=SingletonTask, name="shop.resize", on_conflict="wait", lock_limit=5)
def resize():
    NEVER.wait()


@shared_task(base=SingletonTask, name="shop.backup", lock_ttl=20)  # it soon counts as dead
def backup():
    NEVER.wait()


@shared_task(base=SingletonTask, name="shop.sync", lock_scope="one_in_total")
def sync():
    """Stays in its queue."""


@shared_task(name="shop.step")
def step():
    NEVER.wait()


@shared_task(base=SingletonTask, name="-odd <b>name")
def odd():
    NEVER.wait()
