"""R7: a run that cannot ask for its lock is not run and not lost."""

from __future__ import annotations

import signal

import celery
import pytest

from support.apps.worker_app import run, run_late
from support.patience import patient
from support.waiting import DEADLINE, wait_until
from support.worker.tiers import SLOW

OUTAGE_WARNING = "Until it recovers, tasks are requeued"


@pytest.mark.parametrize("task", [run, pytest.param(run_late, marks=SLOW)])
def test_a_run_waits_in_its_queue_until_the_store_is_back(
    start_worker, private_server, history, label, task
):
    worker = start_worker(concurrency=1, singleton_store_url=patient(private_server.url()))
    private_server.kill()
    results = [task.apply_async((f"{label}{n}",), queue=worker.worker_queue) for n in range(5)]
    worker.wait_for_log(OUTAGE_WARNING)
    wait_until(lambda: worker.logs().count("ignored") >= 5, "all five were requeued")
    assert history.runs(*(f"{label}{n}" for n in range(5))) == []

    private_server.restart()

    assert [result.get(timeout=DEADLINE) for result in results] == [f"{label}{n}" for n in range(5)]
    assert worker.logs().count(OUTAGE_WARNING) == 1, "one warning per outage"
    assert worker.logs().count("is available again") == 1


def test_a_store_that_takes_commands_and_does_not_answer_loses_no_run(
    start_worker, private_server, history, label, held_locks
):
    worker = start_worker(concurrency=2, singleton_store_url=private_server.url())
    private_server.process.send_signal(signal.SIGSTOP)
    try:
        result = run.apply_async((label,), queue=worker.worker_queue)
        worker.wait_for_log(OUTAGE_WARNING)
    finally:
        private_server.process.send_signal(signal.SIGCONT)

    # What was sent is carried out late: the lock is taken, and released, by nobody's run.
    assert result.get(timeout=DEADLINE) == label
    assert len(history.runs(label)) == 1
    wait_until(lambda: not held_locks(), "the lock is gone")


@pytest.fixture
def stranded_worker(app, start_worker, private_server, broker_server, label):
    """Has a run in its slot, and nowhere else, while its store and its broker are down."""
    worker = start_worker(
        concurrency=1,
        singleton_store_url=patient(private_server.url()),
        broker_url=broker_server.url(),
    )
    # The store only hangs at first: a run that learns of the outage before the broker is gone
    # would be requeued.
    private_server.process.send_signal(signal.SIGSTOP)
    try:
        with app.connection(broker_server.url()) as connection:
            run.apply_async((label,), queue=worker.worker_queue, connection=connection)
        worker.wait_for_log("received")
        with broker_server.client() as client:
            wait_until(lambda: not client.exists("unacked"), "the message is acknowledged")
        broker_server.kill()
    finally:
        private_server.kill()
    worker.wait_for_log(OUTAGE_WARNING)
    return worker


def test_with_the_broker_down_too_a_run_waits_in_its_slot(
    stranded_worker, private_server, history, label
):
    assert history.runs(label) == []

    private_server.restart()

    history.wait_for_ends(label)


@SLOW
def test_a_worker_stopped_with_store_and_broker_down_logs_the_early_acked_run_as_lost(
    stranded_worker, history, label
):
    worker = stranded_worker

    worker.container.kill("SIGTERM")
    worker.wait_for_log("is lost")
    if celery.VERSION >= (5, 6):  # before, Celery looks for its broker for half a minute first
        worker.container.wait_for_exit()

    (line,) = [line for line in worker.logs().splitlines() if "is lost" in line]
    assert f"args=['{label}']" in line
    assert history.runs(label) == []
