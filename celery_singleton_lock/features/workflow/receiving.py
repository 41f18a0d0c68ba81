"""How a worker's main process receives steps."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from functools import partial
from typing import Any

from celery import Task
from kombu.utils.imports import symbol_by_name

from ...app.locks import AppLocks
from ...celery_glue.state import StateKey
from ...text.loggers import get_logger
from ...worker.received import received
from ...worker.request_class import combined_request
from ...worker.waiting.parking import get_parking
from ...worker.waiting.step import outage_strategy
from .ends import MESSAGE_NAME, receive_ends
from .header import HEADER
from .request import StepRequest
from .steps import end_on_arrival
from .waiting import Waits

logger = get_logger(__name__)

#: Of a task.
_HAS_WARNED_OF_STRATEGY = StateKey(bool)


def step_strategy(
    task: Any, app: Any, consumer: Any, make: Callable[[], Any], wrap_all: Callable[[Any], bool]
) -> Any:
    """The strategy that ``make`` returns, changed so that steps get a :class:`StepRequest`."""
    task_class = type(task)
    if not hasattr(task_class, "_singleton_options"):
        return _unless_batched(task, consumer, _by_header(task, consumer, make), make)
    task_class.Request = _with_steps(combined_request(task_class))
    if (options := task._singleton_options) and options.is_workflow:
        AppLocks.of(app).part(Waits).start(options.lock_reservation_ttl)
        consumer.strategies[MESSAGE_NAME] = partial(receive_ends, app)
        if wrap_all(app):  # tests add tasks to a worker that runs already
            consumer.update_strategies()
    return _unless_batched(
        task, consumer, make(), partial(Task.start_strategy, task, app, consumer)
    )


def _by_header(task: Any, consumer: Any, make: Callable[[], Any]) -> Callable[..., Any]:
    """A strategy for a plain task, under which only steps get our request."""
    for_others = make()
    own = vars(task).get("Request")
    task.Request = _with_steps(symbol_by_name(task.Request))  # type: ignore[no-untyped-call]
    try:
        for_steps = outage_strategy(consumer, make)
    finally:
        del task.Request
        vars(task).update({"Request": own} if own else {})

    def receive(message: Any, *args: Any, **kwargs: Any) -> Any:
        if not message.headers or message.headers.get(HEADER) is None:
            return for_others(message, *args, **kwargs)
        if parking := get_parking(consumer):
            parking.broker.on_message(message)
        return for_steps(message, *args, **kwargs)

    return receive


def _unless_batched(
    task: Any, consumer: Any, strategy: Callable[..., Any], make_another: Callable[[], Any]
) -> Callable[..., Any]:
    """End a step on arrival if the task's own strategy runs it, as that of celery-batches does.

    Celery then calls no hook that could end it. But most strategies still use Celery's pool.
    """
    _, uses_pool = _watching_handler(consumer, make_another)
    if uses_pool:
        return strategy

    def receive(message: Any, *args: Any, **kwargs: Any) -> Any:
        nonlocal uses_pool
        result, has_used_it = _watching_handler(
            consumer, partial(strategy, message, *args, **kwargs)
        )
        uses_pool = uses_pool or has_used_it
        if not uses_pool and message.headers and message.headers.get(HEADER):
            if request := received(message.headers.get("id")):
                request.stop_waiting()
            end_on_arrival(task.app, message)
            if not _HAS_WARNED_OF_STRATEGY.get(task):
                _HAS_WARNED_OF_STRATEGY.set(task, True)
                logger.warning(
                    "Task %s cannot be a step of a workflow, because its own Strategy runs its "
                    "calls, as in celery-batches. The workflow may release its lock before they "
                    "run. If that is fine, send them inside `with outside_workflow():`",
                    task.name,
                )
        return result

    return receive


def _watching_handler(consumer: Any, action: Callable[[], Any]) -> tuple[Any, bool]:
    """What ``action`` returns, and whether it has called or kept the way to Celery's pool."""
    to_pool = consumer.on_task_request
    was_called = False

    def handle(request: Any) -> Any:
        nonlocal was_called
        was_called = True
        return to_pool(request)

    consumer.on_task_request = handle
    handler = weakref.ref(handle)
    del handle
    try:
        result = action()
    finally:
        consumer.on_task_request = to_pool
    return result, was_called or handler() is not None


def _with_steps(request_class: type) -> type:
    if issubclass(request_class, StepRequest):
        return request_class
    return type(f"StepRequest+{request_class.__name__}", (StepRequest, request_class), {})
