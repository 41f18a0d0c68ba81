"""``why`` in the seconds in which the store's line and the workers disagree."""

from __future__ import annotations

import json
from unittest.mock import Mock

import pytest
from celery import states

from celery_singleton_lock.locking.stores.base import Claimant, Parked, ParkedRun, Place
from support.contract.both_stores import store_by_real_clock as store
from support.reserving import reserve_as_before
from support.unit.cli_of_one_app import HERE, THERE, app, singleton_says, take

__all__ = ["app", "singleton_says", "store", "take"]


SILENT = "That worker is not responding. If it has crashed, the broker will redeliver the task"
GONE = "That worker responds, but no longer has this task"
UNKNOWN = "Could not ask that worker, because the broker is unreachable"


def has_parked(key, number):
    """What a worker answers if the run waits there."""
    return {"key": key, "number": number, "arrival": number}


@pytest.fixture
def key(take, store):
    """A lock that is held. The store says that the worker THERE has parked "run" for it."""
    key = take("holder")
    store.park([Parked(key, "old", THERE, 9, [ParkedRun(1, "by-run", "run")], in_all=1)])
    return key


@pytest.fixture
def why(singleton_says):
    """Asks for the run; gives the remarks on its worker, and the JSON."""

    def why():
        code, said = singleton_says("why", "run")
        found = json.loads(singleton_says("why", "run", "--json")[1])
        assert (code, found["state"]) == (0, "waiting")
        return [remark for remark in (SILENT, GONE, UNKNOWN) if remark in said], found

    return why


@pytest.mark.parametrize(
    ("worker", "expected"), [("alive", []), ("dead", [SILENT]), ("started again", [GONE])]
)
def test_the_worker_is_asked_whether_it_still_has_the_run(app, key, why, worker, expected):
    app.control.say["singleton_parked"] = {
        "alive": {THERE: has_parked(key, 1)},
        "dead": {},
        "started again": {THERE: {}},
    }[worker]

    remarks, found = why()

    assert (remarks, found["at"], found["is_in_doubt"]) == (expected, THERE, bool(expected))


@pytest.mark.parametrize("worker", [HERE, THERE], ids=["another worker", "the same name"])
@pytest.mark.parametrize("listed", ["run", "other"], ids=["listed", "only counted"])
@pytest.mark.parametrize("number", [1, 5], ids=["its old number", "a new number"])
def test_a_redelivered_run_is_found_at_its_new_place(app, store, key, why, worker, listed, number):
    runs, in_all = [ParkedRun(number, "again", listed)], 1 if listed == "run" else 2
    store.park([Parked(key, "new", worker, 10, runs, in_all=in_all)])
    app.control.say["singleton_parked"] = {worker: has_parked(key, number)}

    remarks, found = why()

    assert (remarks, found["at"], found["since"]) == ([], worker, number / 1_000_000)
    assert found["number"] == 1  # it does not stand behind itself


@pytest.mark.parametrize(("place", "how"), [(Place(5), "awake"), (Place(5, due_in=60.0), "queued")])
def test_a_run_that_is_no_longer_parked_is_found_where_it_waits(take, key, why, place, how):
    take("run", place=place)

    remarks, found = why()

    assert (remarks, found["at"], found["how"]) == ([], HERE, how)


@pytest.mark.parametrize("is_reserved", [False, True], ids=["plain", "with a reservation"])
@pytest.mark.parametrize("by_id", [True, False], ids=["Celery 5.7", "older"])
def test_a_run_that_is_parked_but_not_reported_yet_waits_for_its_lock(
    app, store, take, why, by_id, is_reserved
):
    """Celery shows it as it shows a run with an eta."""
    key, message = take("holder"), {"id": "run", "name": "buy", "args": ["anvil"], "kwargs": {}}
    if is_reserved:
        reserve_as_before(store, key[:-4] + "0000", Claimant("run", HERE, 1), 60.0)
    app.control.say["query_task"] = {THERE: {"run": ("scheduled", message)} if by_id else {}}
    app.control.say["scheduled"] = {THERE: [{"request": message}]}
    app.control.say["singleton_parked"] = {THERE: has_parked(key, 1)}

    remarks, found = why()

    assert (remarks, found["at"], found["how"], found["number"]) == ([], THERE, "parked", 1)


def test_why_reports_the_result_of_a_run_that_has_ended_elsewhere(
    app, key, singleton_says, request
):
    app.backend.store_result("run", None, states.REVOKED)
    request.addfinalizer(lambda: app.backend.forget("run"))  # the cache is the whole process's

    said = singleton_says("why", "run")[1]

    assert "A result is stored under its id:\n    The task finished with state REVOKED" in said


def test_without_the_broker_the_store_still_shows_the_place(app, key, why):
    app.control.inspect = Mock(side_effect=ConnectionRefusedError("away"))

    remarks, found = why()

    assert (remarks, found["at"], found["is_in_doubt"]) == ([UNKNOWN], THERE, True)


def test_without_the_result_backend_the_store_still_shows_the_place(app, key, why, monkeypatch):
    monkeypatch.setattr(app.backend, "get", Mock(side_effect=ConnectionRefusedError("away")))

    remarks, found = why()

    assert (remarks, found["at"], found["is_in_doubt"]) == ([SILENT], THERE, True)


def test_an_unresponsive_worker_is_queried_only_once(app, key, singleton_says):
    app.control.inspect = Mock(wraps=app.control.inspect)

    singleton_says("why", "run")

    asked = [call.args[0] for call in app.control.inspect.call_args_list]
    assert asked == [[THERE], None, [HERE]]  # then whether any worker is running, and the holder's


def test_other_workers_are_not_queried_if_the_runs_own_worker_has_it(
    app, store, key, singleton_says
):
    store.park([Parked(key, "late", "celery@late", 10, [ParkedRun(5, "by-z", "z")], in_all=20)])
    app.control.say["singleton_parked"] = {THERE: has_parked(key, 1)}
    app.control.inspect = Mock(wraps=app.control.inspect)

    singleton_says("why", "run")

    asked = {worker for call in app.control.inspect.call_args_list for worker in call.args[0]}
    assert asked == {HERE, THERE}
