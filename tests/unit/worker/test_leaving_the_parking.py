"""What a run takes along when it is no longer parked, and what a lost connection leaves behind."""

from __future__ import annotations

import os
import time
from unittest.mock import Mock

import pytest

from celery_singleton_lock.messages.headers import Waiting
from support.unit.parked_fleet import Fleet, WaitReporter, without_threads

pytestmark = pytest.mark.usefixtures(without_threads.__name__)

WAITED = 60.0


@pytest.fixture
def worker(store, clock):
    """With one run that has the lock, and a parked one that has waited for ``WAITED`` seconds."""
    fleet = Fleet(store, clock, [2])
    (worker,) = fleet.workers
    fleet.queue += [(0, Waiting()), (1, Waiting(since=time.time() - WAITED))]
    fleet.delivers_to(worker)
    worker.works()
    fleet.delivers_to(worker)
    return worker


def test_a_run_that_is_taken_out_of_its_line_keeps_the_time_that_it_has_waited(worker):
    """Otherwise each move to the broker would start its ``lock_wait_timeout`` again."""
    (run,) = worker.parking.parked()

    assert worker.parking.take_out(run)

    assert run.request.waiting.seconds() >= WAITED


def test_a_run_that_is_taken_out_during_a_pause_begins_its_wait_anew(worker, monkeypatch):
    (run,) = worker.parking.parked()
    monkeypatch.setattr(WaitReporter, "is_out_of_reach", lambda *_: True)

    assert worker.parking.take_out(run)

    assert run.request.waiting.seconds() == 0


def test_a_run_that_goes_to_the_pool_during_a_pause_keeps_its_time(worker, monkeypatch):
    """It asks the store from there, and the pause may be over by then."""
    (request,) = worker.parked
    monkeypatch.setattr(WaitReporter, "is_out_of_reach", lambda *_: True)

    worker.parking.send_without_lock(request)

    assert request in worker.in_pool
    assert request.waiting.seconds() >= WAITED


def test_a_lost_connection_leaves_no_pipe_open_or_in_the_event_loop(worker):
    """Each connection has its own, so a worker would run out of file descriptors."""
    worker.hub = Mock()
    worker.parking.attach_to_loop(worker.hub)
    pipe = worker.hub.add_reader.call_args.args[0]

    worker.parking.close()

    worker.hub.remove_reader.assert_called_once_with(pipe)
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(pipe)
