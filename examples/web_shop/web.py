"""The views. SQLite and ``delay()`` block, so they run in threads, as any plain ``def`` does."""

import logging
import sqlite3
from pathlib import Path
from typing import Annotated, Literal

from anyio import CapacityLimiter, to_thread
from fastapi import FastAPI, Header, HTTPException, Request, Response
from fastapi.exceptions import RequestValidationError
from fastapi.responses import FileResponse, JSONResponse
from kombu.exceptions import OperationalError
from pydantic import AfterValidator, BaseModel, Field

from . import orders
from .orders import Order
from .tasks import buy_ticket

logger = logging.getLogger(__name__)
web = FastAPI(title="Ticket shop", docs_url=None, redoc_url=None)  # those pages need the internet

# Threads only for delay(). While Redis hangs, orders would otherwise use up those of all views,
# and nobody could cancel.
senders = CapacityLimiter(10)


def not_blank(text: str) -> str:
    """Refuse a blank part of the idempotency key here, because ``delay()`` would raise."""
    if not text.strip():
        raise ValueError("it must not be blank")
    return text.strip()


KeyPart = Annotated[str, Field(max_length=100), AfterValidator(not_blank)]


class OrderForm(BaseModel):
    """What the page sends. In a real shop, the buyer comes from your authentication."""

    buyer: KeyPart
    card: Literal["valid", "declined"] = "valid"


class Status(BaseModel):
    """What a buyer sees of an order."""

    reference: str
    buyer: str
    status: Literal["waiting", "running", "sold", "sold out", "cancelled", "failed"]
    ticket: int | None


@web.get("/")
def show_page() -> FileResponse:
    """The shop's only page."""
    return FileResponse(Path(__file__).with_name("index.html"))


@web.get("/events/{event}")
def show_event(event: str) -> dict[str, int]:
    """How many tickets the event has, and how many are left."""
    _check_event(event)
    return {"tickets": orders.EVENTS[event], "left": orders.tickets_left(event)}


@web.post("/events/{event}/orders")
async def place_order(
    event: str,
    form: OrderForm,
    idempotency_key: Annotated[KeyPart, Header()],
    response: Response,
) -> Status:
    """Place an order, or send it again. Every repeat gets the status of the first."""
    row = await to_thread.run_sync(_save, event, form, idempotency_key)
    if row["status"] in ("waiting", "running"):
        # Also for a repeat, in case the first message was lost. If it is on its way, or its task
        # is running, delay() sends nothing.
        order = Order(**row).model_dump(mode="json")  # only Celery 5.7 can send the model itself
        await to_thread.run_sync(buy_ticket.delay, order, limiter=senders)
        response.status_code = 202
    return _status(row)


@web.get("/orders/{reference}")
def show_order(reference: str) -> Status:
    """The status of an order."""
    return _status(orders.find(reference))


@web.post("/events/{event}/cancellations")
def cancel_order(
    event: str,
    form: OrderForm,
    idempotency_key: Annotated[KeyPart, Header()],
    response: Response,
) -> Status:
    """Cancel an order that is waiting. For any other it is too late, and the answer is 409.

    It takes the same request as the order, because a buyer who got no answer has no reference. If
    the order has not arrived yet, it is saved here, so that it is cancelled when it does.

    Nothing is revoked, so this works while Redis is down. The task runs, and finds nothing to do.
    """
    reference = _save(event, form, idempotency_key)["reference"]
    orders.change(reference, "waiting", "cancelled")
    status = _status(orders.find(reference))
    if status.status != "cancelled":
        response.status_code = 409
    return status


@web.exception_handler(OperationalError)
def redis_is_down(_request: Request, error: Exception) -> JSONResponse:
    """The order is saved but was not sent, so the client has to repeat its request."""
    logger.warning("Could not send an order: %s", error)
    return JSONResponse({"detail": "The shop cannot take your order yet"}, 503)


@web.exception_handler(RequestValidationError)
def bad_request(_request: Request, error: RequestValidationError) -> JSONResponse:
    """Say what is wrong. FastAPI's own answer repeats the input, and fails if that is no JSON."""
    problems = [f"{problem['loc'][-1]}: {problem['msg']}" for problem in error.errors()]
    return JSONResponse({"detail": "; ".join(problems)}, 422)


def _check_event(event: str) -> None:
    if event not in orders.EVENTS:
        raise HTTPException(404, "There is no such event")


def _save(event: str, form: OrderForm, key: str) -> sqlite3.Row:
    """The row of a new order, or of the one that this request repeats."""
    _check_event(event)
    row = orders.add(form.buyer, key, event, form.card)
    if row["event"] != event or row["card"] != form.card:
        raise HTTPException(422, "This Idempotency-Key belongs to another order. Use a new key")
    return row


def _status(row: sqlite3.Row | None) -> Status:
    if row is None:
        raise HTTPException(404, "There is no such order")
    ticket = row["ticket"] if row["status"] == "sold" else None  # until then it is only set aside
    return Status(
        reference=row["reference"], buyer=row["buyer"], status=row["status"], ticket=ticket
    )
