"""Tasks with a lock name of their own, so that their pause holds up no other test."""

from __future__ import annotations

from celery_singleton_lock import locks
from support.apps.worker_app import _wait_at_gate, by_label

LOCK_NAME = "worker_app.paused"


def _echo(self, label):
    return label


def _hold(self, label):
    _wait_at_gate(label)
    return label


def _pause_and_retry(self, label):
    if not self.request.retries:
        locks(self.app).pause(self, 600, "deploy")
        raise self.retry(countdown=0)
    return label


def _task(name, body=_echo, **options):
    late = {"acks_late": True, "reject_on_worker_lost": True}
    return by_label(name=f"paused_tasks.{name}", lock_name=LOCK_NAME, **late, **options)(body)


POLICIES = ("skip", "fail", "wait", "join", "rerun", "debounce")
BY_POLICY = {policy: _task(policy, on_conflict=policy) for policy in POLICIES}
reserved = _task("reserved", lock_scope="one_in_total", on_conflict="skip")
one_of_three = _task("one_of_three", _hold, lock_limit=3, on_conflict="wait")
pause_and_retry = _task("retry", _pause_and_retry, lock_on_retry="hold", on_conflict="skip")
