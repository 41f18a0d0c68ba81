"""What is a step of a workflow, what it costs, and the faults that others had with steps."""

from __future__ import annotations

import os
import signal
from uuid import uuid4

import pytest
from celery import chain, chord, group, signature

from celery_singleton_lock.features.workflow.header import MOST_NESTED
from support.apps.worker_app import open_gate
from support.asking import command
from support.started.wiretap import wiretap
from support.tasks import shape_tasks as tasks
from support.tasks.shape_tasks import GATED, first, publish, step
from support.tasks.shape_tasks import notes as notes_of
from support.waiting import SHORT_TTL, wait_until
from support.worker.flows import outcome
from support.worker.shaped_workflows import SHAPED, holders, send, wait_for_note, wait_until_free

pytestmark = pytest.mark.by_version

A_WEEK = 7 * 86_400
SLOW = pytest.mark.nightly(part="slow")


@pytest.fixture(scope="module")
def shared(open_fleet):
    with open_fleet(**SHAPED) as fleet:
        fleet.start(concurrency=6)
        yield fleet


@pytest.fixture
def fleet(shared, new_log):
    """One worker that no test kills."""
    new_log(shared.workers[0])
    return shared


@pytest.fixture
def label():
    return uuid4().hex


def gated(label, name="gated", task=step):
    return task.si(label, name, GATED)


def ends_with(fleet, label, task_id, name="gated"):
    """Check that the workflow has its lock until this gate is opened, and no longer."""
    wait_for_note(label, name)
    send(fleet, first.si(label, "second"), task_id=f"{label}.2")
    fleet.wait_for_log(f"[{label}.2] is waiting in line")
    open_gate(f"{label}:{name}")
    wait_for_note(label, "second", is_start=False)

    *notes, _, last = notes_of(label)
    assert last.name == "second"
    assert [note for note in notes if note.holders != [task_id]] == []
    return [note.name for note in notes if note.is_start]


@pytest.mark.quick
def test_a_workflow_has_its_lock_through_a_chain_and_a_chord(fleet, label):
    parts = [step.si(label, "part") for _ in range(2)]

    task_id = send(fleet, first.si(label, "first", step.si(label) | chord(parts, gated(label))))

    assert ends_with(fleet, label, task_id) == ["first", "step", "part", "part", "gated"]
    assert fleet.final_state(task_id) == "SUCCESS"


# --- faults of others ---


def test_a_step_that_ends_twice_does_not_count_for_its_sibling(fleet, label):
    """A counter of open steps would reach zero here.

    https://github.com/sidekiq/sidekiq/issues/5524
    https://github.com/sidekiq/sidekiq/issues/6852
    """
    twice = step.si(label, "twice").set(queue=label, task_id=label)
    task_id = send(fleet, first.si(label, "first", group(twice, gated(label)), "delay"))

    with fleet.broker_server.client() as broker:
        message = wait_until(lambda: broker.lpop(label), "the step is published")
        for count in (1, 2):
            broker.lpush(fleet.queue, message)
            fleet.wait_for_log(f"[{label}] succeeded", count)

    assert ends_with(fleet, label, task_id).count("twice") == 2


@pytest.mark.parametrize("publisher", ["first run", "step"])
def test_the_lock_stays_if_all_steps_end_while_their_publisher_adds_more(fleet, label, publisher):
    """For a moment, no step is queued or running.

    https://github.com/sidekiq/sidekiq/issues/1085
    """
    steps = step.si(label).set(task_id=label), gated(label)
    call = tasks.first_with_pause.si(label, *steps)
    if publisher == "step":
        call = first.si(label, "first", tasks.step_with_pause.si(label, *steps))

    task_id = send(fleet, call)
    fleet.wait_for_log(f"[{label}] succeeded")
    open_gate(f"{label}:pause")

    ends_with(fleet, label, task_id)


@SLOW
@pytest.mark.parametrize("how", ["SIGKILL", "SIGQUIT"])
def test_the_lock_expires_if_the_worker_of_a_step_is_killed(new_fleet, label, how):
    """It does not wait for the rest of the chain, which was lost with the step.

    https://github.com/sidekiq/sidekiq/issues/4607
    """
    fleet = new_fleet(**SHAPED, singleton_lock_ttl=SHORT_TTL)
    (doomed,), _ = fleet.start(task_default_queue=label), fleet.start()
    steps = gated(label).set(queue=label) | step.si(label, "never")
    task_id = send(fleet, first.si(label, "first", steps))
    wait_for_note(label, "gated")
    assert holders(fleet, label) == [task_id]

    doomed.kill(how)
    send(fleet, first.si(label, "second"))

    wait_for_note(label, "second")
    assert "never" not in [note.name for note in notes_of(label)]


