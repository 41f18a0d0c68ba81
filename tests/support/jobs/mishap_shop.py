"""The ``shop.py`` of the table of mishaps. Its gates and notes are files, to outlast any Redis.

A header says where a call has to stop, because an argument would make it differ from its repeats.
"""

import fcntl
import os
import time
from pathlib import Path

from celery import Celery, Task, bootsteps
from celery.signals import before_task_publish, task_success, worker_process_init

from celery_singleton_lock import SingletonTask

app = Celery("shop")


def note(name, text=""):
    with Path(app.conf.folder, name).open("a") as file:
        file.write(f"{text}\n")


def notes(name):
    path = Path(app.conf.folder, name)
    return path.read_text().splitlines() if path.exists() else []


def wait_at_gate(name, task_id):
    note(f"{name} at the gate", task_id)
    while not notes("open"):
        time.sleep(0.02)


def work(self, event, who):
    stop = self.request.get("stop")
    note(f"{self.name} starts", self.request.id)
    with Path(app.conf.folder, f"{self.lease.key[-40:]} runs").open("a") as running:
        try:
            fcntl.flock(running, fcntl.LOCK_EX | fcntl.LOCK_NB)  # a kill frees it too
        except BlockingIOError:
            note("overlaps", self.name)
        if stop == "running":
            wait_at_gate(self.name, self.request.id)
        if stop == "retry" and not self.request.retries:
            raise self.retry(countdown=app.conf.retry_delay)
        if stop == "failure":
            raise ValueError("declined")
        # These calls are different work once they are a second apart, so each one counts.
        work = self.request.id if self.name == "window" else who
        note(f"{self.name} has served", work)
    if self.name == "replaced_order":
        raise self.replace(ship.si(self.name))


def commit(self, *_):
    note("committed", self.name)


@app.task
def ship(name):
    note("shipped", name)


def end_as_told(self, ending):
    """The body of the twins: a plain task and a singleton, for each way to acknowledge them."""
    note(f"{self.name} starts", f"{ending}, again" if self.request.retries else ending)
    wait_at_gate("twin", os.getpid())
    note("twin has passed the gate")
    if ending == "failure":
        raise ValueError("declined")
    if ending == "retry" and not self.request.retries:
        raise self.retry(countdown=0)


ACKS = {
    "early": {},
    "late": {"acks_late": True},
    "restarting": {"acks_late": True, "reject_on_worker_lost": True},
}
for acks, options in ACKS.items():
    for kind, base in ("plain", Task), ("singleton", SingletonTask):
        app.task(end_as_told, name=f"{kind} {acks}", base=base, bind=True, **options)


def stop_before_release(sender, **_):
    if sender.request.get("stop") == "finished":
        wait_at_gate(sender.name, sender.request.id)


def stop_before_publish(sender, headers, **_):
    if headers.get("stop") == "inside delay()" and not notes("open"):
        wait_at_gate(sender, headers["id"])


@worker_process_init.connect
def connect_gates(**_):
    task_success.connect(stop_before_release)
    before_task_publish.connect(stop_before_publish)


@app.task(ignore_result=True)
def export():
    """Keeps a pool process busy."""
    wait_at_gate("export", "")


@app.task(ignore_result=True)
def view(name):
    """Stands for a web process."""
    try:
        app.tasks[name].apply_async(("concert", "this"), headers={"stop": "inside delay()"})
    except Exception:
        note(f"{name} has raised")
        raise


class ExitWithoutBroker(bootsteps.Step):
    """Ends the worker just after it has closed a lost connection, as a bug in Celery could."""

    def __init__(self, consumer, **_):
        consumer.on_close = self.fail

    def fail(self):
        raise RuntimeError("the test ends this worker")


def set_up(settings, recipes):
    app.conf.update(settings)
    if settings.get("exits_without_broker"):
        app.steps["consumer"].add(ExitWithoutBroker)
    for name, options in recipes.items():
        if "lock_idempotency_key" in options:
            options = {**options, "lock_idempotency_key": "who"}
        app.task(work, name=name, base=SingletonTask, bind=True, on_success=commit, **options)
