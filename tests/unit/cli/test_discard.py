"""What ``discard`` says is out of its reach. Real workers are in tests/worker."""

from __future__ import annotations

import json

from celery_singleton_lock import lock, locks
from celery_singleton_lock.locking.stores.base import Claimant, LockRequest, Place


def test_discard_reports_that_it_cannot_discard_polling_calls(take, singleton_says, app, store):
    take("holds")
    take("polls", place=Place())
    for task_id in ("holds another lock", "waits for that"):  # and does not count
        claimant = Claimant(task_id, "celery@here", 7)
        store.acquire(LockRequest(lock(app, "stock").key, task_id, 30.0, claimant, Place()))

    code, said = singleton_says("discard", "buy")

    assert code == 1
    assert "Cannot discard calls that are polling for the lock (1)" in said


def test_nothing_to_discard_is_not_an_error_and_needs_no_confirmation(singleton_says):
    code, said = singleton_says("discard", "buy", "--json", "--yes")

    assert (code, json.loads(said)["discarded"]) == (0, 0)
    assert singleton_says("discard", "buy")[0] == 0


def test_an_unknown_name_is_a_usage_error(singleton_says):
    code, said = singleton_says("discard", "bye", "--yes")

    assert (code, "Did you mean buy?" in said) == (2, True)


def test_an_eager_app_has_nothing_to_discard_and_does_not_connect(app):
    app.conf.task_always_eager, app.connection_for_write = True, None

    assert locks(app).discard("buy") == 0
