"""Rates, workflows, each policy and long lines on Amazon SQS, with two workers and an emulator."""

from __future__ import annotations

import time
from collections import Counter
from functools import partial
from uuid import uuid4

import pytest
from celery import chord, group, uuid

from support.apps import worker_app
from support.apps.worker_app import open_gate
from support.tasks import line_tasks, rate_tasks, rerun_tasks
from support.waiting import DEADLINE, wait_until
from support.worker.flows import FLOWS, outcome, tasks_of
from support.worker.paced_runs import SLOTS, assert_rate, drain, finish, key_of, started
from timeline import longest_standstill, most_at_once, overlaps


def of_caller(sqs, queue):
    """The settings of a fleet. The emulator does not count the requests of its caller."""
    return sqs.settings(queue) | {"broker_url": sqs.caller_url}


def start_two(fleet, sqs):
    fleet.start(2, concurrency=SLOTS, worker_lost_wait=0.1, **sqs.settings(fleet.queue))


def call(fleet, task, *args, **options):
    """A call in a message group of its own, which an unacknowledged call does not block."""
    if fleet.queue.endswith(".fifo"):
        options["MessageGroupId"] = uuid()
    return fleet.send(task, *args, **options)[0]


def wait_until_empty(sqs, queue):
    """Wait until no message is left that could run again. None may be dead-lettered."""
    wait_until(lambda: not sqs.count(queue), "the queue is empty")
    assert not sqs.dead_letters(queue)


@pytest.fixture(scope="module", params=["", ".fifo"], ids=["standard", "fifo"])
def suffix(request):
    return request.param


@pytest.fixture(scope="module")
def shared(open_fleet, sqs, suffix):
    include = [
        "support.tasks.rate_tasks",
        "support.tasks.rerun_tasks",
        "support.tasks.interrupt_tasks",
    ]
    with open_fleet(**of_caller(sqs, uuid4().hex + suffix), include=include) as fleet:
        start_two(fleet, sqs)
        yield fleet


@pytest.fixture(scope="module")
def with_workflows(open_fleet, sqs, suffix):
    with open_fleet(**of_caller(sqs, uuid4().hex + suffix), **FLOWS) as fleet:
        start_two(fleet, sqs)
        yield fleet


@pytest.fixture
def fleet(shared, sqs, new_log, label):
    for worker in shared.workers:
        new_log(worker)
    yield shared
    open_gate(label)
    wait_until_empty(sqs, shared.queue)


# --- rates ---


@pytest.mark.parametrize(("limit", "then"), [("unlimited", "retry"), ("one", "")])
def test_the_rate_holds(fleet, label, limit, then):
    finish(label, fleet.send(rate_tasks.FIVE_A_SECOND[limit], label, then, count=12))

    assert len(started(label)) == (24 if then else 12)
    assert_rate(started(label), 5, 1.0)


def test_calls_over_the_rate_hold_up_no_other_task(fleet, label):
    open_gate(label)
    calls = fleet.send(rate_tasks.hourly, label, count=5)
    fleet.wait_until_parked(key_of(rate_tasks.hourly, label), 3)

    assert outcome(*fleet.send(worker_app.add, 1, 2)) == 3
    assert len(started(label)) <= 2
    drain(fleet, rate_tasks.hourly, label, calls)
    assert len(started(label)) == 5


# --- workflows ---

#: Each gets a maker of steps, one of workflows, and the last step, which waits at a gate.
SHAPES = {
    "chain": lambda step, _, last: step() | step() | last,
    "group": lambda step, _, last: group(step(), step(), last),
    "chord": lambda step, _, last: chord([step(), step()], last),
    "replace": lambda step, replacing, last: step() | replacing(step() | last),
    "retry": lambda step, replacing, last: step() | replacing(step() | last, "retry"),
}


@pytest.mark.parametrize("shape", SHAPES)
def test_a_workflow_has_its_lock_until_its_last_step_has_ended(
    with_workflows, sqs, new_log, history, new_label, shape
):
    label, other, fleet = new_label(), new_label(), with_workflows
    for worker in fleet.workers:
        new_log(worker)
    flows = tasks_of(fleet)
    workflow, plain = flows.wait, flows.plain
    # These steps all need one more lock, so they are requeued too.
    step = partial(flows.locked.si, label, seconds=0.2)
    steps = SHAPES[shape](step, partial(workflow.si, other), plain.si(label, label))

    # The second one waits already when the steps are published, so they are behind its message.
    first = workflow.delay(label, steps, other)
    history.wait_for_starts(f"{label}-first")
    second = workflow.delay(label, plain.si(label))
    fleet.wait_until_parked(key_of(workflow, label), 1)
    open_gate(other)
    history.wait_for_ends(label, count=2)
    history.wait_for_starts(label, count=3)

    assert [holder.task_id for holder in fleet.locks.holders(key_of(workflow, label))] == [first.id]
    finish(label, [first, second])
    *steps_of_first, step_of_second = history.wait_for_ends(label, count=4)
    _, second_run = history.runs(f"{label}-first")
    assert len(steps_of_first) == 3
    assert max(run.end for run in steps_of_first) <= second_run.start <= step_of_second.start
    wait_until_empty(sqs, fleet.queue)


# --- policies ---


