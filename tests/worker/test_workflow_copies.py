"""A message that is delivered twice runs once, also as a plain step and after ``replace()``."""

from __future__ import annotations

import os
import signal
from functools import partial

import pytest

from support.apps.worker_app import open_gate
from support.asking import command
from support.tasks.held_messages import held_queue
from support.waiting import DEADLINE, wait_until
from support.worker.flows import FLOWS, outcome, tasks_of, wait_until_free
from support.worker.safe_kills import main_of, suspended
from support.worker.tiers import IN_CI, SLOW, for_each
from timeline import most_at_once

pytestmark = pytest.mark.by_version

SETTINGS = {"task_reject_on_worker_lost": True, "task_track_started": True}


@pytest.fixture(
    scope="module", params=["redis", pytest.param("direct", marks=pytest.mark.nightly(part="slow"))]
)
def shared(request, open_fleet):
    with open_fleet(request.param, **SETTINGS, **FLOWS) as fleet:
        fleet.start(concurrency=3)
        yield fleet


@pytest.fixture
def fleet(shared, new_log):
    new_log(shared.workers[0])
    return shared


@pytest.fixture
def flows(fleet):
    return tasks_of(fleet)


def catch(fleet, label):
    """Take a message from the held queue. Returns a function that delivers a copy of it."""
    held = fleet.app.amqp.queues[held_queue(label)]
    with fleet.app.connection() as connection, connection.SimpleQueue(held) as queue:
        message = queue.get(timeout=DEADLINE)
        message.ack()

    def deliver():
        with fleet.app.producer_or_acquire() as producer:
            producer.publish(
                message.body,
                exchange="",
                routing_key=fleet.queue,
                headers=message.headers,
                content_type=message.content_type,
                content_encoding=message.content_encoding,
                message_id=message.properties.get("message_id"),
                correlation_id=message.headers["id"],
            )

    return deliver, message.headers["id"]


def begin(fleet, flows, label, step):
    """A workflow of this step and one more, which writes down that it is "next"."""
    steps = step.set(queue=held_queue(label)) | flows.plain.si(f"{label}-next")
    return flows.wait.delay(label, steps), *catch(fleet, label)


def wait_until_dropped(fleet, task_id):
    fleet.wait_for_log(f"[{task_id}] has already succeeded")


@pytest.mark.parametrize("name", ["plain", "plain_late"])
def test_a_copy_of_a_plain_step_waits_while_it_runs_and_is_then_dropped(
    fleet, flows, history, label, name
):
    workflow, deliver, task_id = begin(fleet, flows, label, getattr(flows, name).si(label, label))
    deliver()
    history.wait_for_starts(label)
    assert fleet.app.AsyncResult(task_id).state == "STARTED"

    deliver()
    fleet.wait_for_log(f"[{task_id}] ignored")  # it was requeued
    open_gate(label)

    wait_until_dropped(fleet, task_id)
    assert outcome(workflow) == f"{label}-next"
    assert len(history.runs(label)) == len(history.runs(f"{label}-next")) == 1
    wait_until_free(fleet, label)


@pytest.mark.parametrize("seconds", [0, "not a number"], ids=["it succeeded", "it failed"])
def test_a_copy_of_a_plain_step_is_dropped_after_its_workflow_and_the_next_one(
    fleet, flows, history, label, seconds
):
    step = flows.plain_late.si(label, seconds=seconds)
    workflow, deliver, task_id = begin(fleet, flows, label, step)
    deliver()
    ending = fleet.final_state(task_id), outcome(workflow)
    assert outcome(flows.wait.delay(label)) == "no steps"

    deliver()

    wait_until_dropped(fleet, task_id)
    assert len(history.runs(label)) == 1
    assert (fleet.app.AsyncResult(task_id).state, outcome(workflow)) == ending
    wait_until_free(fleet, label)


def test_a_copy_of_a_plain_step_runs_if_the_step_is_killed(fleet, flows, history, label):
    workflow, deliver, task_id = begin(fleet, flows, label, flows.plain_late.si(label, label))
    deliver()
    (killed,) = history.wait_for_starts(label)
    deliver()
    fleet.wait_for_log(f"[{task_id}] ignored")

    os.kill(killed.pid, signal.SIGKILL)  # so Celery delivers it once more
    history.wait_for_starts(label, count=2)
    open_gate(label)

    wait_until_dropped(fleet, task_id)
    assert outcome(workflow) == f"{label}-next"
    assert (len(history.runs(label)), len(history.runs(f"{label}-next"))) == (2, 1)
    wait_until_free(fleet, label)


@pytest.mark.parametrize("name", ["rerun", "two", "only_first"])
def test_a_copy_of_a_task_that_has_replaced_itself_does_not_run(fleet, flows, history, label, name):
    options = {"queue": held_queue(label), "ignore_result": True}
    steps = flows.plain.si(label).set(ignore_result=True)
    getattr(flows, name).apply_async((label, steps), **options)
    deliver, task_id = catch(fleet, label)
    deliver()
    history.wait_for_ends(label)
    wait_until_free(fleet, label)

    deliver()

    wait_until_dropped(fleet, task_id)
    assert most_at_once(history.runs(label)) == len(history.runs(f"{label}-first")) == 1


@for_each("broker", redis=IN_CI, direct=SLOW)
def test_a_warm_shutdown_does_not_requeue_calls_that_pool_processes_are_about_to_run(
    new_fleet, history, new_label, broker
):
    """Since 5.6, Celery does both. And a call that is acknowledged early may leave no marker."""
    fleet = new_fleet(broker, **FLOWS)
    (worker,), flows = fleet.start(concurrency=7), tasks_of(fleet)
    early, late, step, woken, left = (new_label() for _ in range(5))
    ask = partial(command, fleet.app, worker.hostname())
    workflow, deliver_step, step_id = begin(fleet, flows, step, flows.plain.si(step))
    with flows.locked.lock(left), flows.locked.lock(woken) as lease:
        _, woken_id = (flows.locked.delay(label).id for label in (left, woken))
        for label in (left, woken):
            fleet.wait_until_parked(flows.locked.lock(label).key, 1)

        # Given calls that were sent to pool processes, which have not confirmed them yet
        with suspended(main_of(worker).children()):
            lease.release()
            deliver_step()
            ids = {flows.locked.delay(early).id, flows.locked_late.delay(late).id}
            ids |= {step_id, woken_id}
            wait_until(lambda: ids <= {call["id"] for call in ask("reserved")}, "it has all calls")
            ask("ping")  # by now its event loop has sent them on

            # When the worker stops, and has requeued the call that still waits
            worker.container.kill("SIGTERM")
            wait_until(fleet.queued, "that call is in its queue")
        worker.container.wait_for_exit()

    # Then the others have run, and only the workflow's next step has been added to the queue
    runs = [len(history.runs(label)) for label in (early, late, step, woken, left)]
    queued = fleet.queued()
    fleet.start()
    assert outcome(workflow) == f"{step}-next"
    history.wait_for_ends(left)
    assert (runs, queued) == ([1, 1, 1, 1, 0], 2)
