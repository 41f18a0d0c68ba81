"""Ends the spare message of a call that was sent more than once, before any hook or signal.

The request for the lock would find it too, but Celery sends ``task_prerun`` before that. An app
that keeps a table of task states would then set a finished task back to STARTED. So a task whose
calls can be sent again has a wrapper around Celery's tracer, which is what runs a message.

Asking when the message arrives would not do: with prefetch, that is before the first has started.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from billiard.einfo import ExceptionInfo
from celery import states

from ..app.locks import AppLocks
from ..callers.results import SpareCopy, end_spare_copy
from ..locking.stores.base import Place, Reserved
from ..messages.delivery import delivery_in
from ..messages.headers import Waiting, read_reserved_at, read_reserved_key, read_retries
from ..text.escaping import task_id_str
from ..text.loggers import get_logger

logger = get_logger(__name__)

#: The share of ``lock_reservation_ttl`` after which a call may have copies. Not all of it, because
#: a worker knows the store's clock only roughly.
MAY_BE_OVERDUE = 0.9


def end_spares_early(task_class: Any) -> None:
    """Wrap each tracer that a worker builds for a task of this class."""

    def get_tracer(task: Any) -> Any:
        return vars(task).get("__trace__")

    def set_tracer(task: Any, tracer: Callable[..., Any] | None) -> None:
        vars(task)["__trace__"] = tracer and partial(_trace, task, tracer)

    task_class.__trace__ = property(get_tracer, set_tracer)


def _trace(
    task: Any,
    tracer: Callable[..., Any],
    task_id: Any,
    args: Any,
    kwargs: Any,
    request: Mapping[str, Any] | None = None,
) -> Any:
    try:
        if request:
            _end_if_spare(task, task_id_str(task_id), request)
    except SpareCopy:
        # As the tracer reports Ignore: the error, the state, the runtime and the value's repr.
        return ExceptionInfo(internal=True), states.IGNORED, 0.0, None
    except Exception as error:  # noqa: BLE001 -- Celery would store it over the call's real result
        logger.debug("Could not check task %s for another message: %r", task_id, error)
    return tracer(task_id, args, kwargs, request)


def _end_if_spare(task: Any, task_id: str, request: Mapping[str, Any]) -> None:
    headers = request
    if isinstance(request.get("headers"), Mapping):  # protocol 1 keeps them apart
        headers = {**request["headers"], **request}
    options = task._singleton_options
    key = read_reserved_key(headers)
    if not (options and key):
        return
    locks = AppLocks.of(task.app)
    reserved_us = read_reserved_at(headers)  # a retry lacks that, so it always asks
    age = time.time() + locks.clock_ahead - reserved_us / 1_000_000
    if reserved_us and age < options.lock_reservation_ttl * MAY_BE_OVERDUE:
        return  # so most runs pay no round trip for this (R10)
    delivery = delivery_in(request.get("properties"))
    reserved = Reserved(key, 0.0, read_retries(headers), delivery.message_id or "?")
    number = Waiting.from_headers(headers).place
    place = Place(number) if number else None
    if not locks.breaker.call(key, partial(locks.store.is_spare, reserved, task_id, place)):
        return
    if place and delivery.key:
        locks.decline(delivery.key, delivery.owner_token, task_id, place)
    end_spare_copy(task.name, task_id)
