"""Records locks with OpenTelemetry. Import this where you create your app.

Your meter provider exports these along with your other metrics. With the prefork pool, give each
process its own ``service.instance.id``, or the processes overwrite each other's values.
"""

from opentelemetry import metrics

from celery_singleton_lock import lock_acquired, lock_refused, lock_released

meter = metrics.get_meter("celery-singleton-lock")
acquired = meter.create_counter("celery.singleton.acquired")
conflicts = meter.create_counter("celery.singleton.conflicts")
hold = meter.create_histogram("celery.singleton.hold", unit="s")


@lock_acquired.connect
def count_acquired(event, **kwargs):
    acquired.add(1, {"task": event.task_name})


@lock_refused.connect
def count_conflict(event, **kwargs):
    conflicts.add(1, {"task": event.task_name, "outcome": event.outcome})


@lock_released.connect
def record_hold(event, **kwargs):
    hold.record(event.held, {"task": event.task_name})
