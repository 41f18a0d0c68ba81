"""A small shop, as an operator finds it: started right, or wrong in some way by its settings."""

from __future__ import annotations

import time
from functools import partial

from celery_singleton_lock import SingletonTask
from support.apps.worker_app import new_app

LONG = 600.0

app = new_app(__name__)
#: Not shared, which would bind these tasks to every app that other tests make.
locked_task = partial(app.task, shared=False, base=SingletonTask)
#: Only with this setting does the process know the task: code that is older, or not imported.
IS_COMPLETE = not app.conf.get("shop_app_is_older", False)


@locked_task(on_conflict="wait", lock_args="customer")
def bill(customer, month="May"):
    """Takes long."""
    time.sleep(LONG)


@locked_task
def report(month):
    """Likewise; a second one is skipped."""
    time.sleep(LONG)


@locked_task(lock_scope="one_in_total")
def mail(customer):
    """Likewise, and counts from its publish."""
    time.sleep(LONG)


@locked_task(
    on_conflict="wait",
    lock_wait_timeout=0.1,
    lock_name="shop_app.bill",
    lock_args="customer",
)
def remind(customer):
    """Shares the lock of ``bill``, and does not wait for long."""


@locked_task(bind=True)
def ask_again(self, customer):
    """Has to be retried."""
    raise self.retry(countdown=LONG)


if IS_COMPLETE:

    @locked_task
    def export():
        """Does nothing."""
