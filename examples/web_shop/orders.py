"""The orders, in SQLite. An order's row is its only status: nobody asks Celery.

    waiting ──> running ──> sold, or failed
       └──> cancelled, or sold out

Each change is one statement that names the status from which it starts. So of a buyer who cancels
and a task that begins at the same moment, only one succeeds.
"""

import os
import secrets
import sqlite3
from contextlib import closing

from pydantic import BaseModel

#: How many tickets each event has.
EVENTS = {"concert": 10}

SCHEMA = """
CREATE TABLE IF NOT EXISTS orders (
    reference TEXT PRIMARY KEY,
    buyer TEXT NOT NULL,
    id TEXT NOT NULL,
    event TEXT NOT NULL,
    card TEXT NOT NULL,
    status TEXT NOT NULL,
    ticket INTEGER,
    UNIQUE (buyer, id),     -- with the id alone, a buyer could get another's order
    UNIQUE (event, ticket)  -- no ticket is sold twice, even if Redis loses the lock
)
"""


class Order(BaseModel):
    """What a buyer has asked for."""

    #: Random, because anybody who knows it can see the order.
    reference: str
    buyer: str
    #: The client's Idempotency-Key.
    id: str
    event: str
    card: str


def create_table() -> None:
    """Create the database, unless it exists."""
    _execute("PRAGMA journal_mode = WAL")  # so that readers do not hold up the writer
    _execute(SCHEMA)


def add(buyer: str, order_id: str, event: str, card: str) -> sqlite3.Row:
    """Save a new order, and return its row. A repeat gets the row of the first."""
    status = "waiting" if tickets_left(event) else "sold out"
    _execute(
        "INSERT INTO orders (reference, buyer, id, event, card, status) VALUES (?, ?, ?, ?, ?, ?) "
        "ON CONFLICT (buyer, id) DO NOTHING",
        (secrets.token_urlsafe(), buyer, order_id, event, card, status),
    )
    (row,) = _execute("SELECT * FROM orders WHERE buyer = ? AND id = ?", (buyer, order_id))
    return row


def find(reference: str) -> sqlite3.Row | None:
    """The row of an order, if there is one."""
    rows = _execute("SELECT * FROM orders WHERE reference = ?", (reference,))
    return rows[0] if rows else None


def change(reference: str, old: str, new: str, ticket: int | None = None) -> None:
    """Give an order a new status and ticket, but only if it still has the old status."""
    _execute(
        "UPDATE orders SET status = ?, ticket = ? WHERE reference = ? AND status = ?",
        (new, ticket, reference, old),
    )


def tickets_left(event: str) -> int:
    """How many are unsold. That includes one that is being paid for, as its payment may fail."""
    sold = [row for row in _with_tickets(event) if row["status"] == "sold"]
    return EVENTS[event] - len(sold)


def free_ticket(event: str) -> int | None:
    """The lowest number that no order has. It stays free only while you hold the event's lock."""
    taken = {row["ticket"] for row in _with_tickets(event)}
    numbers = set(range(1, EVENTS[event] + 1))
    return min(numbers - taken, default=None)


def _with_tickets(event: str) -> list[sqlite3.Row]:
    return _execute("SELECT ticket, status FROM orders WHERE event = ? AND ticket > 0", (event,))


def _execute(statement: str, values: tuple[object, ...] = ()) -> list[sqlite3.Row]:
    """Run one statement and commit it. Threads and processes cannot share a connection."""
    path = os.environ.get("WEB_SHOP_DATABASE", "shop.sqlite3")
    with closing(sqlite3.connect(path, timeout=30, isolation_level=None)) as connection:
        connection.row_factory = sqlite3.Row
        return connection.execute(statement, values).fetchall()
