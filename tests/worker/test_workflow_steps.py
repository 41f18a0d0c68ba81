"""What is a step of a workflow, what it costs, and the faults that others had with steps."""

from __future__ import annotations

import os
import signal
from uuid import uuid4

import pytest
from celery import chain, chord, group, signature

import shape_tasks as tasks
from asking import command
from celery_singleton_lock.features.workflow.header import MOST_NESTED
from flows import outcome
from shape_tasks import GATED, first, publish, step, victim
from waiting import SHORT_TTL, wait_until
from wiretap import wiretap
from workflow_stage import staged

pytestmark = pytest.mark.by_version

A_WEEK = 7 * 86_400


@pytest.fixture(scope="module")
def shared_stage(launch):
    with staged(launch) as stage:
        stage.start(concurrency=6)
        yield stage


@pytest.fixture
def stage(shared_stage, new_log):
    """One worker that no test kills."""
    new_log(shared_stage.workers[0])
    return shared_stage


@pytest.fixture
def label():
    return uuid4().hex


def gated(label, name="gated", task=step):
    return task.si(label, name, GATED)


def ends_with(stage, label, task_id, name="gated"):
    """Check that the workflow has its lock until this gate is opened, and no longer."""
    stage.wait_for(label, name)
    stage.send(first.si(label, "second"), task_id=f"{label}.2")
    stage.wait_for_log(f"[{label}.2] is waiting in line")
    stage.open_gate(label, name)
    stage.wait_for(label, "second", is_start=False)

    *notes, _, last = stage.notes(label)
    assert last.name == "second"
    assert [each for each in notes if each.holders != [task_id]] == []
    return [each.name for each in notes if each.is_start]


# --- faults of others ---


def test_siblings_keep_the_lock_when_a_part_of_a_nested_chord_fails(stage, label):
    """Celery may report the error before the siblings have ended, or never.

    https://github.com/celery/celery/issues/4048
    https://github.com/celery/celery/issues/9107
    """
    failing = chord([victim(label, "error"), step.si(label)], step.si(label, "never"))
    steps = chord([failing, gated(label)], step.si(label, "never"))

    task_id = stage.send(first.si(label, "first", steps))
    stage.wait_for_log(f"ValueError('{label}')")

    assert "never" not in ends_with(stage, label, task_id)


def test_a_step_that_ends_twice_does_not_count_for_its_sibling(stage, label):
    """A counter of open steps would reach zero here.

    https://github.com/sidekiq/sidekiq/issues/5524
    https://github.com/sidekiq/sidekiq/issues/6852
    """
    twice = step.si(label, "twice").set(queue=label, task_id=label)
    task_id = stage.send(first.si(label, "first", group(twice, gated(label)), "delay"))

    with stage.server.client() as broker:
        message = wait_until(lambda: broker.lpop(label), "the step is published")
        for count in (1, 2):
            broker.lpush(stage.settings["task_default_queue"], message)
            stage.wait_for_log(f"[{label}] succeeded", count)

    assert ends_with(stage, label, task_id).count("twice") == 2


@pytest.mark.parametrize("publisher", ["first run", "step"])
def test_the_lock_stays_if_all_steps_end_while_their_publisher_adds_more(stage, label, publisher):
    """For a moment, no step is queued or running.

    https://github.com/sidekiq/sidekiq/issues/1085
    """
    steps = step.si(label).set(task_id=label), gated(label)
    call = tasks.first_with_pause.si(label, *steps)
    if publisher == "step":
        call = first.si(label, "first", tasks.step_with_pause.si(label, *steps))

    task_id = stage.send(call)
    stage.wait_for_log(f"[{label}] succeeded")
    stage.open_gate(label, "pause")

    ends_with(stage, label, task_id)


@pytest.mark.matrix
@pytest.mark.parametrize("how", ["SIGKILL", "SIGQUIT"])
def test_the_lock_expires_if_the_worker_of_a_step_is_killed(launch_worker, label, how):
    """It does not wait for the rest of the chain, which was lost with the step.

    https://github.com/sidekiq/sidekiq/issues/4607
    """
    with staged(launch_worker, singleton_lock_ttl=SHORT_TTL) as stage:
        (doomed,), _ = stage.start(task_default_queue=label), stage.start()
        steps = gated(label).set(queue=label) | step.si(label, "never")
        task_id = stage.send(first.si(label, "first", steps))
        stage.wait_for(label, "gated")
        assert stage.holders(label) == [task_id]

        doomed.kill(how)
        stage.send(first.si(label, "second"))

        stage.wait_for(label, "second")
        assert "never" not in [each.name for each in stage.notes(label)]


