"""Sends metrics about locks to statsd. Import this where you create your app.

The client reads ``STATSD_HOST`` and ``STATSD_PORT`` from the environment.
"""

from statsd.defaults.env import statsd

from celery_singleton_lock import lock_acquired, lock_refused, lock_released


@lock_acquired.connect
def count_acquired(event, **kwargs):
    statsd.incr(f"celery.singleton.acquired.{event.task_name}")


@lock_refused.connect
def count_conflict(event, **kwargs):
    statsd.incr(f"celery.singleton.conflicts.{event.outcome}.{event.task_name}")


@lock_released.connect
def time_hold(event, **kwargs):
    statsd.timing(f"celery.singleton.hold.{event.task_name}", event.held * 1000)
