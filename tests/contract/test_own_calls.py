"""A task's call of itself either runs, or gets a warning whose remedy makes it run."""

from __future__ import annotations

import pytest

from celery_singleton_lock.body import conflict

WINDOW = {"lock_duplicate_window": 60}
OPTIONS = {
    "skip": {"on_conflict": "skip"},
    "join": {"on_conflict": "join"},
    "callable": {"on_conflict": lambda conflict: "skip"},
    "unique": {"on_conflict": "skip", "lock_scope": "one_in_total"},
    "limit": {"on_conflict": "skip", "lock_limit": lambda event, order: 1},
    "periodic": {"on_conflict": "skip", **WINDOW},
}
AFTER_A_SUCCESS = {
    "periodic": OPTIONS["periodic"],
    "order": {"lock_scope": "one_in_total", **WINDOW},
    "idempotency key": {"lock_idempotency_key": "order", **WINDOW},
}


@pytest.fixture(autouse=True)
def no_waiting(monkeypatch):
    monkeypatch.setattr(conflict, "MAX_BLOCKING_WAIT", 0.01)


def warnings(caplog):
    return [line for line in caplog.messages if "which has sent it" in line]


@pytest.mark.parametrize("options", OPTIONS.values(), ids=OPTIONS)
def test_calls_that_arrive_while_their_sender_runs_get_one_warning(box_office, caplog, options):
    office = box_office(**options)

    def call_itself(task):
        for _ in range(2):
            task.delay("gig", 1)
            message = office.take()
            office.run_in_other_slot(message)

    office.script = [call_itself]
    first = office.buy.delay("gig", 1)
    office.run()

    (warning,) = warnings(caplog)
    assert first.id in warning
    assert ("countdown=60" in warning) == ("lock_duplicate_window" in options)
    assert office.ran == [1]


@pytest.mark.parametrize("options", AFTER_A_SUCCESS.values(), ids=AFTER_A_SUCCESS)
@pytest.mark.parametrize(
    ("order", "countdown", "is_dropped"), [(1, None, True), (1, 60, False), (2, None, False)]
)
def test_a_last_step_within_the_window_gets_a_warning_too(
    box_office, caplog, options, order, countdown, is_dropped
):
    office = box_office(**options)
    office.script = [lambda task: task.apply_async(("gig", order), countdown=countdown).id]

    office.buy.delay("gig", 1)
    office.run_all()

    assert len(warnings(caplog)) == is_dropped
    assert office.ran == ([1] if is_dropped else [1, order])


def test_and_so_does_one_within_the_minimum_hold(box_office, caplog):
    office = box_office(on_conflict="skip", lock_min_hold_from_start=60)
    office.script = [lambda task: task.delay("gig", 1).id]

    office.buy.delay("gig", 1)
    office.run_all()

    (warning,) = warnings(caplog)
    assert "countdown=60" in warning


@pytest.mark.parametrize("options", OPTIONS.values(), ids=OPTIONS)
def test_any_other_duplicate_gets_none(box_office, caplog, options):
    office = box_office(**options)
    office.script = [lambda task: office.run_in_other_slot() and None]

    for task_id in "first", "second":
        office.buy.apply_async(("gig", 1), task_id=task_id)
    office.run()

    assert (office.ran, warnings(caplog)) == ([1], [])