def test_an_errback_that_is_never_called_keeps_no_lock(stage, label):
    """Only a message that was published counts.

    https://github.com/hatchet-dev/hatchet/pull/4802
    """
    steps = tasks.with_errbacks(step.si(label) | gated(label), label)

    task_id = stage.send(first.si(label, "first", steps))

    assert ends_with(stage, label, task_id) == ["first", "step", "gated"]


@pytest.mark.parametrize("how", ["published", "eagerly", "with lock()"])
@pytest.mark.parametrize("limit", [1, 2])
def test_steps_that_need_the_lock_of_their_workflow_get_it_one_at_a_time(stage, label, how, limit):
    """They would wait for ever for the lock itself, so they take an inner one.

    https://github.com/triggerdotdev/trigger.dev/pull/1272
    """
    its_first, same = (first, tasks.same) if limit == 1 else (tasks.first_of_two, tasks.same_of_two)
    call = (tasks.manual if how == "with lock()" else same).si(label, "same", 0.1)
    if how == "eagerly":
        call = publish.si(label, "step", call, "eagerly")
    if limit == 2:  # so that the lock is full
        stage.send(gated(label, task=same))
        stage.wait_for(label, "gated")

    task_id = stage.send(its_first.si(label, "first", group(call.clone() for _ in range(3))))

    assert stage.answer(task_id) == "SUCCESS"
    notes = [each for each in stage.notes(label) if each.name == "same"]
    assert [each.is_start for each in notes] == [True, False] * 3
    assert all(task_id in each.holders for each in notes)
    stage.open_gate(label, "gated")
    stage.wait_until_free(label)


@pytest.mark.parametrize("name", ["same", "same_by_callable"])
def test_they_get_it_even_if_their_publisher_does_not_know_their_task(stage, label, name):
    calls = (tasks.by_name.si(name, label, "same", 0.1) for _ in range(3))

    task_id = stage.send(first.si(label, "first", group(calls)))

    stage.wait_for(label, "same", is_start=False, count=3)
    notes = [each for each in stage.notes(label) if each.name == "same"]
    assert [(each.is_start, each.holders) for each in notes] == [
        (is_start, [task_id]) for is_start in [True, False] * 3
    ]
    stage.wait_until_free(label)


def test_a_step_that_has_started_keeps_the_lock_of_a_first_run_that_is_killed(stage, label):
    task_id = stage.send(tasks.first_with_pause.si(label, gated(label)))
    stage.wait_for(label, "gated")

    os.kill(stage.wait_for(label, "pause").pid, signal.SIGKILL)

    assert stage.answer(task_id) == "FAILURE"
    ends_with(stage, label, task_id)


# --- what is a step ---


@pytest.mark.parametrize("how", ["outside_workflow", "header"])
@pytest.mark.parametrize("publisher", ["first run", "step"])
def test_a_call_that_is_left_out_does_not_keep_the_lock(stage, label, how, publisher):
    call = first.si(label, "first", gated(label), how)
    if publisher == "step":
        call = first.si(label, "first", publish.si(label, "step", gated(label), how))

    stage.send(call)

    assert stage.wait_for(label, "gated").workflow is None
    stage.wait_until_free(label)
    stage.open_gate(label, "gated")


def test_a_long_countdown_gets_one_warning_and_keeps_the_lock_until_it_is_revoked(stage, label):
    ids = [f"{label}.{number}" for number in range(2)]
    steps = group(step.si(label).set(countdown=A_WEEK, task_id=each) for each in ids)
    host = stage.workers[0].hostname()

    task_id = stage.send(first.si(label, "first", steps, "delay"))
    for text in (f"[{task_id}] succeeded", *(f"[{each}] received" for each in ids)):
        stage.wait_for_log(text)

    assert stage.logs().count(f"[{task_id}] will hold its lock for another 60") == 1
    for each in ids:
        assert stage.holders(label) == [task_id]
        command(stage.app, host, "revoke", task_id=each)
        assert stage.answer(each) == "REVOKED"
    stage.wait_until_free(label)


