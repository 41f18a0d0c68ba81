"""Calls that are sent twice, on real workers, and in a deploy beside the last release."""

from __future__ import annotations

from itertools import product

import pytest
from celery import states

from support.apps.worker_app import add, open_gate
from support.asking import command
from support.tasks.resent_tasks import TASKS, define, send_again
from support.waiting import DEADLINE, wait_until
from support.worker.tiers import IN_CI, SLOW, row

INCLUDE = ["support.tasks.resent_tasks"]
AT_NIGHT = pytest.mark.nightly(part="releases")


#: Workers look for copies early only if a call is old enough to have any, and these calls are new.
AS_IF_OLD = {"patched": {"body.spare.MAY_BE_OVERDUE": -1}}
IS_SPARE = "another of its messages has come first"


@pytest.mark.parametrize("kind", ["redis", "quorum"])
def test_of_ten_messages_on_two_workers_one_runs_and_its_failure_stays(
    new_fleet, history, new_label, kind
):
    fleet = new_fleet(kind, include=INCLUDE, concurrency=4)
    define(fleet.app)
    calls = {name: new_label() for name in TASKS}
    route = {"queue": fleet.app.amqp.queues[fleet.queue]}
    ids = [fleet.publish(fleet.app.tasks[name], label, True)[0] for name, label in calls.items()]
    for (name, label), task_id in list(zip(calls.items(), ids, strict=True)) * 9:
        send_again(fleet.app.tasks[name], task_id, label, True, **route)
    assert fleet.queued() == 30

    fleet.start(2, **AS_IF_OLD)
    for label in calls.values():
        history.wait_for_starts(label)
    open_gate(*calls.values())

    fleet.wait_for_log(IS_SPARE, count=27)
    assert [fleet.final_state(task_id) for task_id in ids] == [states.FAILURE] * 3
    assert sorted(run.task_id for run in history.runs(*calls.values())) == sorted(ids)
    for signal, task_id in product(["task_prerun", "task_postrun"], ids):
        fleet.wait_for_log(f"{signal} of {task_id}")
        assert fleet.logs().count(f"{signal} of {task_id}") == 1


@pytest.mark.by_version
@pytest.mark.parametrize(
    ("pool", "age"),
    [
        row(IN_CI, "prefork", AS_IF_OLD),
        row(SLOW, "prefork", {}),
        *(row(SLOW, pool, AS_IF_OLD) for pool in ("threads", "solo", "gevent", "eventlet")),
    ],
    ids=lambda value: value if isinstance(value, str) else "old" if value else "new",
)
def test_spare_messages_use_up_no_start_of_a_rate_limit(new_fleet, history, new_label, pool, age):
    # Given a call that one worker has run with its only start of this hour
    fleet = new_fleet(include=INCLUDE)
    task = define(fleet.app).hourly
    done, due, too_soon = new_label(), new_label(), new_label()
    open_gate(done, due, too_soon)
    other = f"{fleet.queue}-other"
    (task_id,) = fleet.publish(task, done)
    for _ in range(20):
        send_again(task, task_id, done, queue=other)
    fleet.start()
    assert fleet.final_state(task_id) == states.SUCCESS

    # When another worker finds its copies ahead of two new calls
    (due_id,) = fleet.publish(task, due, queue=other)
    fleet.publish(task, too_soon, queue=other)
    plain_id = fleet.app.send_task(add.name, (1, 2), queue=other).id
    fleet.start(pool=pool, concurrency=1, task_default_queue=other, **age)

    # Then exactly one of those gets its start
    assert fleet.final_state(due_id) == fleet.final_state(plain_id) == states.SUCCESS
    assert fleet.logs().count(IS_SPARE) == 20
    assert not history.runs(too_soon)


def test_a_spare_message_that_is_a_step_does_not_hold_up_its_workflow(new_fleet, history, label):
    fleet = new_fleet(include=INCLUDE, concurrency=1, has_workflow=True)
    flow = define(fleet.app).flow
    fleet.start(**AS_IF_OLD)
    open_gate(label)

    fleet.publish(flow, label)

    fleet.wait_for_log(IS_SPARE)
    wait_until(lambda: flow.holder(label) is None, "the workflow has ended")
    assert len(history.runs(label)) == 1


def test_the_message_that_runs_can_be_terminated_after_its_spare_has_ended(
    new_fleet, history, label
):
    fleet = new_fleet(include=INCLUDE)
    task = define(fleet.app).unique
    (task_id,) = fleet.publish(task, label)
    send_again(task, task_id, label, queue=fleet.queue)
    fleet.start()
    history.wait_for_starts(label)
    fleet.wait_for_log(IS_SPARE)

    fleet.app.control.terminate(task_id)

    wait_until(lambda: task.holder(label) is None, "its lock is free")
    assert fleet.final_state(task_id) == states.REVOKED


@pytest.mark.parametrize(
    "readers", [row(IN_CI, "both"), row(AT_NIGHT, "new"), row(AT_NIGHT, "old")]
)
def test_a_deploy_with_queued_calls_of_both_releases(
    new_fleet, release, history, new_label, readers
):
    # Given calls that each release has queued, and that the callers of both have repeated
    fleet = new_fleet(include=INCLUDE, concurrency=3)
    view = define(fleet.app).view
    held = f"{fleet.queue}-held"
    (old,) = fleet.start(release=release)
    (new,) = fleet.start(task_default_queue=f"{fleet.queue}-new")
    callers = {
        "old": lambda name, label: view.delay(name, label, held).get(timeout=DEADLINE),
        "new": lambda name, label: fleet.publish(fleet.app.tasks[name], label, queue=held)[0],
    }
    calls = {}
    for name, first in product(TASKS, callers):
        label = new_label()
        task_id = callers[first](name, label)
        assert [call(name, label) for call in callers.values()] == [task_id] * 2
        send_again(fleet.app.tasks[name], task_id, label, queue=held)
        calls[label] = name, task_id

    # When workers of one release or of both read them
    open_gate(*calls)
    for worker in {"both": [old, new], "new": [new], "old": [old]}[readers]:
        command(fleet.app, worker.hostname(), "add_consumer", queue=held)

    def count_endings():
        endings = "succeeded in", "has come first", "has already succeeded"
        lines = fleet.logs().splitlines()
        return sum(any(map(line.__contains__, endings)) and "view[" not in line for line in lines)

    # Then each call runs once, and succeeds
    wait_until(lambda: count_endings() >= 2 * len(calls), "all messages have ended")
    for label, (name, task_id) in calls.items():
        assert fleet.final_state(task_id) == states.SUCCESS
        assert len(history.runs(label)) == 1
        wait_until(lambda n=name, its=label: not fleet.app.tasks[n].holder(its), "it is free")
