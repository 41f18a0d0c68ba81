"""Keeps a call that was never sent from blocking its duplicates, or leaving them waiting.

An error can stop a publish. So can another base class of the task, whose ``apply_async`` waits for
a transaction that is then rolled back.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import lru_cache
from typing import Any

from celery import states
from celery.exceptions import Retry
from celery.signals import after_task_publish
from kombu.exceptions import OperationalError
from kombu.utils.functional import retry_over_time

from ..callers.result_backend import result_readers
from ..celery_glue.internals import is_of_package, mentions
from ..celery_glue.state import StateKey
from ..options.lock_options import setting
from ..text.escaping import task_id_str
from ..text.loggers import get_logger
from .in_tests import TIMETABLE

logger = get_logger(__name__)

#: Seconds for which a caller whose publish has failed waits until that is stored.
BRIEF_WAIT = 1.0
#: Seconds for which its process tries to store that.
KEEPS_TRYING = 30.0

_PACKAGE = __name__.partition(".")[0]
#: The task ids of the calls that another base class has been given, and has not published so far.
_unsent: set[str] = set()

#: Of a task: whether another base class holds its calls back, so that none can be deduplicated.
_PUBLISHES_LATER = StateKey(bool)


@contextmanager
def if_failed(undo: Callable[[], object]) -> Iterator[None]:
    """A block that publishes a call or a retry. If it raises an error, ``undo`` is called."""
    try:
        yield
    except Retry:
        raise  # Celery raises this once a retry has been published
    except BaseException:
        undo()
        raise


def store_unsent(task: Any, task_id: str, error: BaseException) -> None:
    """Store the error of a publish as its result, for the duplicates that were given its id (R6).

    A thread does that, because the result backend may be down too, and the caller has to get its
    own error soon. Nor can a rollback of the caller's transaction undo it there.
    """
    app = task.app
    has_no_broker = setting(app, "task_always_eager") or TIMETABLE.get(app)  # in a user's tests
    if has_no_broker or result_readers(type(task), app) != "all":
        return
    if not isinstance(error, Exception):  # SystemExit must not end the other callers too
        error = OperationalError(f"The call was not sent, because of {type(error).__name__}")
    thread = threading.Thread(
        target=_store_error, args=(task, task_id, error), name="singleton-unsent", daemon=True
    )
    thread.start()
    thread.join(BRIEF_WAIT)


def _store_error(task: Any, task_id: str, error: Exception) -> None:
    def store() -> None:
        # The broker may have got the message, and only its answer was lost.
        if task.backend.get_state(task_id) == states.PENDING:
            task.backend.mark_as_failure(task_id, error)

    try:
        retry_over_time(  # type: ignore[no-untyped-call]
            store, Exception, timeout=KEEPS_TRYING, interval_start=1, interval_max=1
        )
    except Exception as failure:  # noqa: BLE001 -- each backend has errors of its own
        logger.warning(
            "Could not store that task %s[%s] was never sent (%s), so a duplicate that was given "
            "its id may keep waiting for it",
            task.name,
            task_id,
            type(failure).__name__,
        )


@contextmanager
def if_held_back(task: Any, task_id: str, undo: Callable[[], object]) -> Iterator[None]:
    """A block that publishes. If it ends without an error and without a message, call ``undo``.

    What the other class returns does not tell. It may return ``None`` for a call that it has sent,
    or a result for one that it has not.
    """
    if not _other_methods(task.__class__) or setting(task.app, "task_always_eager"):
        yield
        return
    after_task_publish.connect(_note_sent)  # only now, because it slows down the calls of all tasks
    _unsent.add(task_id)
    try:
        with if_failed(lambda: _unsent.discard(task_id)):
            yield
    finally:
        if task_id in _unsent:
            _unsent.discard(task_id)
            undo()


def _note_sent(headers: Any, body: Any, **_: Any) -> None:
    fields = body if isinstance(body, dict) else headers  # protocol 1 has the id in the body
    _unsent.discard(task_id_str(fields.get("id")))


def can_deduplicate(task: Any) -> bool:
    """Whether the task's calls are published when ``SingletonTask`` passes them on.

    If they are not, none may be dropped: the run that seems to cover a call could be over before
    that call's transaction commits.
    """
    for method in _other_methods(task.__class__, only_later=True):
        # Django's way shows in the code. Any other shows with the first call that is passed on.
        if mentions(method, "on_commit"):
            stop_deduplicating(task)
    return not _PUBLISHES_LATER.get(task)


def stop_deduplicating(task: Any) -> None:
    """Have this process publish all calls of the task from now on, and log why.

    That is not needed if all other base classes have had their say before a call is reserved.
    """
    if _other_methods(task.__class__, only_later=True) and not _PUBLISHES_LATER.get(task):
        _PUBLISHES_LATER.set(task, True)
        logger.warning(
            "Calls of task %s are not deduplicated, because the apply_async() of another base "
            "class publishes them later, for example on commit, or not at all. List that class "
            "before SingletonTask in the task's bases",
            task.name,
        )


@lru_cache(maxsize=256)
def _other_methods(task_class: type, only_later: bool = False) -> list[Any]:
    """The ``apply_async`` of each other base class, or only of those that ours leads to."""
    methods = []
    for base in reversed(task_class.__mro__):
        if only_later and is_of_package(base, _PACKAGE):
            break
        if "apply_async" in vars(base) and not is_of_package(base, "celery", _PACKAGE):
            methods.append(vars(base)["apply_async"])
    return methods
