"""Repeats of an order. A task with an idempotency key needs no result backend for them."""

from datetime import timedelta
from unittest.mock import patch

from shop import app, buy_ticket

from celery_singleton_lock.testing import assert_not_run, let_time_pass, queued

ORDER = "concert", "Ann", "order-1"


def test_a_double_click_is_not_sent():
    with queued(app):
        first = buy_ticket.delay(*ORDER)
        second = buy_ticket.delay(*ORDER)
        assert second.is_duplicate
    assert second.get() == first.get()


def test_a_late_click_gets_the_same_ticket():
    ticket = buy_ticket.delay(*ORDER).get()
    with assert_not_run(buy_ticket):
        assert buy_ticket.delay(*ORDER).get() == ticket


def test_an_order_runs_again_after_a_failure_or_a_day():
    with patch("shop.issue_ticket", side_effect=ConnectionError):
        assert buy_ticket.delay(*ORDER).failed()
    ticket = buy_ticket.delay(*ORDER).get()

    let_time_pass(app, timedelta(days=1))
    assert buy_ticket.delay(*ORDER).get() != ticket
