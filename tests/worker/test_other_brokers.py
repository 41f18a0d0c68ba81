"""Real workers on brokers that are not supported: no waiting run is lost in a deploy."""

from __future__ import annotations

import pytest

from support.apps.worker_app import add, run_in_line, run_in_line_late
from support.tasks.other_transports import NOLOAD, url_of
from support.waiting import DEADLINE, wait_until
from support.worker.tiers import SLOW, row

pytestmark = pytest.mark.filterwarnings(NOLOAD)

ROUTE = {"exchange": "shop", "routing_key": "order.new"}


@pytest.mark.parametrize(
    ("broker", "pool", "task"),
    [
        ("pubsub", "prefork", run_in_line),
        row(SLOW, "kafka", "prefork", run_in_line_late),
        row(SLOW, "kafka", "threads", run_in_line),
        row(SLOW, "database", "threads", run_in_line_late),
    ],
)
def test_runs_that_wait_for_their_lock_or_their_eta_survive_a_warm_shutdown(
    start_worker, new_app, history, new_label, tmp_path, broker, pool, task
):
    settings = {
        "broker_url": url_of(broker, tmp_path),
        "include": ["support.tasks.other_transports"],
        "task_default_queue": "orders",
        "task_queues": {"orders": ROUTE},
        "worker_enable_remote_control": False,
    }
    worker, sender = start_worker(pool=pool, **settings), new_app(**settings)
    label = new_label()

    with task.lock(label):
        results = [sender.send_task(task.name, (label,), **ROUTE) for _ in range(3)]
        first = f"[{results[0].id}] received"
        wait_until(lambda: worker.logs().count(first) == 2, "the first run was requeued")
        delayed = sender.send_task(task.name, (label,), countdown=10 * DEADLINE, **ROUTE)
        assert sender.send_task(add.name, (1, 2), **ROUTE).get(timeout=DEADLINE) == 3
        worker.kill("SIGTERM")
        worker.container.wait_for_exit()
    successor = start_worker(pool=pool, **settings)

    assert [result.get(timeout=DEADLINE) for result in results] == [label] * 3
    successor.wait_for_log(f"[{delayed.id}] received")
    assert len(history.runs(label)) == 3
    assert worker.logs().count("is untested") == 1
    assert "Could not requeue a task" not in worker.logs()
