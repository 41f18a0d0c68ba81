"""Tasks with a ``lock_rate``, or that back off; see worker_app."""

from __future__ import annotations

import math
import os
import time

from support.apps.worker_app import LONGEST_HOLD, _client, _gate, _recorded, by_label, history
from support.tasks.dying import kill_own_process

#: Runs that are killed start again.
LATE = {"acks_late": True, "reject_on_worker_lost": True}


def define(name, body, **options):
    """A task with a lock name of its own, and one lock for each label."""
    options = {"lock_name": f"worker_app.rate_{name}", "lock_limit": math.inf, **options}
    return by_label(name=f"rate_tasks.{name}", **options)(body)


def wait_at_gates(self, label):
    """Wait until one of three gates is open: the label, the task id, or ``<task id>:<retries>``."""
    names = label, self.request.id, f"{self.request.id}:{self.request.retries}"
    deadline, gates = time.monotonic() + LONGEST_HOLD, [_gate(name) for name in names]
    while time.monotonic() < deadline and not _client(os.getpid()).exists(*gates):
        time.sleep(0.02)


def _call(self, label, then=""):
    """Runs until one of its gates is open. ``then`` is what happens to its first attempt."""
    with _recorded(self, label):
        wait_at_gates(self, label)
        is_first = then and self.request.id not in history().effects(label)
        history().note_effect(label, self.request.id)
        if then == "hang":
            time.sleep(LONGEST_HOLD)
    if then == "kill" and is_first:
        kill_own_process()
    if then == "raise":
        raise ValueError(label)
    if then == "retry" and is_first:
        raise self.retry(countdown=0)
    if then == "replace":
        return self.replace(self.si(label).set(queue=self.request.delivery_info["routing_key"]))
    return label


#: By ``lock_limit``.
FIVE_A_SECOND = {
    "unlimited": define("five_unlimited", _call, lock_rate="5/s", **LATE),
    "three": define("five_three", _call, lock_rate="5/s", lock_limit=3, **LATE),
    "one": define("five_one", _call, lock_rate="5/s", lock_limit=1, **LATE),
}
brisk = define("brisk", _call, lock_rate="2/0.2s")
brisk_too = define("brisk_too", _call, lock_rate="2/0.2s", lock_name=brisk.lock_name)
spaced = define("spaced", _call, lock_rate="1/0.1s")
bulk = define("bulk", _call, lock_rate="50/0.25s", ignore_result=True)


def _export(self, label):
    """Returns when it has started, and then each of its four requests, by the store's clock."""
    starts = [self.lease.fencing_token]
    for _ in range(4):
        with self.lock(label) as lease:
            starts.append(lease.fencing_token)
    return [start / 1_000_000 for start in starts]


export = define("export", _export, lock_rate="10/0.1s")

# No test sees the end of their period.
hourly = define("hourly", _call, lock_rate="2/h", **LATE)
fail = define("fail", _call, lock_rate="2/h", on_conflict="fail")

#: By ``lock_limit``. Their retries keep the lock, or their seat.
KEEPING = {
    n: define(f"keeping_{n}", _call, lock_rate="1/0.2s", lock_limit=n, lock_on_retry="hold")
    for n in (1, 2)
}

by_priority = define("by_priority", _call, lock_limit=1, lock_order="priority", on_conflict="wait")

#: It has a limit, and no rate.
two_at_once = define("two_at_once", _call, lock_limit=2, on_conflict="wait")


def _crawl(self, label, retry_after=None):
    """Once one of its gates is open, the partner answers the first attempt with a 429."""
    with _recorded(self, label):
        wait_at_gates(self, label)
    if retry_after is not None and not self.request.retries:
        raise self.back_off(retry_after)
    return label


crawl = define("crawl", _crawl, lock_limit=2, on_conflict="wait")
