"""Policies, limits and the other options treat a whole workflow as they treat a single run."""

from __future__ import annotations

import pytest
from celery import group

from celery_singleton_lock.inspection.descriptions import short
from support.apps.worker_app import open_gate
from support.apps.workflow_app import SECONDS
from support.asking import command
from support.waiting import wait_until
from support.worker.flows import (
    FLOWS,
    holders,
    key_of,
    outcome,
    tasks_of,
    wait_for_signal,
    wait_for_steps,
    wait_until_free,
)
from support.worker.long_lines import wait_until_all_wait
from support.worker.operator_commands import run_command
from timeline import most_at_once

SLOTS = 4


@pytest.fixture(scope="module")
def shared(open_fleet):
    with open_fleet(**FLOWS) as fleet:
        fleet.start(concurrency=SLOTS)
        yield fleet


@pytest.fixture
def fleet(shared, new_log):
    new_log(shared.workers[0])
    return shared


@pytest.fixture
def flows(fleet):
    return tasks_of(fleet)


def two_steps(flows, label, gate=""):
    return flows.plain.si(label) | flows.plain.si(label, gate)


def begin(flows, history, task, label):
    """A workflow whose last step runs until the gate of its label is opened."""
    result = task.delay(label, two_steps(flows, label, label))
    history.wait_for_starts(label, count=2)
    return result


# --- policies ---


@pytest.mark.parametrize(
    ("policy", "error"), [("skip", "DuplicateTaskError"), ("fail", "LockHeldError")]
)
def test_a_call_during_a_later_step_is_a_duplicate(fleet, flows, history, label, policy, error):
    workflow = begin(flows, history, task := getattr(flows, policy), label)

    assert outcome(task.delay(label)) == error

    open_gate(label)
    assert outcome(workflow) == label
    wait_until_free(fleet, label)
    assert outcome(task.delay(label)) == "no steps"


@pytest.mark.parametrize("policy", ["wait", "by_callable", "rerun", "debounce"])
def test_a_call_that_waits_starts_after_the_last_step(flows, history, label, policy):
    workflow = begin(flows, history, task := getattr(flows, policy), label)
    wait_for_signal(second := task.delay(label), "lock_refused")

    open_gate(label)

    assert [outcome(workflow), outcome(second)] == [label, "no steps"]
    assert history.runs(f"{label}-first")[1].start > history.runs(label)[1].end


@pytest.mark.parametrize("policy", ["rerun", "debounce"])
def test_only_the_newest_of_the_calls_during_a_workflow_follows_it(flows, history, label, policy):
    workflow = begin(flows, history, task := getattr(flows, policy), label)
    wait_for_signal(older := task.delay(label), "lock_refused")
    newest = task.apply_async((label, two_steps(flows, label)), countdown=0.5)
    assert outcome(older) == "DuplicateTaskError"

    open_gate(label)

    assert [outcome(workflow), outcome(newest)] == [label, label]
    assert most_at_once(history.runs(label, f"{label}-first")) == 1


def test_a_call_that_joins_gets_the_result_of_the_last_step(flows, history, label):
    workflow = flows.join.delay(label, steps := two_steps(flows, label, label))
    history.wait_for_starts(label, count=2)
    joined = flows.join.delay(label, steps)
    wait_for_signal(joined, "lock_refused")

    open_gate(label)

    assert [outcome(workflow), outcome(joined)] == [label, label]
    assert len(history.runs(f"{label}-first")) == 1


# --- limits, rates and times ---


@pytest.mark.parametrize("name", ["two", "two_by_callable"])
def test_a_limit_counts_workflows(fleet, flows, history, label, name):
    steps = two_steps(flows, label, label)
    workflows = [getattr(flows, name).delay(label, steps) for _ in range(5)]
    history.wait_for_starts(label, count=4)
    wait_until_all_wait(fleet, 3)

    assert len(history.runs(f"{label}-first")) == len(holders(fleet, label)) == 2

    open_gate(label)
    assert list(map(outcome, workflows)) == [label] * 5
    assert most_at_once(history.runs(label, f"{label}-first")) == 2


