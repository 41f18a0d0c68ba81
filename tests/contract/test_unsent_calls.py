"""If a publish fails, the duplicates that were given its task id get that error (R6)."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

import pytest
from kombu.exceptions import EncodeError, OperationalError

from celery_singleton_lock.publishing import unsent
from support.waiting import DEADLINE, wait_until

pytestmark = pytest.mark.quick

CALL = "gig", "Bob's"
KEYED = {"lock_idempotency_key": "order"}
DEDUPLICATING = {
    "order": KEYED,
    "unique": {"lock_scope": "one_in_total", "on_conflict": "skip"},
    "in line": {"lock_scope": "one_in_total"},
    "one ahead": {"lock_scope": "one_queued_one_running"},
}


def click_twice(office, error, before_error=lambda send: None):
    """Returns the result of a second click during the first one, whose publish then fails."""
    second = []
    send_task = office.app.send_task

    def fail(*args, **kwargs):
        with ThreadPoolExecutor(1) as pool:
            second.append(pool.submit(office.buy.delay, *CALL).result())
        before_error(lambda: send_task(*args, **kwargs))
        raise error

    with patch.object(office.app, "send_task", fail), pytest.raises(type(error)):
        office.buy.delay(*CALL)
    assert second[0].is_duplicate
    return second[0]


@pytest.mark.parametrize("name", DEDUPLICATING)
@pytest.mark.parametrize(
    ("error", "passed_on"),
    [
        (OperationalError("down"), OperationalError),
        (EncodeError("no JSON"), EncodeError),
        (SystemExit(1), OperationalError),
    ],
)
def test_the_duplicate_gets_the_error_and_the_next_call_runs(box_office, name, error, passed_on):
    office = box_office(**DEDUPLICATING[name])

    second = click_twice(office, error)

    with pytest.raises(passed_on):
        second.get(timeout=DEADLINE, interval=0.01)
    third = office.buy.delay(*CALL)
    office.run()
    assert third.result == "Bob's"


def test_it_gets_the_error_once_the_result_backend_is_back(box_office, monkeypatch):
    monkeypatch.setattr(unsent, "BRIEF_WAIT", 0.0)
    office = box_office(**KEYED)

    with patch.object(type(office.app.backend), "set", side_effect=ConnectionError) as store:
        second = click_twice(office, OperationalError("down"))
        wait_until(lambda: store.called, "the backend has failed")

    wait_until(second.failed, "the error is stored")


@pytest.mark.parametrize("runs", ["before the error", "after it"])
def test_a_message_that_gets_through_all_the_same_has_the_last_word(box_office, runs):
    office = box_office(**KEYED)
    backend = type(office.app.backend)

    def get_through(send):
        send()
        if runs == "before the error":
            office.run()

    # Unlike this backend, a database would overwrite a success.
    with patch.object(backend, "mark_as_failure", wraps=office.app.backend.mark_as_failure) as fail:
        second = click_twice(office, OperationalError("no confirmation"), get_through)
        wait_until(lambda: office.buy.AsyncResult(second.id).ready(), "it has an outcome")
    office.run_all()

    assert fail.called is (runs == "after it")
    assert second.result == "Bob's"


def test_nothing_is_stored_for_a_task_that_ignores_its_results(box_office):
    office = box_office(ignore_result=True, **KEYED)

    second = click_twice(office, OperationalError("down"))

    assert office.app.backend.get_state(second.id) == "PENDING"
