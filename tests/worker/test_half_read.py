"""A prefork worker's loop ends while it has read only a part of what a child reports."""

from __future__ import annotations

import time
from contextlib import contextmanager

import pytest

from support.apps.worker_app import add, open_gate
from support.asking import command
from support.tasks.ending_tasks import end_late
from support.waiting import DEADLINE, wait_until
from support.worker.safe_kills import children_of, main_of, suspended

pytestmark = pytest.mark.by_version


@pytest.fixture
def worker(start_worker, kill_settings):
    return start_worker(concurrency=1, **kill_settings | {"broker_transport_options": {}})


@pytest.fixture
def half_read(worker, sender, history, label):
    """A block in which the worker has read a part of a child's report, and the child is stopped."""

    @contextmanager
    def half_read():
        result = sender.send_task(end_late.name, (label, "body: wait, raise a large error"))
        history.wait_for_starts(label)
        wait_until(lambda: command(sender, worker.hostname(), "active"), "the worker knows of it")
        main = main_of(worker)
        main.suspend()
        open_gate(label)
        result.get(timeout=DEADLINE, propagate=False)
        time.sleep(1)  # for the child to fill its pipe
        with suspended(main.children()):
            main.resume()
            command(sender, worker.hostname(), "ping")  # by now its loop has read that part
            yield
            time.sleep(2)  # for the loop to end

    return half_read


def test_a_worker_that_stops_acknowledges_the_run(worker, half_read, broker_server, kill_settings):
    with half_read():
        worker.kill("SIGTERM")
    worker.container.wait_for_exit()

    with broker_server.client() as client:
        assert client.exists("unacked", kill_settings["task_default_queue"]) == 0


def test_a_worker_that_reconnects_goes_on_with_the_same_child(
    worker, half_read, broker_server, sender
):
    children = children_of(worker)

    with half_read():
        broker_server.kill()
    broker_server.restart()
    worker.wait_for_log("Connection to broker lost")

    assert sender.send_task(add.name, (1, 2)).get(timeout=DEADLINE) == 3
    assert children_of(worker) == children
