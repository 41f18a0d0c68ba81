"""How a body ends after ``lease.check()`` has raised the interruption in one of its threads."""

from __future__ import annotations

import inspect
from concurrent.futures import ThreadPoolExecutor

import pytest

from celery_singleton_lock import LeaseLostError
from celery_singleton_lock.body.work import Work
from celery_singleton_lock.callers.results import Interrupted

pytestmark = pytest.mark.by_version


@pytest.fixture
def run_body(new_lease):
    """Runs a body that checks its lease in a thread, and then raises an error of its own."""

    def run_body(error, is_interrupted):
        lease = new_lease()
        lease.acquire()
        work = Work({})
        with work.around_body(lease):
            if is_interrupted:
                work.holds_back(finished_frame())
            with ThreadPoolExecutor(1) as pool:
                cause = pool.submit(lease.check).exception()
            raise error from cause

    return run_body


def finished_frame():
    """A frame without callers, or the variables of pytest would count as those of the body."""
    (frame,) = (inspect.currentframe() for _ in range(1))
    return frame


def test_a_body_that_wraps_the_interruption_in_another_error_ends_as_interrupted(run_body):
    with pytest.raises(Interrupted):
        run_body(RuntimeError("a thread has failed"), is_interrupted=True)


def test_a_body_that_was_not_interrupted_fails_with_its_own_error(run_body):
    with pytest.raises(RuntimeError, match="a thread has failed"):
        run_body(RuntimeError("a thread has failed"), is_interrupted=False)


def test_an_interruption_does_not_hide_that_the_lease_was_lost(run_body):
    lost = LeaseLostError()

    with pytest.raises(LeaseLostError) as raised:
        run_body(lost, is_interrupted=True)

    assert raised.value is lost
