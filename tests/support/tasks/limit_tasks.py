"""Tasks of which several runs may have one lock; see worker_app."""

from __future__ import annotations

import time
from functools import partial
from unittest.mock import patch

from celery.worker.control import inspect_command

from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.worker.waiting.parking import get_parking
from support.apps.worker_app import SlowToLeave, _recorded, by_label
from support.tasks.rate_tasks import wait_at_gates

#: How many runs have a lock at once.
LIMIT = 3
#: Seconds in which so many runs start.
PERIOD = 0.3

limited = partial(by_label, lock_limit=LIMIT, on_conflict="wait")


def _hold(self, label):
    """Runs until one of its gates is open. Fails if it has lost its seat by then."""
    with _recorded(self, label):
        wait_at_gates(self, label)
    self.lease.check()


def _start_and_release(self, label):
    """Releases its lock at once, and runs until one of its gates is open."""
    self.lease.release()
    with _recorded(self, label):
        wait_at_gates(self, label)


wait = limited(name="limit_tasks.wait")(_hold)
skip = limited(name="limit_tasks.skip", on_conflict="skip")(_hold)
fail = limited(name="limit_tasks.fail", on_conflict="fail")(_hold)
late = limited(name="limit_tasks.late", on_conflict="skip", acks_late=True)(_hold)
alone = limited(name="limit_tasks.alone", lock_limit=1)(_hold)
many = limited(name="limit_tasks.many", lock_limit=100)(_hold)
by_callable = limited(name="limit_tasks.by_callable", lock_args=lambda label: label)(_hold)

periodic = partial(limited, lock_min_hold_from_start=PERIOD)
paced_starts = periodic(name="limit_tasks.paced_starts")(_start_and_release)
single_starts = periodic(name="limit_tasks.single_starts", lock_limit=1)(_start_and_release)


@limited(base=SlowToLeave, on_conflict="skip")
def leave_slowly(self, label):
    with _recorded(self, label):
        return label


class SlowToLook(SlowToLeave):
    """From its second look at the seats on, it is so slow that a leaving holder has left."""

    def before_start(self, *args):
        store, delays = AppLocks.of(self.app).store, iter([0.0])
        seats = store.seats

        def seats_after_a_delay(*keys):
            time.sleep(next(delays, 0.3))
            return seats(*keys)

        with patch.object(store, "seats", seats_after_a_delay):
            super().before_start(*args)


@limited(base=SlowToLook, on_conflict="skip")
def look_slowly(self, label):
    with _recorded(self, label):
        return label


@limited(lock_on_retry="hold")
def retry_in_seat(self, label, queue):
    """Keeps its seat for one retry, which goes to another queue."""
    _hold(self, label)
    if not self.request.retries:
        raise self.retry(countdown=0, queue=queue)


@inspect_command()
def locks_in_pool(state):
    """The lock keys for which this worker believes that runs with a limit are in its pool."""
    return list(get_parking(state.consumer)._lines.runs.in_pool)