def test_a_step_with_a_long_countdown_that_was_revoked_in_advance_keeps_no_lock(stage, label):
    command(stage.app, stage.workers[0].hostname(), "revoke", task_id=label)

    stage.send(
        first.si(label, "first", step.si(label).set(countdown=A_WEEK, task_id=label), "delay")
    )

    assert stage.answer(label) == "REVOKED"
    stage.wait_until_free(label)


def test_a_workflow_that_schedules_itself_is_no_duplicate_of_itself(stage, label):
    successor = tasks.first_or_skip.si(label, "successor").set(task_id=label)
    steps = group(successor, gated(label))

    task_id = stage.send(tasks.first_or_skip.si(label, "first", steps, "delay"))
    stage.wait_for_log(f"[{label}] is waiting in line")
    duplicate = stage.send(tasks.first_or_skip.si(label, "duplicate"))

    assert stage.answer(duplicate) == "REVOKED"
    assert stage.holders(label) == [task_id]
    stage.open_gate(label, "gated")
    assert stage.wait_for(label, "successor").holders == [label]


def test_a_step_whose_task_the_worker_does_not_know_keeps_no_lock(stage, label):
    steps = chain(step.si(label), signature("unknown", immutable=True))

    task_id = stage.send(first.si(label, "first", steps))

    assert stage.answer(task_id) == "FAILURE"
    stage.wait_until_free(label)


def test_a_step_in_too_many_workflows_leaves_the_outermost_with_a_warning(stage, label):
    task_id = stage.send(first.si(label, "first", tasks.nest.si(label, MOST_NESTED), "delay"))

    stage.wait_for(label, "gated")
    stage.wait_for_log(f"is not counted as a step of workflow first[{task_id}]")
    stage.wait_until_free(label)
    with stage.store.client() as client:
        assert len(client.keys(f"{tasks.LOCK_KEYS}.nest:*")) == MOST_NESTED
        stage.open_gate(label, "gated")
        wait_until(lambda: not client.keys(f"{tasks.LOCK_KEYS}.nest:*"), "all have ended")


# --- what it costs ---


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_the_first_run_and_each_step_cost_two_round_trips_and_a_publish_none(launch_worker, pool):
    with staged(launch_worker) as stage:
        stage.start(pool=pool, concurrency=1)

        def round_trips(steps):
            done = stage.logs().count("] succeeded")
            with wiretap(stage.store) as tap:
                stage.send(tasks.quiet_first.si("label", steps))
                stage.wait_for_log("] succeeded", done + 1 + steps)
                wait_until(lambda: not tap.client.keys(tasks.LOCK_KEYS), "it is released")
            return [each.words[0] for each in tap.commands]

        round_trips(1)  # it connects, and loads its scripts

        assert round_trips(0) == ["EVALSHA"] * 2
        assert round_trips(50) == ["EVALSHA"] * (2 + 2 * 50)


# --- tasks that are no steps ---


@pytest.mark.parametrize("is_step", [False, True])
@pytest.mark.parametrize("name", tasks.CUSTOMIZED)
def test_a_plain_task_keeps_its_own_hooks(stage, label, name, is_step):
    call = signature(name, (label,)).set(task_id=label)

    task_id = stage.send(first.si(label, "first", call, "delay") if is_step else call)

    assert stage.answer(label) == "SUCCESS"
    stage.wait_for_log(f"{name} has seen {label}")
    assert stage.logs().count(f"{name} has seen {label}") == 1
    assert stage.wait_for(label, "customized").holders == [task_id] * is_step
    assert ("StepRequest" in stage.logs().partition(f"{name} has seen {label}")[2][:200]) == (
        is_step and name == "own_request"
    )
    stage.wait_until_free(label)


@pytest.mark.parametrize("is_used", [False, True])
def test_only_an_app_with_a_workflow_task_has_wrapped_tasks_and_receivers(new_fleet, is_used):
    fleet = new_fleet(app_module="workflow_app", has_no_workflows=not is_used)
    fleet.start(concurrency=1)

    (report,) = fleet.send("report_wrapping")

    assert outcome(report) == {"is_wrapped": is_used, "has_receivers": is_used}