@pytest.mark.parametrize("name", ["paced", "hourly"])
def test_a_rate_and_a_minimum_hold_count_from_the_first_run(flows, history, label, name):
    task = getattr(flows, name)
    workflows = [task.delay(label, two_steps(flows, label)) for _ in range(2)]

    assert list(map(outcome, workflows)) == [label] * 2

    first, second = (wait_for_signal(workflow, "lock_acquired")[0] for workflow in workflows)
    assert abs(second.fencing_token - first.fencing_token) >= 0.99 * SECONDS * 1e6  # Redis' clock


@pytest.mark.parametrize(
    ("name", "first", "other"), [("skip", "retry", "wait"), ("paced", "back off", "beside_paced")]
)
def test_a_first_run_keeps_the_lock_for_its_retry(flows, history, label, name, first, other):
    workflow = getattr(flows, name).delay(label, two_steps(flows, label), first)
    history.wait_for_starts(f"{label}-first")
    second = getattr(flows, other).delay(label)

    assert [outcome(workflow), outcome(second)] == [label, "no steps"]

    runs = history.runs(f"{label}-first")
    assert [(run.task_id, run.retries) for run in runs[:2]] == [(workflow.id, 0), (workflow.id, 1)]
    assert runs[-1].start > history.runs(label)[1].end


def test_the_retry_of_a_first_run_makes_other_workflows_back_off_too(flows, history, label):
    workflow = flows.two.delay(label, None, "back off")
    _, retry, *_ = history.wait_for_ends(f"{label}-first", count=2)

    other = flows.two.delay(label)

    assert [outcome(workflow), outcome(other)] == ["no steps"] * 2
    assert history.runs(f"{label}-first")[2].start > retry.start + 0.99 * SECONDS


@pytest.mark.parametrize(("kind", "count"), [("", 80), ("_by_callable", 3)])
def test_steps_with_the_lock_of_their_workflow_wait_for_its_rate_without_a_slot(
    fleet, flows, history, label, kind, count
):
    steps = group(getattr(flows, f"inner{kind}").si(label) for _ in range(count))
    quota = getattr(flows, f"quota{kind}")
    workflow = quota.delay(label, steps | flows.plain.si(f"{label}-last"))
    history.wait_for_ends(label)
    wait_until_all_wait(fleet, count - 1)
    assert len(history.runs(label)) == 1  # the first task has had the other start

    fleet.locks.set_limit(quota.lock(label).key, seconds=60, rate="1000/s")

    assert outcome(workflow) == f"{label}-last"
    assert (len(history.runs(label)), most_at_once(history.runs(label))) == (count, 1)


@pytest.mark.parametrize(
    ("name", "error"),
    [("inner_or_skip", "DuplicateTaskError"), ("inner_in_a_hurry", "LockHeldError")],
)
def test_a_step_over_the_rate_of_its_workflow_ends_as_its_own_options_say(
    fleet, flows, label, name, error
):
    steps = [getattr(flows, name).si(label) for _ in range(4)]
    results = [step.freeze() for step in steps]

    flows.quota.delay(label, flows.inner.si(label) | group(steps) | flows.plain.si(label))

    assert list(map(outcome, results)) == [error] * 4
    wait_until_free(fleet, label)


def test_why_names_the_lock_to_resume_if_a_step_waits_for_a_pause_of_its_workflow(
    fleet, flows, history, label
):
    steps = [flows.inner.si(label) for _ in range(2)]
    results = [step.freeze() for step in steps]
    flows.wait.delay(label, group(steps), label)
    history.wait_for_starts(f"{label}-first")
    fleet.locks.pause(key := key_of(fleet, label), 3600)
    open_gate(label)

    advice = f"singleton resume {short(key)}"
    wait_until(lambda: advice in run_command(fleet.app, "why", results[1].id)[1], "it is advised")

    fleet.locks.resume(key)
    assert list(map(outcome, results)) == [label] * 2


