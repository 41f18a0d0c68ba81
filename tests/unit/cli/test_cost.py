"""A command asks the store no more than it has to, because there may be thousands of locks."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from celery_singleton_lock.locking.stores.base import Place

LOCKS = 5


@pytest.mark.parametrize(
    ("command", "looks", "seats", "lines"),
    [
        ("list", 1, LOCKS, 0),
        ("holder buy 0", 0, 1, 0),
        ("doctor", 1, LOCKS, LOCKS),
        ("why {key}", 1, 1, 0),
        ("why buy[waits-0]", 1, LOCKS, LOCKS),
        # Once for a lock of that name, and twice for a run, which may be on its way.
        ("why nobody", 3, 2 * LOCKS, 2 * LOCKS),
        ("pause {key}", 2, 1, 0),
    ],
)
def test_each_command_makes_a_fixed_number_of_store_scans_and_reads(
    store, take, singleton_says, command, looks, seats, lines
):
    for sku in range(LOCKS):
        key = take(f"holds-{sku}", sku)
        take(f"waits-{sku}", sku, Place())
    for name in ("statuses", "seats_and_renewals", "lines"):
        setattr(store, name, Mock(wraps=getattr(store, name)))

    singleton_says(*command.format(key=key).split())

    assert store.statuses.call_count == looks
    assert sum(len(call.args[0]) for call in store.seats_and_renewals.call_args_list) == seats
    assert sum(len(call.args[0]) for call in store.lines.call_args_list) == lines
