"""An outcome stays as it was stored, and one that is ignored is never read."""

from __future__ import annotations

from functools import partial
from unittest.mock import patch
from uuid import uuid4

import pytest
from celery.exceptions import Ignore

from support.contract.scope_fleet import dies

pytestmark = [pytest.mark.quick, pytest.mark.by_version]

CALL = "gig", "Bob's"
KEYED = {"lock_idempotency_key": "order"}


def with_own_id(office):
    return office.buy.apply_async(CALL, task_id=str(uuid4()))


def stores(state, task):
    task.update_state(state=state, meta="paid")
    raise Ignore


def stores_directly(task):
    task.backend.mark_as_done(task.request.id, "paid")
    raise Ignore


def stores_by_position(task):
    task.update_state(task.request.id, "SUCCESS", "paid")
    raise Ignore


def stores_for_another(task):
    task.update_state(str(uuid4()), "SUCCESS")
    raise Ignore


SUCCESSES = [partial(stores, "SUCCESS"), stores_directly, stores_by_position]


@pytest.mark.parametrize("body", SUCCESSES)
@pytest.mark.parametrize("scope", ["one_in_total", "one_running"])
def test_a_task_that_stores_its_own_success_has_succeeded(box_office, body, scope):
    office = box_office(lock_scope=scope, **KEYED)
    office.script = [body]

    for _ in range(3):
        result = office.buy.delay(*CALL)
        office.run_all()
        assert result.result == "paid"

    assert len(office.ran) == 1


def test_so_has_one_whose_results_are_ignored_otherwise(box_office):
    office = box_office(ignore_result=True, **KEYED)
    office.script = [partial(stores, "SUCCESS")]

    for _ in range(2):
        office.buy.delay(*CALL)
        office.run_all()

    assert len(office.ran) == 1


@pytest.mark.parametrize("body", [partial(stores, "FAILURE"), stores_for_another])
def test_any_other_ignore_is_no_success(box_office, body):
    office = box_office(**KEYED)
    office.script = [body]

    for _ in range(2):
        office.buy.delay(*CALL)
        office.run_all()

    assert len(office.ran) == 2


@pytest.mark.usefixtures("progress_bar")
class TestBesideAReceiverThatStoresIgnored:
    @pytest.mark.parametrize(("policy", "states"), [("skip", ["REVOKED"]), ("wait", [])])
    def test_a_call_that_finds_its_lock_held(self, box_office, stored, policy, states):
        office = box_office(on_conflict=policy)
        second = with_own_id(office)

        with office.buy.lock(*CALL):
            office.run_in_other_slot()

        assert stored(second.id) == states

    def test_a_repeat_that_is_answered(self, box_office, stored):
        office = box_office(**KEYED)
        _, repeat = with_own_id(office), with_own_id(office)

        office.run_all()

        assert stored(repeat.id) == ["SUCCESS"]

    def test_a_copy_of_a_message_that_has_succeeded(self, box_office, stored):
        office = box_office()
        first = office.buy.delay(*CALL)

        office.redeliver(office.run().message)

        assert stored(first.id) == ["SUCCESS"]

    @pytest.mark.parametrize("body", SUCCESSES)
    @pytest.mark.parametrize(("options", "after"), [(KEYED, []), ({}, ["IGNORED"])])
    def test_a_success_that_the_body_has_stored(self, box_office, stored, body, options, after):
        """Without a key, it is the same as for a plain task."""
        office = box_office(**options)
        office.script = [body]
        first = office.buy.delay(*CALL)

        office.run()

        assert stored(first.id) == ["SUCCESS", *after]

    def test_an_ignored_that_the_body_has_stored(self, box_office, stored):
        office = box_office(**KEYED)
        office.script = [partial(stores, "IGNORED")]
        first = office.buy.delay(*CALL)

        office.run()

        assert stored(first.id) == ["IGNORED", "IGNORED"]


IGNORING = {
    "default": {"on_conflict": "skip"},
    "limit": {"on_conflict": "skip", "lock_limit": 2},
    "unique": {"on_conflict": "skip", "lock_scope": "one_in_total"},
    "healing": {"on_conflict": "skip", "lock_scope": "one_in_total", "lock_duplicate_window": 60},
    "in line": {"lock_scope": "one_in_total"},
    "one ahead": {"lock_scope": "one_queued_one_running"},
    "order": KEYED,
}


@pytest.mark.parametrize("name", IGNORING)
@pytest.mark.parametrize("first_is", ["queued", "running", "done"])
@pytest.mark.parametrize("ignored_by", ["task", "call"])
def test_a_duplicate_reads_no_result_that_is_ignored(box_office, name, first_is, ignored_by):
    office = box_office(ignore_result=ignored_by == "task", **IGNORING[name])
    send = partial(office.buy.apply_async, CALL, ignore_result=True)
    for _ in range(office.buy.lock_limit):
        send()
        office.script = [dies] if first_is == "running" else []
        if first_is == "queued":
            office.take()
        else:
            office.run_in_other_slot()

    with patch.object(type(office.app.backend), "get_task_meta") as read:
        send()
        send(task_id=str(uuid4()))
        for _ in range(office.queued()):
            office.run_in_other_slot()

    assert not read.called
