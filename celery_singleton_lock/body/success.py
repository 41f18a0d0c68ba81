"""With a duplicate window, a body that has returned has succeeded, whatever fails after it.

After the body, Celery sends the next steps, stores the result, and calls ``on_success``. If one of
the first two raises an error, it fails the run, and a repeat would do the work again. Recording the
success all the same is not enough, because the app may commit its work in ``on_success``.

So Celery's tracer gets stand-ins for the next steps and for the result backend, which wait out a
short outage and raise no errors. The backend itself is not changed, because threads may share it.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import partial
from typing import Any

from celery import group, signature
from celery.app.task import Context
from celery.canvas import Signature
from celery.exceptions import BackendStoreError
from kombu.exceptions import EncodeError

from ..app.context import RUN
from ..callers.outcomes import fail_unsent_steps
from ..celery_glue.internals import is_asked_by_tracer
from ..text.loggers import get_logger
from .patience import (
    BackendHangsError,
    deadline,
    is_unserialisable,
    sending_patiently,
    store_in_time,
)
from .run import Run

logger = get_logger(__name__)


def note_return(run: Run, value: Any) -> None:
    """The body of a run with a window has returned ``value``. Celery sends the next steps now."""
    if inspect.iscoroutine(value):
        return  # its work has not begun
    run.has_returned = True
    request = run.task.request
    # The links of an eager run may run in place, so their errors are not those of a publish.
    if run.is_eager or not (request.callbacks or request.chain):
        return
    give_up_at = deadline(run)
    if links := request.callbacks:
        # One for all, because Celery would make a group of several, from copies.
        request.callbacks = [_StandIn(links[0], partial(_send_links, run, give_up_at, links))]
    if request.chain:
        *rest, step = request.chain
        request.chain = [*rest, _StandIn(step, partial(_send, run, give_up_at, step))]


class _StandIn(Signature):
    """A signature that is equal to ``step``, but calls ``send`` when Celery sends it."""

    def __init__(self, step: Any, send: Callable[..., None]) -> None:
        super().__init__(step)
        self._send = send

    def apply_async(self, *args: Any, **options: Any) -> None:
        self._send(*args, **options)


def _send_links(run: Run, give_up_at: float, links: list[Any], args: Any, **options: Any) -> None:
    """Send the links as Celery does: each group by itself, and several others as one more."""
    run.task.request.callbacks = links  # for the hooks
    steps = [link for link in links if link.get("subtask_type") == "group"]
    others = [link for link in links if link.get("subtask_type") != "group"]
    if others:
        steps.append(group(others, app=run.task.app) if len(links) > 1 else others[0])
    for step in steps:
        _send(run, give_up_at, step, args, **options)


def _send(run: Run, give_up_at: float, step: Any, args: Any, **options: Any) -> None:
    app = run.task.app
    try:
        with sending_patiently(app, give_up_at):
            signature(step, app=app).apply_async(args, **options)
    except Exception as error:
        line = "Task %s[%s] has done its work, but could not send its next step %s"
        logger.exception(line, run.task.name, run.id, step.get("task"), extra=run.log_fields)
        run.unsent_steps = [*run.unsent_steps, *options.get("chain", ()), step]
        run.unsent_error = error


def stand_in_for_backend(task_class: Any) -> None:
    """Have Celery's tracer store the results of this task through a :class:`_PatientBackend`."""
    theirs = inspect.getattr_static(task_class, "backend")
    if not isinstance(theirs, _BackendAttribute):  # else it is inherited, or bound a second time
        task_class.backend = _BackendAttribute(theirs)


class _BackendAttribute:
    """``task.backend``, which stays what it was for all code but Celery's tracer.

    Args:
        theirs: What the class had: a property, or a backend from ``@app.task(backend=…)``.
    """

    def __init__(self, theirs: Any) -> None:
        self._theirs = theirs

    def __get__(self, task: Any, owner: type) -> Any:
        backend = self._theirs
        if hasattr(backend, "__get__"):
            backend = backend.__get__(task, owner)
        if task is None or not is_asked_by_tracer():
            return backend
        run = getattr(task.request, RUN, None)
        has_returned = isinstance(run, Run) and run.has_returned
        return _PatientBackend(run, backend) if has_returned else backend

    def __set__(self, task: Any, backend: Any) -> None:
        if hasattr(self._theirs, "__set__"):
            self._theirs.__set__(task, backend)
        else:
            self._theirs = backend


class _PatientBackend:
    """Stands in for the result backend of a run whose body has returned."""

    def __init__(self, run: Any, backend: Any) -> None:
        self._run: Run = run
        self._backend = backend

    def __getattr__(self, name: str) -> Any:
        return getattr(self._backend, name)

    def mark_as_done(self, task_id: str, value: Any, request: Any, store_result: bool) -> None:
        """Store the result, and report it to the run's chord, as far as that is possible."""
        run = self._run
        store = partial(self._backend.mark_as_done, task_id, value, request, store_result)
        try:
            if request.chord:  # its last member sends the callback
                with sending_patiently(run.task.app, deadline(run)):
                    store_in_time(run, store, retried=(Exception,))
            elif store_result:
                store_in_time(run, store, retried=(Exception,))
            else:
                store()  # this reaches no server
        except Exception as error:  # each backend has errors of its own
            line = (
                "Task %s[%s] has done its work, but could not store its result, so its repeats "
                "get DuplicateTaskError"
            )
            logger.exception(line, run.task.name, run.id, extra=run.log_fields)
            if isinstance(error, BackendHangsError):
                return
            self._store_error(error, request, store_result)
        if run.unsent_error:  # only now, because the backend may have been down too
            fail_unsent_steps(run.task, run.unsent_steps, run.unsent_error)

    def _store_error(self, error: Exception, request: Any, store_result: bool) -> None:
        """The backend may refuse only this value. Then the callers must not wait for ever (R6)."""
        run = self._run
        kind = EncodeError if is_unserialisable(error) else BackendStoreError
        reason = kind(f"The task has done its work, but could not store its result: {error}")
        # Not a failure of its chain, whose next step has been sent.
        unchained = Context(vars(request), chain=None, errbacks=None)
        store = partial(
            self._backend.mark_as_failure, run.id, reason, None, unchained, store_result
        )
        try:
            store_in_time(run, store, retried=())
        except Exception as again:  # noqa: BLE001 -- each backend has errors of its own
            logger.debug("Could not store the error of task %s: %s", run.id, type(again).__name__)
