"""Held, lost and released locks, and a Redis outage."""

import pytest
from shop import app, count_stock, place_order, send_digest

from celery_singleton_lock import LeaseLostError, LockHeldError, StoreError, testing


def test_a_duplicate_is_skipped():
    with testing.held(place_order.lock(7)) as holder, testing.assert_not_run(place_order):
        testing.assert_duplicate(place_order.delay(7), of=holder)


def test_the_lock_is_released():
    place_order.delay(7)
    testing.assert_free(place_order.lock(7))


def test_a_second_count_has_to_wait():
    with testing.held(count_stock.lock("anvil")):
        result = count_stock.delay("anvil")
    assert isinstance(result.result, LockHeldError)  # on a worker, it would wait


def test_digests_are_at_least_an_hour_apart():
    first = send_digest.delay()
    testing.assert_duplicate(send_digest.delay(), of=first)
    testing.let_time_pass(app, 3600)
    assert send_digest.delay().successful()


def test_an_order_stops_when_its_lock_is_lost(monkeypatch):
    monkeypatch.setattr("shop.pack", lambda: testing.lose(place_order.lock(7)))
    with pytest.raises(LeaseLostError):
        place_order.delay(7).get()


def test_no_order_is_placed_while_redis_is_down():
    with testing.store_away(app), pytest.raises(StoreError):  # on a worker, it would wait
        place_order.delay(7).get()


@pytest.mark.singleton_off  # turns locking off; also works on a class or a module
def test_without_locks():
    assert send_digest.delay().successful()
    assert send_digest.delay().successful()
