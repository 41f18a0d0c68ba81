"""A step that waits keeps its workflow for as long as that takes, and one that is lost does not."""

from __future__ import annotations

import time

import pytest
from celery import group

from asking import command
from celery_singleton_lock.locking.keys import beside
from celery_singleton_lock.worker.waiting.overflow import LONGEST_LINE
from flows import Flows, outcome
from long_lines import BROKERS, RABBITMQ
from waiting import DEADLINE, SHORT_TTL, wait_until

#: ``lock_reservation_ttl`` of the task ``impatient``.
PATIENCE = SHORT_TTL
#: Calls ahead of a step, so that no worker fetches it from its backlog.
AHEAD = 200


@pytest.fixture
def flows(request, new_app, launch_worker, history):
    kind = getattr(request, "param", "redis")
    server = request.getfixturevalue("broker_server" if kind == "redis" else "rabbitmq")
    flows = Flows(
        kind, server.url() if kind == "redis" else server.url, new_app, launch_worker, history
    )
    flows.app.set_current()
    return flows


def fill_backlog(flows, label, *workers):
    """Pause the steps' lock of this label, and have many calls wait for it."""
    flows.locks.pause(flows.locked.lock(label).key, 10 * DEADLINE)
    flows.send(flows.locked, label, count=AHEAD, ignore_result=True)
    flows.wait_until_all_wait(AHEAD, *workers)


def start_waiting(flows, label, behind):
    """Start a workflow whose first step needs the steps' lock of ``behind``."""
    return flows.impatient.delay(label, flows.locked.si(behind) | flows.plain.si(label))


@pytest.mark.long
@pytest.mark.parametrize("flows", BROKERS, indirect=True)
def test_a_step_in_a_line_a_pause_or_a_backlog_keeps_its_workflow(flows, new_label, given):
    worker, (busy, paused, crowded) = flows.start(), (new_label() for _ in range(3))
    fill_backlog(flows, crowded, worker)
    flows.locks.pause(flows.locked.lock(paused).key, 10 * DEADLINE)
    with flows.locked.lock(busy):
        workflows = {each: start_waiting(flows, each, each) for each in (busy, paused, crowded)}
        flows.wait_until_all_wait(AHEAD + 3, worker)
        assert flows.parked_on(worker) < 2 * LONGEST_LINE

        flows.assert_held_for(given.reservation_ttls * PATIENCE, workflows)

    for each in (paused, crowded):
        flows.locks.resume(flows.locked.lock(each).key)
    assert list(map(outcome, workflows.values())) == list(workflows)
    flows.wait_until_free(*workflows)


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("flows", "how"),
    [
        pytest.param("redis", "stopped", marks=pytest.mark.only_long),
        ("redis", "killed"),
        pytest.param("direct", "killed", marks=pytest.mark.only_long),
        ("direct", "stopped"),
        pytest.param("quorum", "killed", marks=[*RABBITMQ[1].marks, pytest.mark.only_long]),
    ],
    indirect=["flows"],
)
def test_a_step_in_a_backlog_keeps_its_workflow_when_the_worker_that_moved_it_is_gone(
    flows, how, label, lock_server
):
    # The next worker has started already, because a busy machine may take long for that.
    options = {"visibility_timeout": 7, "unacked_mutex_expire": 2, "unacked_restore_throttle": 1}
    settings = {"broker_transport_options": options} if flows.kind == "redis" else {}
    old = flows.start(pool="threads", returned_at_stop=0, never_looks=True, **settings)
    new = flows.start(task_default_queue=f"{flows.name}-idle", **settings)
    fill_backlog(flows, label, old)
    before = flows.in_backlogs()
    workflow = start_waiting(flows, label, label)
    wait_until(lambda: flows.in_backlogs() > before, "the step is in the backlog")
    flows.wait_for_steps(label)

    if how == "killed":
        with lock_server.client() as client:
            listed = beside(flows.locked.lock(label).key, "waiting")
            wait_until(lambda: client.exists(listed), "the store knows where the step is")
        old.kill()
    else:
        flows.stop(old)
    command(flows.app, new.hostname(), "add_consumer", queue=flows.name)

    flows.assert_held_for(1.5 * PATIENCE, {label: workflow})
    flows.locks.resume(flows.locked.lock(label).key)
    assert outcome(workflow) == label
    flows.wait_until_free(label)


@pytest.mark.only_long
def test_two_workers_keep_hundreds_of_workflows_whose_steps_are_in_one_backlog(flows, label):
    workers = flows.start(), flows.start(pool="threads")
    flows.locks.pause(key := flows.locked.lock(label).key, 10 * DEADLINE)
    workflows = {f"{label}{n}": start_waiting(flows, f"{label}{n}", label) for n in range(300)}
    flows.wait_until_all_wait(300, *workers)

    flows.assert_held_for(1.5 * PATIENCE, workflows)

    flows.locks.resume(key)
    assert list(map(outcome, workflows.values())) == list(workflows)
    flows.wait_until_free(*workflows)


@pytest.mark.parametrize("flows", ["redis", RABBITMQ[0]], indirect=True)
def test_discarding_a_step_ends_its_workflow(flows, label, new_label, history):
    # These workflows would wait for a lost step for an hour.
    worker, parked, in_backlog = flows.start(slots=3), new_label(), new_label()
    flows.locks.pause(key := flows.locked.lock(label).key, 10 * DEADLINE)
    workflows = []
    for count, each in (1, parked), (AHEAD + 2, in_backlog):
        workflows.append(flows.wait.delay(each, flows.locked.si(label) | flows.plain.si(label)))
        flows.wait_until_all_wait(count, worker)
        flows.send(flows.locked, label, count=AHEAD * (each == parked), ignore_result=True)

    assert flows.locks.discard(key, timeout=5) == AHEAD + 2

    assert list(map(outcome, workflows)) == ["TaskRevokedError"] * 2
    flows.wait_until_free(parked, in_backlog)
    assert not history.runs(label)
    flows.locks.resume(key)


@pytest.mark.matrix
def test_a_purged_step_frees_the_lock_at_its_deadline_but_a_slow_queue_does_not(
    flows, new_label, history
):
    flows.start(slots=1, pool="threads", task_default_queue=(slow := f"{flows.name}-slow"))
    flows.start()
    lost, long, began = new_label(), new_label(), time.monotonic()
    parts = group(flows.plain.si(long, seconds=PATIENCE / 20).set(queue=slow) for _ in range(30))
    workflow = flows.impatient.delay(long, parts | flows.plain.si(long))
    flows.impatient.delay(lost, flows.plain.si(lost).set(queue=lost))
    flows.wait_for_steps(lost)
    with flows.app.connection() as connection:
        assert connection.default_channel.queue_purge(lost) == 1

    next_ones = [flows.wait.delay(each) for each in (lost, long)]

    assert list(map(outcome, [workflow, *next_ones])) == [long, "no steps", "no steps"]
    assert history.runs(f"{lost}-first")[1].start > began + PATIENCE
    assert history.runs(f"{long}-first")[1].start > history.runs(long)[-1].end
