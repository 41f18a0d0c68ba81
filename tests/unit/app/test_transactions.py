"""Inside a Django transaction, a ``with`` block or a direct call keeps its lock until that ends."""

from __future__ import annotations

import asyncio
import gc
import math
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from unittest import mock

import django
import pytest
from celery import Celery
from django.db import DatabaseError, connections, transaction
from django.db.utils import ConnectionHandler
from django.test import TestCase

from celery_singleton_lock import LockHeldError, SingletonTask, lock, locks
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.testing import held
from support import django_settings

pytestmark = pytest.mark.by_version  # of Django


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
    stock = [lock(app, "stock", sku) for sku in range(200)]

    with transaction.atomic():
        for each in stock:
            with each:
                pass
        assert all(each.holder() for each in stock)

    assert not any(each.holder() for each in stock)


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
    class Case(TestCase): ...

    task = new_task(app)
    Case.setUpClass()
    try:
        with transaction.atomic():
            in_block(task)
        assert task.holder("anvil") is None
    finally:
        Case.tearDownClass()
        Case.doClassCleanups()


def test_a_database_that_is_not_used_needs_no_driver(app):
    connections.settings["other"]["ENGINE"] = "no.such.driver"
    try:
        with transaction.atomic():
            in_block(new_task(app))
    finally:
        del connections.settings["other"]


# --- the lock is acquired again, after its block ---


def by_acquire(task):
    return task.lock("anvil").acquire().release


def by_acquire_async(task):
    lease = asyncio.run(task.lock("anvil").acquire_async())
    return lambda: asyncio.run(lease.release_async())


def by_open_block(task):
    stack = ExitStack()
    stack.enter_context(task.lock("anvil"))
    return stack.close


for_each_way = pytest.mark.parametrize("acquire", [by_acquire, by_acquire_async, by_open_block])


@for_each_way
@pytest.mark.parametrize("ending", ["commit", "error"])
@pytest.mark.parametrize("use", USES)
def test_what_is_acquired_afterwards_outlasts_the_transaction(app, use, ending, acquire):
    task = new_task(app)

    with suppress(DatabaseError), transaction.atomic():
        USES[use](task)
        release = acquire(task)
        USES[use](task)
        ENDINGS[ending]()

    USES[use](task)
    with ThreadPoolExecutor(1) as other_buyer:
        assert other_buyer.submit(task.lock("anvil").acquire).result() is None
    release()
    assert task.holder("anvil") is None


@for_each_way
def test_its_release_does_not_end_what_the_transaction_keeps(app, acquire):
    task = new_task(app)

    with transaction.atomic():
        task("anvil")
        release = acquire(task)
        release()
        release()
        assert task.holder("anvil")

    assert task.holder("anvil") is None


def test_a_later_transaction_keeps_it_too(app):
    task = new_task(app)
    with transaction.atomic():
        task("anvil")
        release = by_acquire(task)

    with transaction.atomic():
        task("anvil")
        assert release() is False
        assert task.holder("anvil")

    assert task.holder("anvil") is None


def test_if_its_lease_is_dropped_the_lock_is_not_renewed_for_ever(app):
    task = new_task(app)
    with transaction.atomic():
        task("anvil")
        lease = task.lock("anvil").acquire()
    hold = AppLocks.of(app).enclosing_hold([task.lock("anvil").key], 1)
    gc.collect()  # on Python 3.10, looking for an unused connection leaves frames in a cycle
    assert not hold.is_abandoned()

    gc.disable()  # from here on, a collection would hide a reference cycle
    try:
        del lease
        assert hold.is_abandoned()
    finally:
        gc.enable()


# --- a deadlock that the database cannot see ---


WAITS = {
    "a block": in_block,
    "a direct call": lambda task: task("anvil"),
    "an eager call": lambda task: task.apply(("anvil",)).get(),
}


@pytest.mark.parametrize("how", WAITS)
@pytest.mark.parametrize("database", ["default", "other", None])
def test_a_timeout_in_a_transaction_names_rows_and_on_commit(app, how, database):
    task = new_task(app, on_conflict="wait")
    around = transaction.atomic(database) if database else ExitStack()

    with held(task.lock("anvil")), pytest.raises(LockHeldError) as error, around:
        WAITS[how](task)

    hints = "may hold a row that the holder needs", "transaction.on_commit"
    assert [hint in str(error.value) for hint in hints] == [bool(database)] * 2


def test_but_not_if_nothing_is_running_or_the_caller_has_not_waited(app):
    task = new_task(app, on_conflict="fail")
    errors = []

    with transaction.atomic():
        with held(task.lock("anvil")):
            errors.append(task.apply(("anvil",)).result)
        with held(lock(app, "stock")), pytest.raises(LockHeldError) as error:
            lock(app, "stock", wait_timeout=0).__enter__()
        errors.append(error.value)
        locks(app).pause(task.lock("anvil").key, seconds=60)
        with pytest.raises(LockHeldError) as error:
            task("anvil")
        errors.append(error.value)

    assert [(type(each), "row" in str(each)) for each in errors] == [(LockHeldError, False)] * 3
