"""After a revoke, the next call runs: on real workers, and with real signals."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from functools import partial
from uuid import uuid4

import pytest

from celery_singleton_lock.publishing import revoked
from support.apps.worker_app import open_gate
from support.asking import ask, command
from support.started.fault_proxy import FaultProxy
from support.tasks.held_messages import held_queue, pass_on
from support.tasks.idiom_tasks import TASKS, define
from support.waiting import DEADLINE, wait_until
from support.worker.tiers import IN_CI, SLOW, row
from support.worker_environment import ENVIRONMENT_VARIABLE

pytestmark = pytest.mark.by_version

FILE = "the file"


@pytest.fixture(scope="module")
def own_worker(launch):
    """Not the shared one, as its pool remembers which processes have survived a ``terminate``."""
    return launch(concurrency=3)


@pytest.fixture
def worker(own_worker, new_log):
    new_log(own_worker)
    return own_worker


@pytest.fixture
def revoke(app, worker, monkeypatch, lock_server):
    """Revokes a call as this process does, or as another one."""
    ask(app, worker.hostname(), "ping")
    monkeypatch.setattr(revoked, "READ_AGAIN_AFTER", 0.0)

    def revoke(result, who, **how):
        if who == "this process":
            result.revoke(**how)
            return
        command(app, worker.hostname(), "revoke", task_id=result.id, **how)
        monkeypatch.setattr(revoked, "_sent", revoked._Sent())
        entry = revoked.terminated_entry(result.id) if how else result.id
        with lock_server.client() as client:
            wait_until(lambda: client.zscore("singleton:{0}:revoked", entry), "it is recorded")

    return revoke


def has_waited(worker, result):
    return re.search(rf"\[{result.id}\] (was requeued|is waiting in line)", worker.logs())


@pytest.mark.parametrize("who", ["this process", "another process"])
@pytest.mark.parametrize("name", ["unique", "strict", "in line", "one ahead", "order"])
def test_a_call_that_is_sent_again_overtakes_the_revoked_one(
    worker, revoke, history, label, name, who
):
    open_gate(label)
    first = TASKS[name].apply_async((label,), queue=held_queue(label))

    revoke(first, who)
    second = TASKS[name].apply_async((label,), queue=worker.worker_queue)

    assert second.get(timeout=DEADLINE) == FILE
    ask(first.app, worker.hostname(), "ping")
    pass_on(label, worker)
    wait_until(lambda: f"revoked task: {TASKS[name].name}[{first.id}]" in worker.logs(), "it ends")
    assert [run.task_id for run in history.runs(label)] == [second.id]


@pytest.mark.parametrize("name", ["in line", "one ahead", "order"])
def test_a_call_that_is_revoked_in_line_covers_no_duplicate(worker, revoke, history, label, name):
    task = TASKS[name]
    open_gate(label)
    with task.lock(label):
        first = task.apply_async((label,), queue=worker.worker_queue)
        wait_until(partial(has_waited, worker, first), "it waits")

        revoke(first, "this process")
        second = task.apply_async((label,), queue=worker.worker_queue)
        ask(first.app, worker.hostname(), "ping")

    assert second.get(timeout=DEADLINE) == FILE
    assert [run.task_id for run in history.runs(label)] == [second.id]


@pytest.mark.parametrize("who", ["this process", "another process"])
@pytest.mark.parametrize(
    ("name", "has_own_id"),
    [("unique", False), ("unique", True), ("strict", False), ("unstored", False), ("order", False)],
)
def test_a_call_waits_for_a_terminated_one_that_takes_long_to_end(
    worker, revoke, history, label, name, has_own_id, who
):
    options = {"queue": worker.worker_queue}
    first = TASKS[name].apply_async((label, True), **options)
    wait_until(lambda: history.effects(label), "it runs")

    revoke(first, who, terminate=True)
    if has_own_id:
        options["task_id"] = str(uuid4())
    second = TASKS[name].apply_async((label, True), **options)
    wait_until(partial(has_waited, worker, second), "it waits")
    wait_until(lambda: f"Terminating {first.id}" in worker.logs(), "it is terminated")
    open_gate(label)

    if name == "order":  # the first has succeeded after all
        assert second.get(timeout=DEADLINE) == FILE
        assert len(history.runs(label)) == 1
    else:
        earlier, later = history.wait_for_ends(label, count=2)
        assert (later.task_id, earlier.end < later.start) == (second.id, True)


@pytest.mark.parametrize("who", ["this process", "another process"])
@pytest.mark.parametrize("name", ["unique", "in line", "order"])
def test_a_running_call_still_covers_its_duplicates_without_terminate(
    worker, revoke, history, label, name, who
):
    first = TASKS[name].apply_async((label,), queue=worker.worker_queue)
    history.wait_for_starts(label)

    revoke(first, who)
    ask(first.app, worker.hostname(), "ping")

    assert TASKS[name].delay(label).id == first.id


REVOKE_FIRST = """
import sys
from support.tasks.idiom_tasks import TASKS, worker_app
assert not worker_app.app.finalized
worker_app.app.control.revoke(sys.argv[1])
print(TASKS["unique"].apply_async((sys.argv[2],), queue=sys.argv[3]).id)
"""


def test_a_process_can_revoke_before_it_has_used_a_task(app, settings, worker, label):
    """Its revoke goes to a channel on which no worker listens, so only its own note can work."""
    open_gate(label)
    first = TASKS["unique"].apply_async((label,), queue=held_queue(label))
    unheard = {**settings, "control_exchange": "nobody"}
    environment = {
        **os.environ,
        ENVIRONMENT_VARIABLE: json.dumps(unheard),
        "PYTHONPATH": os.pathsep.join(sys.path),
    }

    printed = subprocess.check_output(
        [sys.executable, "-c", REVOKE_FIRST, first.id, label, worker.worker_queue],
        env=environment,
        text=True,
    )

    assert printed.strip() != first.id
    assert app.AsyncResult(printed.strip()).get(timeout=DEADLINE) == FILE


@pytest.mark.parametrize("name", [row(IN_CI, "unique"), row(SLOW, "order")])
def test_a_call_can_be_revoked_and_sent_again_while_the_store_is_down(
    new_fleet, lock_server, history, label, name
):
    proxy = FaultProxy(lock_server.port)
    try:
        fleet = new_fleet(singleton_store_url=proxy.url(), include=["support.tasks.idiom_tasks"])
        task = define(fleet.app)[name]
        (worker,) = fleet.start()
        ask(fleet.app, worker.hostname(), "ping")
        open_gate(label)
        first = task.apply_async((label,), queue=held_queue(label))
        proxy.refuse()

        first.revoke()
        second = task.delay(label)
        fleet.wait_for_log(f"[{second.id}] ignored")
        proxy.heal()

        assert second.get(timeout=DEADLINE) == FILE
        assert [run.task_id for run in history.runs(label)] == [second.id]
        key = task.lock(label).key
        wait_until(lambda: not fleet.locks.holders(key), "it has released its lock")
    finally:
        proxy.stop()
