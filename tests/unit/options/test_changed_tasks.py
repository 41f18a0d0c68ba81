"""The manual's table of changes to a task in use: which change its locks, and forget successes."""

from __future__ import annotations

import pytest
from celery import Celery

from celery_singleton_lock import SingletonTask

WINDOW = {"lock_duplicate_window": 60}
BY_EVENT = {**WINDOW, "lock_args": "event", "on_conflict": "wait"}
KEYED = {"lock_idempotency_key": "order_id"}
KEYED_BY_EVENT = {**KEYED, "lock_args": "event"}
NAMED = {"lock_name": "sale"}
OTHER_KEY = {"lock_idempotency_key": ("event", "order_id")}


def buy(event, order_id): ...


def with_option(event, order_id, notify=True): ...


def with_kwargs(event, order_id, **more): ...


def tick(): ...


def tick_with_option(notify=True): ...


def identity(body, args, name="buy", **options):
    """A call's lock, and what its success is recorded under."""
    app = Celery(broker="memory://", set_as_current=False)
    app.conf.singleton_store_url = "memory://"
    task = app.task(name=name, base=SingletonTask, shared=False, lazy=False, **options)(body)
    key = task.lock(*args).key
    return key, (key, task._singleton_options.call_digest(args, {}))


@pytest.mark.parametrize(
    ("options", "body", "change", "has_other_locks", "forgets"),
    [
        (WINDOW, buy, {"name": "order"}, True, True),
        (WINDOW | NAMED, buy, {"name": "order"}, False, True),
        (KEYED | NAMED, buy, {"name": "order"}, False, True),
        (KEYED, buy, NAMED, True, True),
        (KEYED, buy, {"lock_args": "event"}, True, True),
        (KEYED, buy, OTHER_KEY, True, True),
        (KEYED | {"lock_args": ()}, buy, OTHER_KEY, False, True),
        (WINDOW, with_option, {}, True, True),
        (WINDOW, with_kwargs, {}, True, True),
        (BY_EVENT, with_option, {}, False, True),
        (KEYED, with_option, {}, False, False),
        (KEYED_BY_EVENT, with_kwargs, {}, False, False),
        (BY_EVENT, with_option, KEYED, False, False),
    ],
)
def test_a_change_does_what_the_manual_says(options, body, change, has_other_locks, forgets):
    lock, record = identity(buy, ("gig", 7), **options)

    new_lock, new_record = identity(body, ("gig", 7), **options | change)

    assert (new_lock != lock, new_record != record) == (has_other_locks, forgets)


def buy_order(order, order_id): ...


def sku(order, order_id):
    return order["sku"]


def number(order, order_id):
    return order["id"]


@pytest.mark.parametrize(
    ("options", "change", "has_other_locks", "forgets"),
    [
        (WINDOW | {"lock_args": sku, "on_conflict": "wait"}, "lock_args", False, False),
        (KEYED | {"lock_args": sku}, "lock_args", False, True),
        ({"lock_args": sku, "lock_idempotency_key": number}, "lock_args", False, False),
        ({"lock_args": sku, "lock_idempotency_key": number}, "lock_idempotency_key", False, True),
        ({"lock_idempotency_key": number}, "lock_idempotency_key", True, True),
    ],
)
def test_a_field_in_place_of_a_callable_does_what_the_manual_says(
    options, change, has_other_locks, forgets
):
    call = {"sku": "tv", "id": 7}, 7
    field = {sku: "order.sku", number: "order.id"}[options[change]]
    lock, record = identity(buy_order, call, **options)

    new_lock, new_record = identity(buy_order, call, **options | {change: field})

    assert (new_lock != lock, new_record != record) == (has_other_locks, forgets)


def test_a_periodic_task_with_empty_lock_args_keeps_its_lock_when_it_gets_a_parameter():
    options = {**WINDOW, "lock_args": (), "on_conflict": "skip"}
    lock, _ = identity(tick, (), **options)

    new_lock, _ = identity(tick_with_option, (), **options)

    assert new_lock == lock
