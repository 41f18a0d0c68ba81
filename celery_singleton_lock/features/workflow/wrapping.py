"""Any task can be a step, so a worker of an app with a workflow task wraps all its tasks.

Signals would not do: Celery swallows their errors, so only ``before_start`` can refuse a step. And
only a request sees the endings in the main process. Without the header, the wrappers do nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial, wraps
from typing import Any

from celery.exceptions import Ignore

from ...body.started import defer_started, store_started
from ...body.stored_states import update_state
from ...errors import LeaseLostError
from ...options.lock_options import is_enabled
from .steps import start_step

_IS_WRAPPED = "_singleton_is_wrapped"


def wrap_all(app: Any) -> bool:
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
            task_class.update_state = _keeping_outcomes(_unwrapped(task_class, "update_state"))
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


def _keeping_outcomes(store: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(store)
    def update(task: Any, /, *args: Any, **kwargs: Any) -> Any:
        return update_state(task, partial(store, task), *args, **kwargs)

    return update


def _receiving_steps(task_class: Any, start_strategy: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(start_strategy)
    def start(task: Any, app: Any, consumer: Any, **kwargs: Any) -> Any:
        def make() -> Any:
            return start_strategy(task, app, consumer, **kwargs)

        if type(task) is not task_class or not is_enabled(app):
            return make()  # the wrapper of its own class has called this one
        from .receiving import step_strategy  # only workers need it

        return step_strategy(task, app, consumer, make, wrap_all)

    return start