@pytest.mark.parametrize("how", ["published", "eagerly", "with lock()"])
@pytest.mark.parametrize("limit", [1, 2])
def test_steps_that_need_the_lock_of_their_workflow_get_it_one_at_a_time(fleet, label, how, limit):
    """They would wait for ever for the lock itself, so they take an inner one.

    https://github.com/triggerdotdev/trigger.dev/pull/1272
    """
    its_first, same = (first, tasks.same) if limit == 1 else (tasks.first_of_two, tasks.same_of_two)
    call = (tasks.manual if how == "with lock()" else same).si(label, "same", 0.1)
    if how == "eagerly":
        call = publish.si(label, "step", call, "eagerly")
    if limit == 2:  # so that the lock is full
        send(fleet, gated(label, task=same))
        wait_for_note(label, "gated")

    task_id = send(fleet, its_first.si(label, "first", group(call.clone() for _ in range(3))))

    assert fleet.final_state(task_id) == "SUCCESS"
    notes = [note for note in notes_of(label) if note.name == "same"]
    assert [note.is_start for note in notes] == [True, False] * 3
    assert all(task_id in note.holders for note in notes)
    open_gate(f"{label}:gated")
    wait_until_free(fleet, label)


@pytest.mark.parametrize("name", ["same", "same_by_callable"])
def test_steps_get_their_workflows_lock_even_if_the_publisher_does_not_know_their_task(
    fleet, label, name
):
    calls = (tasks.by_name.si(name, label, "same", 0.1) for _ in range(3))

    task_id = send(fleet, first.si(label, "first", group(calls)))

    wait_for_note(label, "same", is_start=False, count=3)
    notes = [note for note in notes_of(label) if note.name == "same"]
    assert [(note.is_start, note.holders) for note in notes] == [
        (is_start, [task_id]) for is_start in [True, False] * 3
    ]
    wait_until_free(fleet, label)


def test_a_step_that_has_started_keeps_the_lock_of_a_first_run_that_is_killed(fleet, label):
    task_id = send(fleet, tasks.first_with_pause.si(label, gated(label)))
    wait_for_note(label, "gated")

    os.kill(wait_for_note(label, "pause").pid, signal.SIGKILL)

    assert fleet.final_state(task_id) == "FAILURE"
    ends_with(fleet, label, task_id)


# --- what is a step ---


@pytest.mark.parametrize("how", ["outside_workflow", "header"])
@pytest.mark.parametrize("publisher", ["first run", "step"])
def test_a_call_published_outside_the_workflow_does_not_keep_the_lock(fleet, label, how, publisher):
    call = first.si(label, "first", gated(label), how)
    if publisher == "step":
        call = first.si(label, "first", publish.si(label, "step", gated(label), how))

    send(fleet, call)

    assert wait_for_note(label, "gated").workflow is None
    wait_until_free(fleet, label)
    open_gate(f"{label}:gated")


def test_a_long_countdown_gets_one_warning_and_keeps_the_lock_until_it_is_revoked(fleet, label):
    ids = [f"{label}.{number}" for number in range(2)]
    steps = group(step.si(label).set(countdown=A_WEEK, task_id=step_id) for step_id in ids)
    host = fleet.workers[0].hostname()

    task_id = send(fleet, first.si(label, "first", steps, "delay"))
    for text in (f"[{task_id}] succeeded", *(f"[{step_id}] received" for step_id in ids)):
        fleet.wait_for_log(text)

    assert fleet.logs().count(f"[{task_id}] will hold its lock for another 60") == 1
    for step_id in ids:
        assert holders(fleet, label) == [task_id]
        command(fleet.app, host, "revoke", task_id=step_id)
        assert fleet.final_state(step_id) == "REVOKED"
    wait_until_free(fleet, label)


def test_a_step_with_a_long_countdown_that_was_revoked_in_advance_keeps_no_lock(fleet, label):
    command(fleet.app, fleet.workers[0].hostname(), "revoke", task_id=label)

    send(
        fleet,
        first.si(label, "first", step.si(label).set(countdown=A_WEEK, task_id=label), "delay"),
    )

    assert fleet.final_state(label) == "REVOKED"
    wait_until_free(fleet, label)


