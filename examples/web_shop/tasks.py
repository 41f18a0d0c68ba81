"""The task that sells a ticket."""

import os
import time
from typing import Any

from celery import Celery

from celery_singleton_lock import SingletonTask

from . import orders
from .orders import Order

REDIS_URL = os.environ.get("WEB_SHOP_REDIS_URL", "redis://localhost:6379/0")
PAYMENT_SECONDS = 3  # long enough to see an order wait in a private window

app = Celery("web_shop.tasks", broker=REDIS_URL)  # no result backend, because the row is the result


class PaymentError(Exception):
    """The card was not charged."""


@app.task(
    base=SingletonTask,
    lock_args="order.event",  # the buyers of one event take turns
    lock_idempotency_key=("order.buyer", "order.id"),  # a double click is sent only once
    acks_late=True,  # with the next option: run it again if its process is killed
    reject_on_worker_lost=True,
    time_limit=120,  # a task that hangs would otherwise stop the sale
)
def buy_ticket(order: dict[str, Any]) -> None:
    """Set a ticket aside, take the payment, and record the outcome in the order's row."""
    details = Order.model_validate(order)
    ticket = claim(details)
    if ticket is None:
        return
    try:
        charge(details)
    except Exception:
        orders.change(details.reference, "running", "failed")  # the next buyer gets the ticket
        raise
    orders.change(details.reference, "running", "sold", ticket)


def claim(order: Order) -> int | None:
    """Mark the order as running, and return its ticket; ``None`` if there is nothing to do.

    After a kill the order is running already, and keeps its ticket, because its buyer may have
    paid. The lock makes sure that the earlier run is really over.
    """
    ticket = orders.free_ticket(order.event)
    orders.change(order.reference, "waiting", "running" if ticket else "sold out", ticket)
    row = orders.find(order.reference)
    return row["ticket"] if row and row["status"] == "running" else None


def charge(order: Order) -> None:
    """Your payment. Raise only if the card was not charged.

    It runs again after a kill, so send ``order.reference`` to your provider as the idempotency key.
    """
    time.sleep(PAYMENT_SECONDS)
    if order.card == "declined":
        raise PaymentError("The card was declined")
