"""A step that waits keeps its workflow for as long as that takes, and one that is lost does not."""

from __future__ import annotations

import time
from itertools import product

import pytest
from celery import group

from celery_singleton_lock.locking.keys import sibling_key
from celery_singleton_lock.worker.waiting.overflow import LONGEST_LINE
from support.asking import command
from support.waiting import DEADLINE, SHORT_TTL, wait_until
from support.worker.flows import (
    FLOWS,
    assert_held_for,
    outcome,
    tasks_of,
    wait_for_steps,
    wait_until_free,
)
from support.worker.long_lines import parked_on, wait_until_all_wait
from support.worker.safe_kills import main_of, suspended
from support.worker.worker_fleet import needs_quorum_queues

#: ``lock_reservation_ttl`` of the task ``impatient``.
PATIENCE = SHORT_TTL
#: Calls ahead of a step, so that no worker fetches it from its backlog.
AHEAD = 200

#: Each of these tests waits for longer than a workflow waits for a step, or fills a backlog.
pytestmark = pytest.mark.nightly(part="slow")


@pytest.fixture
def fleet(request, new_fleet):
    return new_fleet(getattr(request, "param", "redis"), **FLOWS)


@pytest.fixture
def flows(fleet):
    return tasks_of(fleet)


def fill_backlog(fleet, flows, label):
    """Pause the steps' lock of this label, and have many calls wait for it."""
    fleet.locks.pause(flows.locked.lock(label).key, 10 * DEADLINE)
    fleet.publish(flows.locked, label, count=AHEAD, ignore_result=True)
    wait_until_all_wait(fleet, AHEAD)


def start_waiting(flows, label, behind):
    """Start a workflow whose first step needs the steps' lock of ``behind``."""
    return flows.impatient.delay(label, flows.locked.si(behind) | flows.plain.si(label))


@pytest.mark.parametrize(
    "fleet", ["redis", "direct", pytest.param("quorum", marks=needs_quorum_queues)], indirect=True
)
def test_a_step_in_a_line_a_pause_or_a_backlog_keeps_its_workflow(fleet, flows, new_label, given):
    (worker,), (busy, paused, crowded) = fleet.start(), (new_label() for _ in range(3))
    fill_backlog(fleet, flows, crowded)
    fleet.locks.pause(flows.locked.lock(paused).key, 10 * DEADLINE)
    with flows.locked.lock(busy):
        workflows = {name: start_waiting(flows, name, name) for name in (busy, paused, crowded)}
        wait_until_all_wait(fleet, AHEAD + 3)
        assert parked_on(fleet, worker) < 2 * LONGEST_LINE

        assert_held_for(fleet, given.reservation_ttls * PATIENCE, workflows)

    for name in (paused, crowded):
        fleet.locks.resume(flows.locked.lock(name).key)
    assert list(map(outcome, workflows.values())) == list(workflows)
    wait_until_free(fleet, *workflows)


@pytest.mark.parametrize(
    ("fleet", "how"),
    [
        *product(["redis", "direct"], ["stopped", "killed"]),
        pytest.param("quorum", "killed", marks=needs_quorum_queues),
    ],
    indirect=["fleet"],
)
def test_a_step_in_a_backlog_keeps_its_workflow_when_the_worker_that_moved_it_is_gone(
    fleet, flows, how, label, lock_server
):
    # The next worker has started already, because a busy machine may take long for that.
    options = {"visibility_timeout": 7, "unacked_mutex_expire": 2, "unacked_restore_throttle": 1}
    settings = {"broker_transport_options": options} if fleet.kind == "redis" else {}
    patched = {"worker.backlog.stopping.RETURNED_AT_STOP": 0}
    (old,) = fleet.start(pool="threads", patched=patched, never_looks=True, **settings)
    (new,) = fleet.start(task_default_queue=f"{fleet.queue}-idle", **settings)
    fill_backlog(fleet, flows, label)
    before = fleet.in_backlogs()
    workflow = start_waiting(flows, label, label)
    wait_until(lambda: fleet.in_backlogs() > before, "the step is in the backlog")
    wait_for_steps(fleet, label)

    if how == "killed":
        with lock_server.client() as client:
            listed = sibling_key(flows.locked.lock(label).key, "waiting")
            wait_until(lambda: client.exists(listed), "the store knows where the step is")
        old.kill()
    else:
        fleet.stop(old)
    command(fleet.app, new.hostname(), "add_consumer", queue=fleet.queue)

    assert_held_for(fleet, 1.5 * PATIENCE, {label: workflow})
    fleet.locks.resume(flows.locked.lock(label).key)
    assert outcome(workflow) == label
    wait_until_free(fleet, label)


