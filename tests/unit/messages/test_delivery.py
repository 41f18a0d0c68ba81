"""How the main process sees where a message came from."""

from __future__ import annotations

import pytest

from celery_singleton_lock.messages.broker import DELIVERY_COUNT_HEADERS
from celery_singleton_lock.messages.delivery import Delivery


@pytest.mark.parametrize(
    ("limit", "returns", "expected"),
    [(20, 2, False), (20, 3, True), (None, 3, True), (5, 1, False), (5, 2, True), (1, 1, True)],
)
def test_a_waiting_message_is_republished_before_it_reaches_the_delivery_limit(
    limit, returns, expected
):
    delivery = Delivery("token", headers={DELIVERY_COUNT_HEADERS[0]: returns}, limit=limit)

    assert delivery.is_near_delivery_limit is expected
