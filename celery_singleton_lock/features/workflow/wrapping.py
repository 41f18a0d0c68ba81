"""Any task can be a step, so a worker of an app with a workflow task wraps all its tasks.

Signals would not do: Celery swallows their errors, so only ``before_start`` can refuse a step. And
only a request sees the endings in the main process. Without the header, the wrappers do nothing.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from functools import partial, wraps
from typing import Any

from celery import Task, bootsteps, current_app
from celery.app.trace import build_tracer
from celery.exceptions import Ignore
from kombu.utils.imports import symbol_by_name

from ...app.locks import AppLocks
from ...body.started import defer_started, store_started
from ...errors import LeaseLostError
from ...escaping import get_logger
from ...options.lock_options import is_enabled
from ...state import task_state
from ...worker.received import received
from ...worker.request_class import combined_request
from ...worker.waiting.parking import get_parking
from ...worker.waiting.step import outage_strategy
from .ends import MESSAGE_NAME, collect_ends, receive_ends
from .header import HEADER
from .publishing import watch_publishes_last
from .request import StepRequest
from .steps import end_on_arrival, start_step
from .waiting import Waits

logger = get_logger(__name__)

_IS_WRAPPED = "_singleton_is_wrapped"


class WrappingStep(bootsteps.StartStopStep):
    """Prepares the tasks and the main process for steps, before the pool forks."""

    def create(self, worker: Any) -> None:
        """Celery's hook, after the worker has imported the tasks."""
        _wrap_all(worker.app)
        watch_publishes_last()
        if is_enabled(worker.app):
            collect_ends(worker)


def wrap_in_spawned_child(sender: str | None = None, **_: Any) -> None:
    """Celery's ``worker_process_init``. A child that was not forked has imported the tasks anew."""
    app = current_app
    if WrappingStep in app.steps["worker"] and _wrap_all(app):
        for name, task in app.tasks.items():
            task.__trace__ = build_tracer(name, task, app.loader, hostname=sender, app=task.app)


def _wrap_all(app: Any) -> bool:
    """Wrap the tasks of the app. Returns whether any was not wrapped yet."""
    classes = {type(task) for task in app.tasks.values() if _IS_WRAPPED not in vars(type(task))}
    for task_class in classes:
        wrap(task_class)
    return bool(classes)


def wrap(task_class: Any) -> None:
    """Have the runs of a task class start and end as steps, if their messages say so."""
    if _IS_WRAPPED not in vars(task_class):
        setattr(task_class, _IS_WRAPPED, True)
        is_plain = not hasattr(task_class, "_singleton_options")
        if is_plain:  # or a copy that is dropped would leave STARTED in place of the step's result
            defer_started(task_class)
        before_start = _unwrapped(task_class, "before_start")
        task_class.before_start = _starting_steps(before_start, task_class if is_plain else None)
        start_strategy = _unwrapped(task_class, "start_strategy")
        task_class.start_strategy = _receiving_steps(task_class, start_strategy)


def _unwrapped(task_class: Any, name: str) -> Callable[..., Any]:
    """A function that calls what ``task.<name>`` would be if the class was not wrapped.

    That may be a static method. If it is inherited, a subclass may put a mixin before it.
    """
    own: Any = vars(task_class).get(name)

    @wraps(getattr(task_class, name))
    def call(task: Any, *args: Any, **kwargs: Any) -> Any:
        if own is None:
            return getattr(super(task_class, task), name)(*args, **kwargs)
        method = own.__get__(task, type(task)) if hasattr(own, "__get__") else own
        return method(*args, **kwargs)

    return call


def _starting_steps(before_start: Callable[..., Any], plain_class: Any) -> Callable[..., Any]:
    @wraps(before_start)
    def start(task: Any, *args: Any, **kwargs: Any) -> Any:
        try:
            start_step(task)
        except (Ignore, LeaseLostError) as ending:  # no traceback: see SingletonTask.before_start
            raise ending.with_traceback(None)  # noqa: B904 -- it is the same error
        if type(task) is plain_class and task.track_started:
            store_started(task)
        return before_start(task, *args, **kwargs)

    return start


def _receiving_steps(task_class: Any, start_strategy: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(start_strategy)
    def start(task: Any, app: Any, consumer: Any, **kwargs: Any) -> Any:
        def make() -> Any:
            return start_strategy(task, app, consumer, **kwargs)

        if type(task) is not task_class or not is_enabled(app):
            return make()  # the wrapper of its own class has called this one
        if not hasattr(task_class, "_singleton_options"):
            return _unless_batched(task, consumer, _by_header(task, consumer, make), make)
        task_class.Request = _with_steps(combined_request(task_class))
        if (options := task._singleton_options) and options.is_workflow:
            AppLocks.of(app).part(Waits).start(options.lock_reservation_ttl)
            consumer.strategies[MESSAGE_NAME] = partial(receive_ends, app)
            if _wrap_all(app):  # tests add tasks to a worker that runs already
                consumer.update_strategies()
        return _unless_batched(
            task, consumer, make(), partial(Task.start_strategy, task, app, consumer)
        )

    return start


def _by_header(task: Any, consumer: Any, make: Callable[[], Any]) -> Callable[..., Any]:
    """A strategy for a plain task, under which only steps get our request."""
    for_others, own = make(), vars(task).get("Request")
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
        uses_pool |= has_used_it
        if not uses_pool and message.headers and message.headers.get(HEADER):
            if request := received(message.headers.get("id")):
                request.stop_waiting()
            end_on_arrival(task.app, message)
            if "strategy" not in task_state(task).warned:
                task_state(task).warned.add("strategy")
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
    to_pool, was_called = consumer.on_task_request, False

    def handle(request: Any) -> Any:
        nonlocal was_called
        was_called = True
        return to_pool(request)

    consumer.on_task_request, handler = handle, weakref.ref(handle)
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
