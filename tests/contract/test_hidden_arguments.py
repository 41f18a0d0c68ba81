"""No log line of ours shows what ``argsrepr`` and ``kwargsrepr`` hide."""

from __future__ import annotations

import json
import logging
from unittest.mock import Mock

import pytest

from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.body import requeue
from celery_singleton_lock.errors import StoreError
from celery_singleton_lock.messages.requeueing import BrokerDownError

pytestmark = pytest.mark.quick

SECRET_CALL = ("s3cret",), {"order": "s3cret"}
HIDDEN = {"argsrepr": "('***',)", "kwargsrepr": "{'order': '***'}"}


@pytest.fixture
def logged(caplog):
    caplog.set_level(logging.DEBUG, "celery_singleton_lock")
    caplog.set_level(logging.INFO, "celery")
    return lambda: caplog.text


def lose_next_call(office, monkeypatch):
    """The worker stops while the store and the broker are down."""
    locks = AppLocks.of(office.app)
    monkeypatch.setattr(locks, "is_stopping", lambda: True)
    monkeypatch.setattr(office.store, "acquire", Mock(side_effect=StoreError("down", True)))
    monkeypatch.setattr(requeue, "send", Mock(side_effect=BrokerDownError))
    office.run()


@pytest.mark.parametrize("reprs", [HIDDEN, dict.fromkeys(HIDDEN, "")], ids=["stars", "nothing"])
@pytest.mark.parametrize("before", ["nothing", "a wait", "a retry"])
def test_a_lost_call_is_logged_as_its_caller_shows_it(
    box_office, monkeypatch, logged, before, reprs
):
    office = box_office()
    office.script = [lambda task: task.retry(countdown=0)]
    office.buy.apply_async(*SECRET_CALL, **reprs)
    if before == "a wait":
        with office.buy.lock("s3cret", None):
            office.run_in_other_slot()
    elif before == "a retry":
        office.run()

    lose_next_call(office, monkeypatch)

    assert "Send it again with args={argsrepr} kwargs={kwargsrepr}".format(**reprs) in logged()
    assert "s3cret" not in logged()


@pytest.mark.parametrize("sequence", [tuple, list])
def test_what_nobody_hides_is_logged_whole(box_office, monkeypatch, logged, sequence):
    office = box_office()
    event = [(1, 2), {"a": {"b": {"c": "gig"}}}, "gig" * 5000]
    office.buy.apply_async(sequence([event]), {"order": "s3cret"}, kwargsrepr="***")

    lose_next_call(office, monkeypatch)

    assert f"Send it again with args={json.loads(json.dumps([event]))} kwargs=***" in logged()


def test_a_retry_shows_its_own_arguments_if_none_are_hidden(box_office):
    office = box_office()
    office.script = [lambda task: task.retry(("gig", "new"), countdown=0)]
    office.buy.delay("gig", {1: (1, 2)})

    office.run()

    assert office.take().headers["argsrepr"] == "('gig', 'new')"


@pytest.mark.parametrize(
    "options",
    [
        *({"on_conflict": name} for name in ("skip", "fail", "wait", "join", "rerun", "interrupt")),
        {"lock_scope": "one_in_total"},
        {"lock_scope": "one_queued_one_running"},
        {"lock_idempotency_key": "order"},
        {"lock_rate": "100/s", "lock_limit": 1},
    ],
    ids=str,
)
def test_no_conflict_logs_arguments(box_office, logged, options):
    office = box_office(**options)

    def meet_a_duplicate(task):
        office.buy.apply_async(*SECRET_CALL, **HIDDEN)
        office.run_in_other_slot()

    office.script = [meet_a_duplicate, lambda task: "not its order"]
    office.buy.apply_async(*SECRET_CALL, **HIDDEN)
    office.run_all()

    assert "singleton:{" in logged()
    assert "s3cret" not in logged()
