"""A run that hangs is reported, and can be stopped, also after its worker has reconnected."""

from __future__ import annotations

import re
import shlex

import pytest

from support.apps.worker_app import add, hold, open_gate
from support.waiting import DEADLINE, wait_until
from support.worker.operator_commands import run_command
from support.worker.tiers import IN_CI, SLOW, for_each

pytestmark = pytest.mark.by_version


def wait_until_free(label):
    wait_until(lambda: hold.holder(label) is None, "the lock is free", DEADLINE / 2)


@for_each("task", skipping=IN_CI, waiting=IN_CI)
def test_the_command_in_the_warning_lets_calls_run_again(new_fleet, history, label, task):
    fleet = new_fleet(
        include=["support.tasks.hanging_tasks"], task_time_limit=None, task_soft_time_limit=2
    )
    fleet.start(concurrency=3)
    name = f"hanging_tasks.{task}"
    (hung,) = fleet.publish(name, label)
    history.wait_for_starts(label)

    def is_reported():
        fleet.final_state(*fleet.publish(name, label))
        return "may be hanging" in fleet.logs()

    if task == "waiting":
        fleet.publish(name, label, count=10)
        fleet.wait_for_log("may be hanging")
    else:
        wait_until(is_reported, "the holder is reported")
        assert set(map(fleet.final_state, fleet.publish(name, label, count=10))) == {"REVOKED"}
    wait_until(
        lambda: f"may be hanging: task {hung}" in run_command(fleet.app, "doctor")[1], "seen"
    )
    (command,) = re.findall("WARNING/.* stop it with: (.*)", fleet.logs())
    *start, signal, task_id = shlex.split(command)
    assert start == ["celery", "-A", "support.apps.worker_app", "control", "terminate"]

    fleet.app.control.terminate(task_id, signal=signal)
    fleet.wait_for_log("exited unexpectedly")
    open_gate(label)

    assert fleet.final_state(*fleet.publish(name, label)) == "SUCCESS"


@pytest.mark.parametrize("acks_late", [False, True])
@for_each("means", time_limit=IN_CI, terminate=SLOW)
def test_a_run_can_be_stopped_after_a_reconnect(new_fleet, history, new_label, means, acks_late):
    fleet = new_fleet(task_acks_late=acks_late)
    fleet.start(concurrency=3)
    hung, healthy = new_label(), new_label()
    (healthy_id,) = fleet.publish(hold, healthy, time_limit=700)
    (hung_id,) = fleet.publish(hold, hung, time_limit=8 if means == "time_limit" else 700)
    history.wait_for_starts(hung)
    holder = hold.holder(hung) or "stopped already"  # on a very busy machine
    history.wait_for_starts(healthy)
    fleet.publish(add, 1, 2)
    fleet.wait_for_log("] received", 3)  # so the main process has heard of both starts

    with fleet.broker_server.client() as client:
        client.client_kill_filter(_type="normal")
    fleet.wait_for_log("Connected to", 2)
    if means == "terminate":
        wait_until(lambda: fleet.app.control.ping(limit=1), "the worker responds")
        fleet.app.control.terminate(hung_id, signal="SIGKILL")
    wait_until(lambda: hold.holder(hung) != holder, "its lock is released", DEADLINE / 2)
    open_gate(hung)  # for a copy of its message
    open_gate(healthy)

    assert fleet.final_state(healthy_id) == "SUCCESS"
    assert fleet.final_state(*fleet.publish(add, 1, 2)) == "SUCCESS"
    assert len(history.runs(healthy)) == 1


@for_each("pool", prefork=IN_CI, eventlet=SLOW)
def test_commands_find_the_body_although_its_message_came_again(new_fleet, history, label, pool):
    fleet = new_fleet(task_acks_late=True)
    fleet.start(pool=pool)
    (task_id,) = fleet.publish(hold, label)
    history.wait_for_starts(label)
    fleet.publish(hold, label, task_id=task_id)
    fleet.wait_for_log(f"[{task_id}] ignored", 3)

    _, listed = run_command(fleet.app, "list", "--json", "--timeout", str(DEADLINE))
    assert '"is_alive": true' in listed
    fleet.wait_for_log("] ignored", fleet.logs().count("] ignored") + 1)
    fleet.app.control.terminate(task_id)

    wait_until_free(label)
    assert len(history.runs(label)) == 1
