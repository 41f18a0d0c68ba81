"""Completes Sentry's check-in for a skipped tick. Import this where you create your app.

The check-in is an error if the run that holds the lock is past its time limit, and otherwise OK.
For a workflow, or if the lock is held between retries, set ``limit`` to the time that all its steps
or attempts may take. A tick that ``"one_in_total"`` drops never reaches a worker, so it still times
out.
"""

import time

from sentry_sdk.crons import MonitorStatus, capture_checkin

from celery_singleton_lock import lock_refused


@lock_refused.connect
def end_check_in(sender, event, **kwargs):
    if event.at != "start" or event.outcome != "skip" or not event.holder:
        return
    headers = sender.request.headers or {}
    if "sentry-monitor-check-in-id" not in headers:
        return
    limit = sender.time_limit or sender.soft_time_limit or sender.app.conf.task_time_limit or 3600
    is_running = event.holder.state in (None, "held")
    may_hang = is_running and time.time() - event.holder.since > limit
    capture_checkin(
        monitor_slug=headers["sentry-monitor-slug"],
        check_in_id=headers["sentry-monitor-check-in-id"],
        status=MonitorStatus.ERROR if may_hang else MonitorStatus.OK,
    )