def test_a_step_in_a_backlog_keeps_its_workflow_beside_a_later_backlog_of_another_queue(
    fleet, flows, label
):
    (own,) = fleet.start()
    fill_backlog(fleet, flows, label)
    workflow = start_waiting(flows, label, label)
    wait_until_all_wait(fleet, AHEAD + 1)
    (other,) = fleet.start(task_default_queue=(queue := f"{fleet.queue}-other"))

    with suspended([main_of(own)]):  # so that the other worker reads the list
        fleet.publish(flows.locked, label, count=AHEAD, ignore_result=True, queue=queue)
        wait_until(lambda: parked_on(fleet, other) > LONGEST_LINE, "it has fetched from a backlog")
        time.sleep(PATIENCE / 3)

    assert_held_for(fleet, 1.5 * PATIENCE, {label: workflow})
    fleet.locks.resume(flows.locked.lock(label).key)
    assert outcome(workflow) == label
    wait_until_free(fleet, label)


def test_a_step_with_a_low_priority_in_a_backlog_keeps_its_workflow(fleet, flows, label):
    """On Redis, its number in line is hours ahead of the time at which it was listed."""
    fleet.start()
    fleet.locks.pause(key := flows.bulk.lock(label).key, 10 * DEADLINE)
    fleet.publish(flows.bulk, label, count=AHEAD, ignore_result=True, priority=9)
    wait_until_all_wait(fleet, AHEAD)
    workflow = flows.impatient.delay(label, flows.bulk.si(label).set(priority=9))
    wait_until_all_wait(fleet, AHEAD + 1)

    assert_held_for(fleet, 1.5 * PATIENCE, {label: workflow})

    fleet.locks.resume(key)
    assert outcome(workflow) == label
    wait_until_free(fleet, label)


def test_two_workers_keep_hundreds_of_workflows_whose_steps_are_in_one_backlog(fleet, flows, label):
    fleet.start()
    fleet.start(pool="threads")
    fleet.locks.pause(key := flows.locked.lock(label).key, 10 * DEADLINE)
    workflows = {}
    while len(workflows) < 300:
        # Behind all the first runs, a step could stay in the queue until it counts as lost.
        for name in (f"{label}{len(workflows)}" for _ in range(50)):
            workflows[name] = start_waiting(flows, name, label)
        wait_until_all_wait(fleet, len(workflows))

    assert_held_for(fleet, 1.5 * PATIENCE, workflows)

    fleet.locks.resume(key)
    assert list(map(outcome, workflows.values())) == list(workflows)
    wait_until_free(fleet, *workflows)


@pytest.mark.parametrize("fleet", ["redis", "direct"], indirect=True)
def test_discarding_a_step_ends_its_workflow(fleet, flows, label, new_label, history):
    # These workflows would wait for a lost step for an hour.
    fleet.start(concurrency=3)
    parked, in_backlog = new_label(), new_label()
    fleet.locks.pause(key := flows.locked.lock(label).key, 10 * DEADLINE)
    workflows = []
    for count, name in (1, parked), (AHEAD + 2, in_backlog):
        workflows.append(flows.wait.delay(name, flows.locked.si(label) | flows.plain.si(label)))
        wait_until_all_wait(fleet, count)
        fleet.publish(flows.locked, label, count=AHEAD * (name == parked), ignore_result=True)

    assert fleet.locks.discard(key, timeout=5) == AHEAD + 2

    assert list(map(outcome, workflows)) == ["TaskRevokedError"] * 2
    wait_until_free(fleet, parked, in_backlog)
    assert not history.runs(label)
    fleet.locks.resume(key)


def test_a_purged_step_frees_the_lock_at_its_deadline_but_a_slow_queue_does_not(
    fleet, flows, new_label, history
):
    fleet.start(concurrency=1, pool="threads", task_default_queue=(slow := f"{fleet.queue}-slow"))
    fleet.start()
    lost, long, began = new_label(), new_label(), time.monotonic()
    parts = group(flows.plain.si(long, seconds=PATIENCE / 20).set(queue=slow) for _ in range(30))
    workflow = flows.impatient.delay(long, parts | flows.plain.si(long))
    flows.impatient.delay(lost, flows.plain.si(lost).set(queue=lost))
    wait_for_steps(fleet, lost)
    with fleet.app.connection() as connection:
        assert connection.default_channel.queue_purge(lost) == 1

    next_ones = [flows.wait.delay(name) for name in (lost, long)]

    assert list(map(outcome, [workflow, *next_ones])) == [long, "no steps", "no steps"]
    assert history.runs(f"{lost}-first")[1].start > began + PATIENCE
    assert history.runs(f"{long}-first")[1].start > history.runs(long)[-1].end
