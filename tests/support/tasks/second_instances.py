"""A task with the default options, and the tasks that start a second instance of it."""

from __future__ import annotations

from support.apps.worker_app import _recorded, _wait_at_gate, locked_task, task


@locked_task(name="worker_app.sync", lock_wait_timeout=600)
def sync(self, label):
    with _recorded(self, label):
        _wait_at_gate(label)
    return label


def _replace(caller, label):
    queue = caller.request.delivery_info["routing_key"]
    return caller.replace(sync.si(label).set(queue=queue))


#: How the code of a task can start ``sync``.
FROM_A_TASK = {
    "a direct call": lambda caller, label: sync(label),
    "a signature that is called": lambda caller, label: sync.s(label)(),
    "apply": lambda caller, label: sync.apply((label,)).state,
    "replace": _replace,
    "run": lambda caller, label: sync.run(label),
}


@task(bind=True)
def start_sync(self, how, label):
    return FROM_A_TASK[how](self, label)


@task
def fail():
    raise ZeroDivisionError
