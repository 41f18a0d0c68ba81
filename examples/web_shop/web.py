"""The views. SQLite and ``delay()`` block, so each is a plain ``def``, which runs in a thread."""

import logging
import sqlite3
from pathlib import Path
from typing import Annotated, Literal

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
def place_order(
    event: str,
    form: OrderForm,
    idempotency_key: Annotated[KeyPart, Header()],
    response: Response,
) -> Status:
    """Place an order, or send it again. Every repeat gets the status of the first."""
    _check_event(event)
    row = orders.add(form.buyer, idempotency_key, event, form.card)
    if row["status"] in ("waiting", "running"):
        # Also for a repeat, in case the first message was lost. If it is on its way, or its task
        # is running, delay() sends nothing.
        order = Order(**row)
        buy_ticket.delay(order.model_dump(mode="json"))  # only Celery 5.7 can send the model itself
        response.status_code = 202
    return _status(row)


@web.get("/orders/{reference}")
def show_order(reference: str) -> Status:
    """The status of an order."""
    return _status(orders.find(reference))


@web.delete("/orders/{reference}")
def cancel_order(reference: str, response: Response) -> Status:
    """Cancel an order that is waiting. For any other it is too late, and the answer is 409.

    It is not revoked, because an order that was sent again has several task ids. Its task runs, and
    finds nothing to do.
    """
    orders.change(reference, "waiting", "cancelled")
    status = _status(orders.find(reference))
    if status.status != "cancelled":
        response.status_code = 409
    return status


@web.exception_handler(OperationalError)
def broker_is_down(_request: Request, error: OperationalError) -> JSONResponse:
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


def _status(row: sqlite3.Row | None) -> Status:
    if row is None:
        raise HTTPException(404, "There is no such order")
    ticket = row["ticket"] if row["status"] == "sold" else None  # until then it is only set aside
    return Status(
        reference=row["reference"], buyer=row["buyer"], status=row["status"], ticket=ticket
    )
