"""An order whose result is stored is not done again, even if its release is lost."""

from __future__ import annotations

from unittest.mock import patch
from uuid import uuid4

import pytest
from celery import group

from celery_singleton_lock import DuplicateTaskError
from support.contract.scope_fleet import dies, dies_once_it_is_stored

pytestmark = pytest.mark.quick

ORDER = "gig", "Bob's"
KEYED = {"lock_idempotency_key": "order"}
SILENT, EXPIRED = 5.0, 31.0

REPEATS = {
    "delay": lambda buy, first: buy.delay(*ORDER),
    "by name": lambda buy, first: buy.app.send_task(buy.name, ORDER),
    "own id": lambda buy, first: buy.apply_async(ORDER, task_id=str(uuid4())),
    "same id": lambda buy, first: buy.apply_async(ORDER, task_id=first.id),
    "group": lambda buy, first: group([buy.si(*ORDER)]).delay()[0],
}
#: On the other stores, that much time would really have to pass.
WITH_STOPPED_CLOCK = pytest.mark.parametrize("store_setup", ["memory", "redis"], indirect=True)


@pytest.fixture
def office(box_office):
    return box_office(**KEYED)


def place(office, body):
    office.script = [body]
    first = office.buy.delay(*ORDER)
    office.run_in_other_slot()
    return first


def with_lost_release(task):
    """As a kill in ``on_success``: the result is stored, but nothing releases the lock."""
    run = task.request.singleton_run
    run.locks.forget(run._hold)
    run.locks.stop_renewing(run.own_lease)
    dies_once_it_is_stored(task)
    return "seat 7"


def killed_in_its_body(task):
    with_lost_release(task)
    dies(task)


def fails(task):
    raise ConnectionError


def fails_with_lost_release(task):
    with_lost_release(task)
    fails(task)


@WITH_STOPPED_CLOCK
@pytest.mark.parametrize("after", [SILENT, EXPIRED, 3600.0])
@pytest.mark.parametrize("how", REPEATS)
def test_a_repeat_gets_the_stored_result(office, let_time_pass, how, after):
    first = place(office, with_lost_release)
    let_time_pass(after)

    repeat = REPEATS[how](office.buy, first)
    if office.queued():
        office.run()
        let_time_pass(EXPIRED)
        office.run_all()

    assert (repeat.get(timeout=1), office.ran) == ("seat 7", ["Bob's"])


def test_it_does_so_on_each_store_if_an_operator_has_freed_the_lock(office):
    place(office, with_lost_release)
    key = office.buy.lock(*ORDER).key
    assert office.store.force_release(key, office.store.holder(key))

    repeat = office.buy.delay(*ORDER)
    office.run_all()

    assert (repeat.get(timeout=1), office.ran) == ("seat 7", ["Bob's"])


@pytest.mark.parametrize("store_setup", ["redis"], indirect=True)  # its clock is the real one
@pytest.mark.parametrize("options", [KEYED, {"lock_duplicate_window": 1000}])
def test_delay_answers_at_once_while_the_holder_is_silent(box_office, let_time_pass, options):
    office = box_office(**options, lock_scope="one_in_total")
    first = place(office, with_lost_release)
    let_time_pass(SILENT)

    assert (office.buy.delay(*ORDER).id, office.queued()) == (first.id, 0)


@WITH_STOPPED_CLOCK
def test_from_then_on_the_success_is_recorded(office, let_time_pass):
    first = place(office, with_lost_release)
    let_time_pass(EXPIRED)
    office.buy.delay(*ORDER)
    office.run_all()

    assert (office.buy.delay(*ORDER).id, office.queued()) == (first.id, 0)


@WITH_STOPPED_CLOCK
@pytest.mark.parametrize("after", [SILENT, EXPIRED])
def test_the_same_key_with_other_arguments_is_not_done_either(box_office, let_time_pass, after):
    office = box_office(lock_idempotency_key="event")
    place(office, with_lost_release)
    let_time_pass(after)

    other = office.buy.delay("gig", "Cy's")
    let_time_pass(EXPIRED)
    office.run_all()

    assert (type(other.result), office.ran) == (DuplicateTaskError, ["Bob's"])


@WITH_STOPPED_CLOCK
@pytest.mark.parametrize("body", [killed_in_its_body, fails_with_lost_release])
def test_without_a_stored_success_the_repeat_runs(office, let_time_pass, body):
    place(office, body)
    let_time_pass(SILENT)

    repeat = office.buy.delay(*ORDER)
    let_time_pass(EXPIRED)
    office.run_all()

    assert (repeat.get(timeout=1), office.ran) == ("Bob's", ["Bob's"] * 2)


@WITH_STOPPED_CLOCK
def test_a_call_after_the_window_runs(office, let_time_pass):
    place(office, with_lost_release)
    let_time_pass(EXPIRED)

    office.buy.apply_async(ORDER, countdown=office.buy.lock_duplicate_window + 60)
    office.run_all()

    assert office.ran == ["Bob's"] * 2


@WITH_STOPPED_CLOCK
def test_a_later_lost_release_is_covered_too(office, let_time_pass):
    place(office, killed_in_its_body)
    let_time_pass(EXPIRED)
    place(office, with_lost_release)
    let_time_pass(EXPIRED)

    repeat = office.buy.delay(*ORDER)
    office.run_all()

    assert (repeat.get(timeout=1), office.ran) == ("seat 7", ["Bob's"] * 2)


@WITH_STOPPED_CLOCK
def test_so_is_one_of_a_call_after_the_window(office, let_time_pass):
    place(office, with_lost_release)
    let_time_pass(EXPIRED)
    later = {"countdown": office.buy.lock_duplicate_window + 60}
    office.script = [with_lost_release]
    office.buy.apply_async(ORDER, **later)
    office.run_in_other_slot()
    let_time_pass(EXPIRED)

    office.buy.apply_async(ORDER, **later)
    office.run_all()

    assert office.ran == ["Bob's"] * 2


@WITH_STOPPED_CLOCK
def test_a_repeat_waits_if_the_result_backend_is_down(office, let_time_pass):
    place(office, with_lost_release)
    let_time_pass(EXPIRED)
    repeat = office.buy.delay(*ORDER)

    with patch.object(office.buy.backend, "get_task_meta", side_effect=ConnectionError):
        office.run()
    office.run_all()

    assert (repeat.get(timeout=1), office.ran) == ("seat 7", ["Bob's"])


@pytest.mark.parametrize("store_setup", ["redis"], indirect=True)
@pytest.mark.parametrize(("body", "left"), [(fails, 0), (str, 0), (killed_in_its_body, 1)])
def test_only_a_lost_release_leaves_a_start_behind(office, redis_server, let_time_pass, body, left):
    place(office, body)
    let_time_pass(EXPIRED)

    assert len(redis_server.client().keys("*:started")) == left
    assert list(office.store.statuses("singleton:")) == []
