"""Inside a Django transaction, a ``with`` block or a direct call keeps its lock until that ends."""

from __future__ import annotations

import math
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from unittest import mock

import django
import pytest
from celery import Celery
from django.db import DatabaseError, connections, transaction
from django.db.utils import ConnectionHandler
from django.test import TestCase

from celery_singleton_lock import SingletonTask, lock
from support import django_settings


@pytest.fixture(autouse=True)
def databases(monkeypatch, tmp_path):
    """Two, in files, because Django never closes one that is in memory."""
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", django_settings.__name__)
    monkeypatch.setattr(sys, "path", [*sys.path])  # Celery puts the current folder in front
    django.setup()
    engine = "django.db.backends.sqlite3"
    own = {name: {"ENGINE": engine, "NAME": tmp_path / name} for name in ("default", "other")}
    for name, value in vars(ConnectionHandler(own)).items():
        monkeypatch.setattr(connections, name, value)
    monkeypatch.setitem(vars(connections), "settings", ConnectionHandler(own).settings)
    yield
    connections.close_all()


@pytest.fixture
def app():
    app = Celery(broker="memory://", set_as_current=False)
    app.conf.update(singleton_store_url="memory://", singleton_longest_wait=0)
    return app


def new_task(app, **options):
    @app.task(name="sell", base=SingletonTask, shared=False, **options)
    def sell(sku): ...

    return sell


def in_block(task):
    with task.lock("anvil"):
        pass


def failing_in_savepoint(task):
    with suppress(ZeroDivisionError), transaction.atomic(), task.lock("anvil"):
        raise ZeroDivisionError


def twice(task):
    in_block(task)
    task("anvil")


def fail_to_commit():
    connections["default"]._commit = mock.Mock(side_effect=DatabaseError)


def fail():
    raise DatabaseError


USES = {
    "a block": in_block,
    "a direct call": lambda task: task("anvil"),
    "a savepoint that is rolled back": failing_in_savepoint,
    "twice": twice,
}
ENDINGS = {
    "commit": lambda: None,
    "error": fail,
    "set_rollback": lambda: transaction.set_rollback(True),
    "failed commit": fail_to_commit,
    "closed connection": lambda: connections["default"].close(),
    "failing callback": lambda: transaction.on_commit(fail),
}


@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize("use", USES)
def test_the_lock_is_held_until_the_transaction_ends_and_no_longer(app, use, ending):
    task = new_task(app)

    with suppress(DatabaseError), transaction.atomic():
        USES[use](task)
        with ThreadPoolExecutor(1) as other_buyer:
            assert other_buyer.submit(task.lock("anvil").acquire).result() is None
        ENDINGS[ending]()

    assert task.holder("anvil") is None


def test_it_is_free_for_all_that_is_sent_on_commit(app):
    task = new_task(app)
    holders = []

    with transaction.atomic():
        transaction.on_commit(lambda: holders.append(task.holder("anvil")))
        with task.lock("anvil"):
            transaction.on_commit(lambda: holders.append(task.holder("anvil")))

    assert holders == [None, None]


def test_it_is_held_until_the_last_database_has_committed(app):
    task = new_task(app)

    with transaction.atomic("other"):
        with transaction.atomic():
            in_block(task)
        assert task.holder("anvil")

    assert task.holder("anvil") is None


def test_a_loop_keeps_all_its_locks(app):
    locks = [lock(app, "stock", sku) for sku in range(200)]

    with transaction.atomic():
        for each in locks:
            with each:
                pass
        assert all(each.holder() for each in locks)

    assert not any(each.holder() for each in locks)


@pytest.mark.parametrize(
    ("options", "is_kept"),
    [
        ({"lock_limit": 2}, False),
        ({"lock_limit": lambda sku: 2}, False),
        ({"lock_limit": lambda sku: 1}, True),
        ({"lock_rate": "9/s", "lock_args": (), "lock_limit": 1}, False),
        ({"lock_rate": "9/s", "lock_args": (), "lock_limit": math.inf}, False),
    ],
    ids=["limit", "callable limit", "callable limit of 1", "rate", "only a rate"],
)
def test_only_a_limit_of_1_without_a_rate_is_kept(app, options, is_kept):
    task = new_task(app, on_conflict="wait", **options)

    with transaction.atomic():
        task("anvil")
        assert bool(task.holder("anvil")) == is_kept


def test_release_is_immediate(app):
    stock = lock(app, "stock")

    with transaction.atomic():
        stock.acquire().release()
        assert stock.holder() is None
        with stock as lease:
            pass
        assert lease.release()
        assert stock.holder() is None


def test_a_transaction_whose_connection_is_closed_keeps_no_lock(app):
    task = new_task(app)

    with transaction.atomic():
        connections["default"].close()
        in_block(task)
        assert task.holder("anvil") is None


def test_without_autocommit_it_is_held_until_the_program_commits(app):
    task = new_task(app)
    transaction.set_autocommit(False)

    with transaction.atomic():
        in_block(task)
    assert task.holder("anvil")

    transaction.commit()
    assert task.holder("anvil") is None


def test_the_transaction_of_a_test_case_keeps_no_lock(app):
    task = new_task(app)
    atomics = TestCase._enter_atomics()

    with transaction.atomic():
        in_block(task)

    assert task.holder("anvil") is None
    TestCase._rollback_atomics(atomics)
