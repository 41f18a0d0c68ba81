"""A holder that keeps calls from running is reported if it takes too long, and only then."""

from __future__ import annotations

from unittest.mock import patch

import click
import pytest

from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.app.this_worker import THIS_WORKER
from support.contract.scope_fleet import dies
from support.contract.stopped_stores import show_everywhere

HOUR = 3600


@pytest.fixture
def store_and_clock(new_stopped_store):
    return new_stopped_store()


@pytest.fixture
def store(store_and_clock):
    return store_and_clock[0]


@pytest.fixture
def clock(store_and_clock, monkeypatch):
    return show_everywhere(store_and_clock[1], monkeypatch)


@pytest.fixture
def new_office(box_office, clock):
    def new_office(conf=None, **options):
        usual = {"on_conflict": "skip", "lock_ttl": 100 * HOUR}
        return box_office(conf, **usual | options)

    with patch.object(AppLocks, "start_renewing"):  # or the lock would be re-entrant
        yield new_office


@pytest.fixture
def warnings_after(clock, caplog):
    """Lets time pass, sends three calls, and returns the warnings that they have caused."""

    def warnings_after(office, seconds, **options):
        clock.advance(seconds)
        caplog.clear()
        for _ in range(3):
            office.buy.apply_async(("gig", 1), **options)
        for _ in range(office.queued()):
            office.run()
        return [record.message for record in caplog.records if record.levelname == "WARNING"]

    return warnings_after


def hang(office, task=None):
    office.script = [dies]
    result = (task or office.buy).delay("gig", 1)
    office.run()
    return result.id


@pytest.mark.parametrize(
    "options",
    [
        *({"on_conflict": policy} for policy in ("skip", "fail", "wait", "join")),
        {"on_conflict": "rerun", "acks_late": True, "reject_on_worker_lost": True},
        {"lock_scope": "one_in_total"},
        {"lock_scope": "one_queued_one_running", "on_conflict": "wait"},
        {"lock_duplicate_window": 45},
        {"lock_limit": lambda event, order: 1},
    ],
)
def test_it_is_reported_once_an_hour_and_keeps_its_lock(new_office, warnings_after, options):
    office = new_office(time_limit=60, **options)
    task_id = hang(office)

    assert warnings_after(office, 60) == []
    (warning,) = warnings_after(office, 10)
    assert warnings_after(office, 10) == []
    assert len(warnings_after(office, HOUR)) == 1

    assert "has been running for 70 s, but should have ended within 60 s" in warning
    assert warning.endswith(f"control terminate SIGKILL {task_id}")
    assert (office.buy.holder("gig", 1).task_id, office.ran) == (task_id, [1])


@pytest.mark.parametrize(
    ("of_app", "of_worker", "of_task", "of_call", "allowed"),
    [
        ({}, None, {}, {}, HOUR),
        ({"task_time_limit": 60}, None, {}, {}, 60),
        ({"task_time_limit": "sixty"}, None, {}, {}, HOUR),
        ({"task_soft_time_limit": 50}, None, {}, {}, 50),
        ({"task_time_limit": 60}, None, {"soft_time_limit": 10}, {}, 60),
        ({"task_time_limit": 60}, None, {"time_limit": 5 * HOUR}, {}, 5 * HOUR),
        ({}, 600, {}, {}, 600),
        ({}, None, {"time_limit": 60}, {"time_limit": 600}, 600),
        ({}, None, {"time_limit": 60}, {"time_limit": 10}, 60),
    ],
)
@pytest.mark.parametrize("scope", ["one_running", "one_in_total"])
def test_which_limit_counts(
    new_office, warnings_after, scope, of_app, of_worker, of_task, of_call, allowed
):
    office = new_office(of_app, lock_scope=scope, **of_task)
    THIS_WORKER.get(office.app).default_limits = of_worker, None
    hang(office)
    THIS_WORKER.get(office.app).name = office.buy.holder("gig", 1).worker

    assert warnings_after(office, allowed, **of_call) == []
    assert len(warnings_after(office, 2, **of_call)) == 1


def test_the_time_limit_of_this_worker_does_not_apply_to_another(new_office, warnings_after):
    office = new_office()
    THIS_WORKER.get(office.app).default_limits = 60, None
    hang(office)

    assert warnings_after(office, HOUR) == []


def test_a_slower_task_that_shares_the_lock_gets_its_own_time(new_office, warnings_after):
    office = new_office(time_limit=60)
    hang(office, office.define("audit", time_limit=600, lock_ttl=HOUR))

    assert warnings_after(office, 600) == []
    assert len(warnings_after(office, 2)) == 1


def test_a_workflow_may_take_longer_than_its_first_task(new_office, warnings_after):
    office = new_office(time_limit=60, lock_scope="workflow")
    task_id = hang(office)

    assert warnings_after(office, HOUR) == []
    (warning,) = warnings_after(office, 2)
    assert warning.endswith(f"singleton why {task_id}")


def test_a_manual_lock_gets_an_hour(new_office, warnings_after):
    office = new_office(time_limit=60)
    with office.buy.lock("gig", 1):
        assert warnings_after(office, HOUR) == []
        (warning,) = warnings_after(office, 2)

    assert "It is a manual lock" in warning


@pytest.mark.parametrize("options", [{"lock_on_retry": "hold"}, {"lock_scope": "one_in_total"}])
def test_each_attempt_has_its_own_time(new_office, warnings_after, options):
    office = new_office(time_limit=60, **options)
    office.script = [lambda task: task.retry(countdown=600), dies]
    office.buy.delay("gig", 1)
    office.run()
    retry = office.take()

    assert warnings_after(office, 600) == []
    office.run(retry)
    assert warnings_after(office, 60) == []
    assert len(warnings_after(office, 2)) == 1


@pytest.mark.parametrize("option", ["lock_min_hold_from_start", "lock_duplicate_window"])
@pytest.mark.parametrize("scope", ["one_running", "one_in_total"])
def test_a_run_that_has_ended_is_not_reported(new_office, warnings_after, option, scope):
    office = new_office(time_limit=60, lock_scope=scope, **{option: 5 * HOUR})

    assert warnings_after(office, 0) == warnings_after(office, 2 * HOUR) == []
    assert office.ran == [1]


def test_the_command_does_not_name_the_app_of_a_web_server(new_office, warnings_after):
    office = new_office(time_limit=60, lock_scope="one_in_total")
    office.app.main = "shop"
    hang(office)

    with click.Context(click.Command("uvicorn")) as server:
        server.params["app"] = "site:api"
        (warning,) = warnings_after(office, 70)

    assert "celery -A shop control" in warning
