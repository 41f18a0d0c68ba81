"""Tasks whose scope begins at their publish; see worker_app."""

from __future__ import annotations

from celery import Task
from celery.exceptions import Ignore, Reject

from celery_singleton_lock import SingletonTask
from support.apps.worker_app import _recorded, _wait_at_gate, by_label
from support.tasks.held_messages import held_queue

once = {"lock_scope": "one_in_total", "on_conflict": "skip"}
one_ahead = {"lock_scope": "one_queued_one_running"}
late = {"acks_late": True, "reject_on_worker_lost": True}


def _hold(self, label):
    with _recorded(self, label):
        _wait_at_gate(label)
    return label


def _task(name, **options):
    return by_label(name=f"scope_tasks.{name}", **options)(_hold)


hold_once = _task("hold_once", **once)
hold_once_late = _task("hold_once_late", **once, **late)
hold_once_in_line = _task("hold_once_in_line", lock_scope="one_in_total", on_conflict="wait")
hold_one_ahead = _task("hold_one_ahead", **one_ahead)
hold_one_ahead_impatiently = _task("hold_one_ahead_impatiently", **one_ahead, lock_wait_timeout=0.5)


@by_label(name="scope_tasks.hold_once_to_the_end", **once, **late)
def hold_once_to_the_end(self, label):
    """Its body does not heed the signal that is to end it."""
    with _recorded(self, label):
        try:
            print("From here on the end is ignored", flush=True)
            _wait_at_gate(label)
        except SystemExit:
            print("The end is ignored", flush=True)
            _wait_at_gate(label)
    return label


@by_label(name="scope_tasks.return_at_once", **once)
def return_at_once(self, label):
    """Returns its own task id."""
    with _recorded(self, label):
        return self.request.id


@by_label(name="scope_tasks.retry_after_gate", **once)
def retry_after_gate(self, label):
    """Its first attempt ends in a retry, which is held until the test passes it on."""
    with _recorded(self, label):
        if not self.request.retries:
            raise self.retry(countdown=0.1, queue=held_queue(label))
    return label


@by_label(name="scope_tasks.retry_once_much_later", **once)
def retry_once_much_later(self, label):
    """Its retry is not due before the test is over."""
    raise self.retry(countdown=600)


@by_label(name="scope_tasks.retry_and_go_on", **once)
def retry_and_go_on(self, label):
    """Its first attempt publishes its held retry, and ends when its gate is open."""
    with _recorded(self, label):
        if not self.request.retries:
            self.retry(countdown=0.1, queue=held_queue(label), throw=False)
            _wait_at_gate(label)
    return label


@by_label(name="scope_tasks.retry_one_ahead", **one_ahead)
def retry_one_ahead(self, label):
    """As retry_after_gate, where one more may wait."""
    with _recorded(self, label):
        if not self.request.retries:
            raise self.retry(countdown=0.1, queue=held_queue(label), headers={"mine": 1})
    return label


@by_label(name="scope_tasks.retry_elsewhere", **once)
def retry_elsewhere(self, label, other=None):
    """Its first attempt publishes a held retry with another lock, and waits at its gate."""
    with _recorded(self, label):
        if other is not None and not self.request.retries:
            self.retry((other,), countdown=0.1, queue=held_queue(label), throw=False)
            _wait_at_gate(label)
    return label


def never_run(label):
    """Workers run the other one."""


def bound_to(app, task, body=never_run, **options):
    """The same task, as another app publishes it."""
    same = ("name", "lock_name", "lock_args", "lock_scope", "lock_reservation_ttl", "on_conflict")
    given = {name: getattr(task, name) for name in same}
    return app.task(base=SingletonTask, shared=False, **given, **options)(body)


class Refusing(Task):
    """A base class whose hook refuses a run before its lock is asked for."""

    def before_start(self, task_id, args, kwargs):
        """Refuse, as the task says."""
        raise self.refusal


class RefusingSingletonTask(SingletonTask, Refusing):
    """Asks its other base first, as hooks do that call the next one."""


#: What such a hook raises → a task that never runs.
REFUSE_ONCE = {
    type(refusal).__name__: by_label(
        name=f"scope_tasks.refuse_once_with_{type(refusal).__name__}",
        base=RefusingSingletonTask,
        refusal=refusal,
        **once,
    )(_hold)
    for refusal in (PermissionError("not today"), Ignore(), Reject("not today"))
}


def _order(self, label, number):
    _hold(self, label)
    return number


#: Scope → a task whose calls share the lock of their label, and wait in its line.
ORDERS = {
    scope: by_label(name=f"scope_tasks.{scope}", lock_scope=scope, on_conflict="wait", **late)(
        _order
    )
    for scope in ("one_in_total", "one_queued_one_running")
}