def test_outside_workflow_changes_nothing_for_locks_and_for_later_steps(
    fleet, flows, history, label
):
    workflow = flows.skip.delay(label, flows.plain.si(label, label), "call outside")

    wait_for_steps(fleet, label, running=1, queued=0)

    open_gate(label)
    assert outcome(workflow) == label


def test_a_limit_for_each_tenant_and_one_in_total_both_hold(fleet, flows, history, label, given):
    count = given.workflows_of_tenants
    tenants = [f"{label}-{n}" for n in range(count // 20 + 1)][:50]
    calls = [tenants[n * len(tenants) // count] for n in range(count)]
    workflows = [flows.two.delay(tenant, flows.three.si(tenant, label, 0.01)) for tenant in calls]

    # Three bodies have three of the four slots, and all other calls wait without one.
    history.wait_for_starts(*tenants, count=3)
    wait_until_all_wait(fleet, count - 3)
    assert outcome(flows.plain.delay(label)) == label
    assert [len(holders(fleet, tenant)) for tenant in tenants] == [2] * len(tenants)
    open_gate(label)

    assert list(map(outcome, workflows)) == calls
    assert most_at_once(history.runs(*tenants)) == 3
    assert max(most_at_once(history.runs(tenant, f"{tenant}-first")) for tenant in tenants) == 2


def test_the_last_step_sends_lock_released_once(flows, history, label):
    parts = group(flows.plain.si(label, label) for _ in range(10))
    workflow = flows.wait.delay(label, parts | flows.plain.si(label))
    history.wait_for_starts(label)
    open_gate(label)

    (released,) = wait_for_signal(workflow, "lock_released")

    assert outcome(flows.wait.delay(label)) == "no steps"
    assert wait_for_signal(workflow, "lock_released") == [released]
    assert released.start > history.runs(label)[10].end


# --- a workflow loses its lock ---


def force_release(fleet, label):
    (holder,) = fleet.locks.holders(key := key_of(fleet, label))
    assert fleet.locks.force_release(key, holder)


@pytest.mark.parametrize("name", ["wait", "two"])
@pytest.mark.parametrize("during", ["the first run", "a step"])
def test_no_step_starts_after_a_forced_release(
    fleet, flows, history, label, new_label, name, during
):
    errback, gate = new_label(), label if during == "the first run" else ""
    steps = flows.plain.si(label, label) | flows.plain.si(label)
    steps.link_error(flows.plain.si(errback))
    workflow = getattr(flows, name).delay(label, steps, gate)
    history.wait_for_starts(f"{label}-first" if gate else label)

    force_release(fleet, label)
    open_gate(label)

    assert outcome(workflow) == "LeaseLostError"
    history.wait_for_ends(errback)
    assert len(history.runs(label)) == (0 if gate else 1)
    assert not holders(fleet, label)


def test_a_running_step_is_aborted_if_its_workflow_asks_for_that(fleet, flows, history, label):
    workflow = begin(flows, history, flows.aborting, label)

    force_release(fleet, label)

    assert outcome(workflow) == "LeaseLostError"
    assert len(wait_for_signal(workflow, "lease_lost")) == 1


@pytest.mark.nightly(part="slow")
def test_a_late_step_takes_the_lock_back_unless_a_newer_workflow_has_had_it(
    fleet, flows, history, new_label
):
    late, overtaken, errback, queue = (new_label() for _ in range(4))
    workflows = []
    for label in late, overtaken:
        steps = flows.plain.si(label, label).set(queue=queue) | flows.plain.si(label)
        steps.link_error(flows.plain.si(errback))
        workflows.append(flows.impatient.delay(label, steps))
        wait_for_steps(fleet, label)
    wait_until_free(fleet, late, overtaken)
    assert outcome(flows.wait.delay(overtaken)) == "no steps"
    wait_until_free(fleet, overtaken)

    command(fleet.app, fleet.workers[0].hostname(), "add_consumer", queue=queue)

    history.wait_for_starts(late)
    assert holders(fleet, late) == [workflows[0].id]
    open_gate(late)
    assert list(map(outcome, workflows)) == [late, "LeaseLostError"]
    history.wait_for_ends(errback)
    assert not history.runs(overtaken)
