"""A shell has no types, so the commands look for the lock of each value that a word may mean."""

from __future__ import annotations

import json
from datetime import date
from decimal import Decimal
from itertools import product
from uuid import UUID

import pytest

from celery_singleton_lock import SingletonTask, locks
from celery_singleton_lock.testing import held

TEXTS = [
    "42",
    "007",
    "-1",
    "1234e5678901",
    "+15555550100",
    "1.10",
    "2026_05",
    "true",
    "null",
    "[1]",
]
VALUES = [*TEXTS, 42, 1.5, UUID(int=7), date(2026, 5, 1), Decimal("1.10"), Decimal(42)]


def by_account(account): ...


def by_account_and_page(account, page): ...


def by_ids(*ids): ...


@pytest.fixture
def define(app):
    options = {"base": SingletonTask, "name": "sync", "shared": False, "lock_limit": 2}
    return lambda body, **more: app.task(**options, on_conflict="wait", **more)(body)


@pytest.fixture
def key_for(singleton_says, app):
    def key_for(command, *words):
        if command == "limit":
            code, said = singleton_says("limit", "--for", "1h", "--", "sync", *words, "5")
            assert code == 0, said
            (key,) = (
                each.key for each in locks(app) if locks(app).limits([each.key])[0].limit_override
            )
            return key
        options = ["--yes"] if command == "discard" else []
        _, said = singleton_says(command, "--json", *options, "--", "sync", *words, quiet=True)
        return json.loads(said)["key"]

    return key_for


@pytest.mark.parametrize("command", ["holder", "discard", "limit"])
@pytest.mark.parametrize("form", ["{}", "account={}"])
@pytest.mark.parametrize("value", VALUES, ids=repr)
def test_a_word_finds_the_lock_that_is_in_use(define, key_for, command, form, value):
    sync = define(by_account_and_page, lock_args="account")

    with held(sync.lock(value, 0), seats=1):
        assert key_for(command, form.format(value)) == sync.lock(value, 0).key


@pytest.mark.parametrize("values", [*product([1, "1"], [2, "2"]), tuple("1234567")], ids=repr)
def test_each_word_has_its_own_type(define, key_for, values):
    sync = define(by_ids, lock_args="ids")

    with held(sync.lock(*values)):
        assert key_for("discard", *map(str, values)) == sync.lock(*values).key


def test_the_number_comes_first_and_args_are_exact(define, key_for, singleton_says):
    sync = define(by_account)

    with held(sync.lock("42")):
        assert sync.lock(42).key in singleton_says("holder", "sync", "--args", "[42]")[1]
        with held(sync.lock(42)):
            assert key_for("discard", "42") == sync.lock(42).key


def test_other_digits_are_never_taken_for_the_same_id(define, key_for):
    sync = define(by_account)

    with held(sync.lock(7)):
        assert key_for("discard", "007") == sync.lock("007").key


def test_a_pause_of_the_whole_task_does_not_make_the_number_look_used(app, define, key_for):
    sync = define(by_account)

    with held(sync.lock("42")):
        locks(app).pause(sync, 60)
        assert key_for("discard", "42") == sync.lock("42").key


def test_an_override_is_found_again_when_its_lock_is_idle(define, key_for, singleton_says):
    sync = define(by_account)
    with held(sync.lock("42"), seats=1):
        key_for("limit", "42")

    assert singleton_says("limit", "sync", "account=42", "--reset")[0] == 0
