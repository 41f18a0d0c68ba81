"""What `celery events` and Flower see of refused runs: both go by Celery's own state."""

from __future__ import annotations

from contextlib import suppress

import celery
import pytest
from celery import states
from celery.events.state import State

from support.apps.worker_app import hold, hold_in_line, open_gate, run_in_line, stop_when_lost
from support.waiting import DEADLINE, wait_until
from support.worker.tiers import QUICK, SLOW


class Monitor:
    """Follows the events of all workers.

    Attributes:
        state: As Flower keeps it.
        events: The package's own, in the order in which they came.
        connection: Where they come from.
    """

    def __init__(self):
        self.state, self.events = State(), []

    def note(self, event):
        self.state.event(event)
        if event["type"].startswith("singleton-"):
            self.events.append(event)

    def events_of(self, task_id):
        return [event for event in self.events if event["uuid"] == task_id]

    def wait_until(self, condition, what):
        def has_come():
            with suppress(TimeoutError):
                self.connection.drain_events(timeout=0.1)
            return condition()

        wait_until(has_come, what)


@pytest.fixture
def monitor(app):
    with app.connection_for_read() as connection:
        monitor = Monitor()
        receiver = app.events.Receiver(connection, handlers={"*": monitor.note})
        with receiver.consumer_context(wakeup=False) as (monitor.connection, _, _):
            with suppress(TimeoutError):
                monitor.connection.drain_events(timeout=0.1)  # the first one subscribes
            yield monitor


THREADS = pytest.param(
    "threads",
    marks=[
        SLOW,
        pytest.mark.skipif(
            celery.VERSION < (5, 7),
            reason="before 5.7 Celery loses events of one thread while another one sends some",
        ),
    ],
)


@pytest.mark.parametrize("worker", [pytest.param("prefork", marks=QUICK), THREADS], indirect=True)
def test_a_skipped_run_is_revoked_and_the_holder_is_named(monitor, worker, history, label):
    holder = hold.apply_async((label,), queue=worker.worker_queue)
    history.wait_for_starts(label)

    skipped = hold.apply_async((label,), queue=worker.worker_queue).id

    monitor.wait_until(lambda: monitor.events_of(skipped), "monitors learn that it was refused")
    monitor.wait_until(
        lambda: monitor.state.tasks[skipped].state == states.REVOKED, "it is seen as revoked"
    )
    (event,) = monitor.events_of(skipped)
    assert (event["type"], event["outcome"]) == ("singleton-refused", "skip")
    assert event["limit"] == 1
    assert (event["holder"], event["hostname"]) == (holder.id, worker.hostname())


def test_a_run_that_waits_is_reported_once_and_ends_as_succeeded(monitor, worker, history, label):
    hold_in_line.apply_async((label,), queue=worker.worker_queue)
    history.wait_for_starts(label)

    waiting = run_in_line.apply_async((label,), queue=worker.worker_queue)
    monitor.wait_until(lambda: monitor.events_of(waiting.id), "monitors learn that it waits")
    open_gate(label)
    waiting.get(timeout=DEADLINE)

    monitor.wait_until(
        lambda: monitor.state.tasks[waiting.id].state == states.SUCCESS, "it is seen as succeeded"
    )
    assert [event["outcome"] for event in monitor.events_of(waiting.id)] == ["wait"]


def test_a_run_that_has_lost_its_lease_is_reported(monitor, worker, history, label, lock_server):
    result = stop_when_lost.apply_async((label,), queue=worker.worker_queue)
    history.wait_for_starts(label)

    with lock_server.client() as client:
        client.delete(stop_when_lost.lock(label).key)

    monitor.wait_until(lambda: monitor.events_of(result.id), "monitors learn that it was lost")
    assert [event["type"] for event in monitor.events_of(result.id)] == ["singleton-lost"]
