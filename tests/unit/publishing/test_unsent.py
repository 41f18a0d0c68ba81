"""A call that another base class never sends blocks nothing, in either order of the bases."""

from __future__ import annotations

from functools import partial

import django
import pytest
from celery import Task
from django.db import transaction

from celery_singleton_lock import SingletonTask
from support import django_settings
from support.contract.box_office import box_office  # noqa: F401

WARNING = "are not deduplicated"


class OnCommit(Task):
    def apply_async(self, *args, **options):
        transaction.on_commit(partial(super().apply_async, *args, **options))


class OnlyInTransactions(Task):
    def apply_async(self, *args, **options):
        send = partial(super().apply_async, *args, **options)
        if transaction.get_connection().in_atomic_block:
            return transaction.on_commit(send)
        return send()


def put_off(send):
    transaction.on_commit(send)


class WithAResult(Task):
    """Neither its code nor its answer shows that it waits."""

    def apply_async(self, *args, **options):
        put_off(partial(super().apply_async, *args, **options))
        return self.AsyncResult(options.get("task_id", "unknown"))


class WithoutAResult(Task):
    def apply_async(self, *args, **options):
        super().apply_async(*args, **options)


@pytest.fixture(params=["one_in_total", "one_queued_one_running"])
def with_bases(request, box_office, monkeypatch):  # noqa: F811
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", django_settings.__name__)
    django.setup()

    def with_bases(*bases, **conf):
        return box_office(conf, base=type("Both", bases, {}), lock_scope=request.param)

    return with_bases


def in_both_orders(*others):
    rows = [pair for base in others for pair in ((SingletonTask, base), (base, SingletonTask))]
    return pytest.mark.parametrize("bases", rows, ids=lambda row: "-".join(b.__name__ for b in row))


@in_both_orders(OnCommit, OnlyInTransactions, WithAResult)
def test_calls_run_after_a_rollback_and_one_order_says_that_it_drops_none(
    with_bases, bases, caplog
):
    office = with_bases(*bases)

    for is_rolled_back in (True, False, False):
        with transaction.atomic():
            office.buy.delay("gig", "Bob's")
            transaction.set_rollback(is_rolled_back)
    office.run_all()

    runs_and_warnings = (2, 1) if bases[0] is SingletonTask else (1, 0)
    assert (len(office.ran), caplog.text.count(WARNING)) == runs_and_warnings


@in_both_orders(OnCommit, OnlyInTransactions)
def test_a_run_that_ends_before_the_commit_does_not_cover_the_call(with_bases, bases):
    office = with_bases(*bases)
    office.buy.delay("gig", "Bob's")

    with transaction.atomic():
        office.buy.delay("gig", "Bob's")
        office.run_all()

    assert office.queued() == 1


@in_both_orders(OnCommit, WithAResult)
def test_a_retry_that_is_rolled_back_leaves_nothing_reserved(with_bases, bases):
    office = with_bases(*bases)
    office.script = [transaction.atomic(lambda task: task.retry())]

    office.buy.delay("gig", "Bob's")
    office.run_all()

    assert office.ran == ["Bob's"]
    assert list(office.store.statuses("singleton:")) == office.call_keys() == []


@pytest.mark.parametrize("protocol", [1, 2])
def test_a_base_class_that_sends_at_once_is_still_deduplicated(with_bases, protocol, caplog):
    office = with_bases(SingletonTask, WithoutAResult, task_protocol=protocol)
    with pytest.raises(Exception, match="no such"):
        office.buy.apply_async(("gig", "Bob's"), serializer="no such")

    office.buy.delay("gig", "Bob's")

    assert office.buy.delay("gig", "Bob's").is_duplicate
    assert WARNING not in caplog.text
