"""Types for our users' type checkers, with or without celery-types. ``tests/typing`` tries them.

Methods that return a result are annotated with ``SingletonResult | Any``. Its attributes are then
checked, and yet a user's override may return a plain ``AsyncResult``.

Options are checked only in a class that derives directly from ``SingletonTask``, because Celery's
decorators accept any keyword. The arguments of ``delay()`` are not checked.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, ClassVar, Literal, Protocol

from celery import Task
from celery.result import AsyncResult, EagerResult

PolicyName = Literal["skip", "fail", "wait", "join", "rerun", "debounce", "interrupt"]
ScopeName = Literal["one_running", "one_queued_one_running", "one_in_total", "workflow"]


class _Celery(Protocol):
    @property
    def conf(self) -> Any: ...


class _CurrentApp(Protocol):
    def __getattr__(self, name: str, /) -> Any: ...


#: A ``Celery``, or ``current_app``. Without celery-types, mypy takes anything for a ``Celery``.
CeleryApp = _Celery | _CurrentApp

if TYPE_CHECKING:

    class CeleryTask(Task):
        """Lets a class change an option that its own base class has set.

        After ``on_conflict = "wait"``, mypy would allow only "wait" in subclasses. It infers
        ``str`` if two bases disagree about the type, as this one and ``SingletonTask`` do.
        """

        on_conflict: ClassVar[str | Callable[..., str] | None]
        lock_scope: ClassVar[str | None]
        lock_order: ClassVar[str | None]
        lock_on_retry: ClassVar[str | None]
        on_lease_lost: ClassVar[str | None]

    class _AnyValue:
        """Without these, checkers warn at each use that it may be ``None`` or an exception."""

        id: str
        result: Any
        info: Any
        get: Callable[..., Any]
        wait: Callable[..., Any]

    class CeleryResult(_AnyValue, AsyncResult[Any]):
        """Celery's result of ``delay()``."""

    class CeleryEagerResult(_AnyValue, EagerResult[Any]):
        """Celery's result of ``apply()``."""

else:
    CeleryTask = Task
    CeleryResult = AsyncResult
    CeleryEagerResult = EagerResult