def test_a_workflow_that_schedules_itself_is_no_duplicate_of_itself(fleet, label):
    successor = tasks.first_or_skip.si(label, "successor").set(task_id=label)
    steps = group(successor, gated(label))

    task_id = send(fleet, tasks.first_or_skip.si(label, "first", steps, "delay"))
    fleet.wait_for_log(f"[{label}] is waiting in line")
    duplicate = send(fleet, tasks.first_or_skip.si(label, "duplicate"))

    assert fleet.final_state(duplicate) == "REVOKED"
    assert holders(fleet, label) == [task_id]
    open_gate(f"{label}:gated")
    assert wait_for_note(label, "successor").holders == [label]


def test_a_step_whose_task_the_worker_does_not_know_keeps_no_lock(fleet, label):
    steps = chain(step.si(label), signature("unknown", immutable=True))

    task_id = send(fleet, first.si(label, "first", steps))

    assert fleet.final_state(task_id) == "FAILURE"
    wait_until_free(fleet, label)


def test_a_step_in_too_many_workflows_leaves_the_outermost_with_a_warning(fleet, label):
    task_id = send(fleet, first.si(label, "first", tasks.nest.si(label, MOST_NESTED), "delay"))

    wait_for_note(label, "gated")
    fleet.wait_for_log(f"is not counted as a step of workflow first[{task_id}]")
    wait_until_free(fleet, label)
    with fleet.lock_server.client() as client:
        assert len(client.keys(f"{tasks.LOCK_KEYS}.nest:*")) == MOST_NESTED
        open_gate(f"{label}:gated")
        wait_until(lambda: not client.keys(f"{tasks.LOCK_KEYS}.nest:*"), "all have ended")


# --- what it costs ---


@pytest.mark.parametrize("pool", ["prefork", pytest.param("threads", marks=SLOW)])
def test_the_first_run_and_each_step_cost_two_round_trips_and_a_publish_none(new_fleet, pool):
    fleet = new_fleet(**SHAPED)
    fleet.start(pool=pool, concurrency=1)

    def round_trips(steps):
        done = fleet.logs().count("] succeeded")
        with wiretap(fleet.lock_server) as tap:
            # A new lock each time: the main process may not have heard of the last end yet.
            send(fleet, tasks.quiet_first.si(f"with {steps} steps", steps))
            fleet.wait_for_log("] succeeded", done + 1 + steps)
            wait_until(lambda: not tap.client.keys(tasks.LOCK_KEYS), "it is released")
        return [command.words[0] for command in tap.commands]

    round_trips(1)  # it connects, and loads its scripts

    assert round_trips(0) == ["EVALSHA"] * 2
    assert round_trips(50) == ["EVALSHA"] * (2 + 2 * 50)


# --- tasks that are no steps ---


@pytest.mark.parametrize("is_step", [False, True])
@pytest.mark.parametrize("name", tasks.CUSTOMIZED)
def test_a_plain_task_keeps_its_own_hooks(fleet, label, name, is_step):
    call = signature(name, (label,)).set(task_id=label)

    task_id = send(fleet, first.si(label, "first", call, "delay") if is_step else call)

    assert fleet.final_state(label) == "SUCCESS"
    fleet.wait_for_log(f"{name} has seen {label}")
    assert fleet.logs().count(f"{name} has seen {label}") == 1
    assert wait_for_note(label, "customized").holders == [task_id] * is_step
    assert ("StepRequest" in fleet.logs().partition(f"{name} has seen {label}")[2][:200]) == (
        is_step and name == "own_request"
    )
    assert f"Task {name} cannot be a step" not in fleet.logs()
    wait_until_free(fleet, label)


@pytest.mark.parametrize("is_used", [False, pytest.param(True, marks=SLOW)])
def test_only_an_app_with_a_workflow_task_has_wrapped_tasks_and_receivers(new_fleet, is_used):
    fleet = new_fleet(app_module="support.apps.workflow_app", has_no_workflows=not is_used)
    fleet.start(concurrency=1)

    (report,) = fleet.send("report_wrapping")

    assert outcome(report) == {"is_wrapped": is_used, "has_receivers": is_used}


@pytest.mark.parametrize("name", ["batched", "batched_by_method", "batched_and_locked"])
def test_a_call_that_a_tasks_own_strategy_runs_does_not_keep_the_workflow_locked(
    fleet, label, name
):
    call = signature(name, (label,), task_id=label)

    send(fleet, first.si(label, "first", call, "delay"))

    fleet.wait_for_log(f"{name} has seen {label}")
    wait_until_free(fleet, label)
    fleet.wait_for_log(f"Task {name} cannot be a step")
