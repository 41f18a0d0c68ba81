"""``celery singleton …`` beside live workers: what it tells is so, and what it does happens."""

from __future__ import annotations

import json
import re
import time

import pytest
from celery.bin.base import CLIContext
from click.testing import CliRunner

from celery_singleton_lock.cli import singleton
from celery_singleton_lock.worker.waiting.reporter import HEARTBEAT_INTERVAL
from support.apps.worker_app import (
    hold,
    hold_in_line,
    hold_under_own_name,
    open_gate,
    run_in_line,
    run_soon,
    share,
    wait_for_itself,
)
from support.tasks.paused_tasks import BY_POLICY, one_of_three
from support.waiting import DEADLINE, wait_until
from support.worker.lock_watch import not_expiring

#: More than the store is told of: of the last ones, only their worker can tell.
MANY = 14


@pytest.fixture
def operator(app):
    """Runs a command in this process, and gives its exit code and what it says."""

    def operator(*words):
        context = CLIContext(app, no_color=True, workdir=None, quiet=False)
        result = CliRunner().invoke(singleton, words, obj=context)
        assert result.exception is None or isinstance(result.exception, SystemExit)
        return result.exit_code, result.output

    return operator


@pytest.mark.quick
def test_an_operator_sees_who_waits_and_lets_the_next_one_in(operator, worker, history, label):
    # Given a run that goes on, and many that wait for it
    key = hold_in_line.lock(label).key
    holder = hold_in_line.apply_async((label,), queue=worker.worker_queue)
    history.wait_for_starts(label)
    waiting = [run_in_line.apply_async((label,), queue=worker.worker_queue) for _ in range(MANY)]

    def listed():
        found = json.loads(operator("list", "--json", "--task", "worker_app.label")[1])
        return [(row["holder"]["task_id"], row["waiting"]) for row in found if row["key"] == key]

    # Then each verb tells so
    wait_until(lambda: listed() == [(holder.id, MANY)], "all of them are listed")
    for task_id, said in [
        (holder.id, f"{MANY} tasks are waiting for this lock"),
        (waiting[-1].id, f"Position {MANY} of {MANY} in line"),
    ]:
        # A busy worker may not answer in time: then less is known.
        wait_until(lambda i=task_id, s=said: s in operator("why", i)[1], "why says so")

    # When the lock is released, which takes some force
    code, said = operator("release", key, "-y", "--timeout", "50")
    assert (code, f"terminate SIGTERM {holder.id}" in said) == (1, True)
    assert operator("release", key, "-y", "--force")[0] == 0

    # Then the others run, while the first one still does
    assert [result.get(timeout=DEADLINE) for result in waiting] == [label] * MANY
    assert not holder.ready()


@pytest.mark.parametrize("task", [hold, run_soon, share], ids=["skip", "a short wait", "join"])
def test_paused_runs_wait_without_being_requeued_repeatedly(
    operator, worker, history, new_log, new_label, task
):
    # Given runs whose lock is paused for longer than one of them may wait for it. Under "skip",
    # an equal second call would be a duplicate.
    label = new_label()
    key = task.lock(label).key
    assert operator("pause", key, "--for", "10m", "--reason", "deploy")[0] == 0
    log = new_log(worker)
    count = 1 if task is hold else 2
    results = [task.apply_async((label,), queue=worker.worker_queue) for _ in range(count)]
    for result in results:
        wait_until(
            lambda i=result.id: "not using a worker process" in operator("why", i)[1],
            "it is parked",
        )
    wait_until(lambda: "deploy" in operator("why", results[0].id)[1], "why names the reason")

    # When time passes
    before = log()
    time.sleep(3 * HEARTBEAT_INTERVAL)

    # Then they are not received again and again
    assert [line for line in log()[len(before) :].splitlines() if "received" in line] == []
    open_gate(label)
    assert operator("resume", key)[0] == 0
    for result in results:
        wait_until(result.ready, "it ends")


def test_the_lock_of_a_dead_worker_is_released_without_force(
    operator, lock_server, worker, start_worker, history, label
):
    dead, key = start_worker(concurrency=1), hold_under_own_name.lock(label).key
    run = hold_under_own_name.apply_async((label,), queue=dead.worker_queue)
    history.wait_for_starts(label)

    with not_expiring(lock_server.url(), run.id, hold_under_own_name.lock_ttl):
        dead.kill()
        code, said = operator("release", key, "-y")

    assert (code, "Released" in said) == (0, True), said
    open_gate(label)
    assert hold_under_own_name.apply_async((label,), queue=worker.worker_queue).get(DEADLINE)


def test_the_celery_singleton_command_exits_with_69_if_the_store_is_down(worker, nowhere):
    away = json.dumps({"singleton_store_url": f"redis://{nowhere}/0"})

    code, said = worker.container.exec_run(
        f"env 'WORKER_APP_SETTINGS={away}' celery -A support.apps.worker_app singleton list"
    )

    assert code == 69
    assert said.count(b"\n") == 1


def test_a_run_that_waits_for_its_ancestor_is_reported_in_the_log_and_by_why(
    operator, worker, new_log, history, label
):
    log = new_log(worker)
    first = wait_for_itself.apply_async((label,), queue=worker.worker_queue)
    history.wait_for_starts(label)

    (task_id,) = wait_until(
        lambda: re.findall(r"\[([^]]+)\] is waiting for .* by its ancestor", log()),
        "the log names it",
    )
    said = wait_until(
        lambda: re.search(r"sent by the holder.*\n +(.*)", operator("why", task_id)[1]),
        "why says so",
    )

    assert said[1] == "If the holder is waiting for this task's result, neither will ever finish"
    open_gate(label)
    assert first.get(timeout=DEADLINE) == label
    history.wait_for_ends(label, count=2)


def test_an_operator_sees_several_holders_and_releases_one(operator, start_worker, label):
    def call(task):
        return task.apply_async((label,), queue=queue)

    # Given two of three seats taken, and a run that needs the whole lock
    worker = start_worker(concurrency=3, include=["support.tasks.paused_tasks"])
    queue, lock = worker.worker_queue, one_of_three.lock(label)
    results = [call(one_of_three), call(one_of_three)]
    wait_until(lambda: len(lock.holders()) == 2, "both run")
    alone = call(BY_POLICY["wait"])
    wait_until(
        lambda: "1 task is waiting" in operator("holder", one_of_three.name, label)[1], "it waits"
    )

    # Then why says so, and the younger holder can be released alone
    wait_until(lambda: "This task needs the whole" in operator("why", alone.id)[1], "why says so")
    older, younger = lock.holders()
    assert operator("release", lock.key, "--holder", younger.task_id, "-y", "--force")[0] == 0
    assert lock.holders() == [older]
    open_gate(label)
    assert all(result.get(timeout=DEADLINE) for result in (*results, alone))