@pytest.mark.parametrize(
    ("task", "args", "error"),
    [
        (worker_app.run_or_fail, (), "LockHeldError"),
        (worker_app.stream_skip, (0,), "DuplicateTaskError"),
    ],
    ids=["fail", "skip"],
)
def test_a_duplicate_ends_with_its_error(fleet, history, label, task, args, error):
    with task.lock(label, *args):
        assert outcome(*fleet.send(task, label, *args)) == error

    assert not history.runs(label)


def test_a_retry_that_keeps_its_lock_passes_the_call_that_waits(fleet, history, label):
    (first,) = fleet.send(worker_app.hold_and_retry_in_place, label)
    history.wait_for_starts(label)
    (second,) = fleet.send(worker_app.run_in_line, label)
    fleet.wait_until_parked(key_of(worker_app.run_in_line, label), 1)

    finish(label, [first, second])

    assert [run.task_id for run in history.runs(label)] == [first.id, first.id, second.id]


def test_a_run_whose_process_is_killed_runs_again(fleet, history, label):
    finish(label, fleet.send(worker_app.die_once, label))

    assert [run.is_over for run in history.runs(label)] == [False, True]


def test_calls_that_join_share_the_outcome_of_one_run(fleet, history, label):
    calls = fleet.send(worker_app.share, label)
    history.wait_for_starts(label)
    calls += fleet.send(worker_app.share, label, count=4)
    for call in calls[1:]:
        fleet.wait_for_log(f"[{call.id}] was requeued to wait for")

    open_gate(label)

    assert [outcome(call) for call in calls] == ["shared"] * 5
    assert len(history.runs(label)) == 1


def test_under_rerun_only_the_newest_call_follows(fleet, history, label):
    calls = [call(fleet, rerun_tasks.update, label, 1)]
    history.wait_for_starts(label)
    calls += [call(fleet, rerun_tasks.update, label, number) for number in range(2, 7)]
    wait_until(lambda: all(call.ready() for call in calls[1:-1]), "the older ones are skipped")

    open_gate(label)

    assert [outcome(call) for call in calls] == [1, *["DuplicateTaskError"] * 4, 6]
    assert len(history.runs(label)) == 2


def test_only_the_newest_call_of_a_debounced_burst_runs(fleet, history, label):
    open_gate(label)
    began, calls = time.monotonic(), []
    for number in range(1, 5):
        calls.append(call(fleet, rerun_tasks.debounced, label, number, countdown=3))
        fleet.wait_for_log(f"[{calls[-1].id}] received")
    is_one_burst = time.monotonic() - began < 2  # on a busy machine it may be several

    outcomes = [outcome(call) for call in calls]

    assert rerun_tasks.effect_of(label) == outcomes[-1] == 4
    assert len(history.runs(label)) == 4 - outcomes.count("DuplicateTaskError")
    assert len(history.runs(label)) == 1 or not is_one_burst


def test_a_newer_call_interrupts_the_running_one(fleet, history, label):
    from support.tasks.interrupt_tasks import noted, render

    calls = []
    for _ in range(3):
        calls.append(call(fleet, render, label))
        wait_until(lambda: noted(calls[-1].id, "started"), "the newest has started")
    open_gate(label)

    assert [outcome(call) for call in calls] == [*["DuplicateTaskError"] * 2, calls[-1].id]
    assert overlaps(history.runs(label)) == 0


# --- long lines ---


@pytest.mark.parametrize(
    ("ending", "timeout", "patched"),
    [
        pytest.param("", 1800, {}, id="standard"),
        pytest.param(".fifo", 1800, {}, id="fifo"),
        pytest.param("", 30, {}, id="default_timeout_of_aws"),
        pytest.param("", 1800, {"worker.waiting.parking.MOST_PARKED": 100}, id="full"),
    ],
)
def test_each_call_of_a_long_line_runs_once(
    sqs, new_fleet, history, label, given, ending, timeout, patched
):
    queue, count = sqs.create(label + ending, timeout, max_receives=3), given.in_line_on_sqs
    fleet = new_fleet(
        **of_caller(sqs, queue), include=["support.tasks.line_tasks"], patched=patched
    )
    start_two(fleet, sqs)

    began = time.monotonic()
    with line_tasks.one.lock(label):
        calls = fleet.send(line_tasks.six, label, count=count, ignore_result=True)
        assert outcome(*fleet.send(worker_app.add, 1, 2)) == 3
        if timeout < DEADLINE:
            time.sleep(timeout)

    def have_ended():
        time.sleep(0.5)  # reading a long history takes CPU that the workers need
        return len(history.runs(label)) >= count and not sqs.count(queue)

    wait_until(have_ended, f"{count} calls have run", DEADLINE + count / 2)
    wait_until_empty(sqs, queue)
    runs, requests = history.wait_for_ends(label, count=count), sqs.requests(queue)
    seconds, idle = time.monotonic() - began, longest_standstill(runs)
    print(f"{count} calls, {seconds:.0f} s, idle for {idle:.1f} s, requests of workers: {requests}")
    assert Counter(run.task_id for run in runs) == Counter(call.id for call in calls)
    assert most_at_once(runs) <= line_tasks.six.lock_limit
    # Each message that the caller or a worker has sent was deleted once, so none had a copy.
    assert requests["DeleteMessage"] == count + 1 + requests["SendMessage"]
    if not patched:  # only a full worker sends calls round their queue until it has room
        assert requests["SendMessage"] <= 5 * count
