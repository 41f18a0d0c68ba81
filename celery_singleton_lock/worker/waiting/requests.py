"""Converts between Celery's requests and the runs of the state machine, which knows no Celery."""

from __future__ import annotations

from typing import cast

from ...locking.stores.base import ParkedRun
from ...locking.stores.terms import urgency_in
from ...text.escaping import task_id_str
from ..base_request import BaseRequest, options_of
from ..brokers.base import body_size, fetched_from
from .runs import TrackedRun


def as_run(request: BaseRequest, key: str) -> TrackedRun:
    """What the state machine needs to know of a request with this lock key."""
    delivery = request.delivery
    waiting = request.waiting
    is_fetched = fetched_from(request.message) is not None
    number = waiting.place or delivery.number
    if waiting.requeues and request.delivery_info["redelivered"] and not is_fetched:
        # The runs that were parked behind it return without a place, and count from their publish.
        had_eta = any(waiting.original[:1])
        if not had_eta:
            number = min(number, delivery.number)
    return TrackedRun(
        key,
        delivery.owner_token,
        number,
        request,
        seats=request.terms.seats,
        hold=options_of(request).lock_min_hold_from_start or 0.0,
        grace=waiting.grace,
        urgency=urgency_in(delivery.owner_token),
        is_fetched=is_fetched,
        size=body_size(request.message),
    )


def request_of(run: TrackedRun) -> BaseRequest:
    """The request from which :func:`as_run` has made this run."""
    return cast(BaseRequest, run.request)


def as_reported(run: TrackedRun) -> ParkedRun:
    """What the store needs to know of a parked run."""
    request = request_of(run)
    return ParkedRun(run.number, run.owner_token, task_id_str(request.id), request.call_fingerprint)
