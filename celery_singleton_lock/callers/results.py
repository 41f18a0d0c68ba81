"""The results and errors that callers get, above all for a run that did not run."""

from __future__ import annotations

from functools import lru_cache, wraps
from typing import Any, NoReturn, cast

from celery import VERSION, states
from celery.exceptions import Ignore, TaskRevokedError
from celery.result import AsyncResult, EagerResult

from ..celery_glue.internals import is_of_package, wake_with_others
from ..celery_glue.static_types import CeleryEagerResult, CeleryResult
from ..errors import Holder, LeaseLostError, LockHeldError
from ..text.loggers import get_logger

logger = get_logger(__name__)

_PACKAGE = __name__.partition(".")[0]


class DuplicateTaskError(LockHeldError, TaskRevokedError):
    """The task was skipped or refused as a duplicate of the task that ``holder`` names.

    That task held the lock, or had succeeded within the ``lock_duplicate_window``.

    ``.get()`` raises this for a skipped task, and ``delay()`` for a duplicate that it refuses under
    ``on_conflict="fail"``. It is a subclass of Celery's ``TaskRevokedError``, so code that handles
    revoked tasks handles skipped ones too, and of ``LockHeldError``. A process without this package
    gets a different exception, so check for the state ``REVOKED`` there.
    """

    @property
    def task_id(self) -> str | None:
        """The id of the task that ``holder`` names; ``None`` if that is unknown."""
        return self.holder.task_id if self.holder else None


class SingletonResult(CeleryResult):
    """A Celery ``AsyncResult`` that also says whether the call was a duplicate.

    ``is_duplicate`` stays False if the call was sent and a worker skips it later. To detect that,
    check the result's state or call ``.get()``. It is also False in ``task.AsyncResult(id)``.
    Both attributes survive copying and pickling, but results from ``app.AsyncResult(id)`` or
    ``GroupResult.restore()`` do not have them.

    Attributes:
        is_duplicate: Whether the call was not sent because it duplicates an earlier one. This
            object is then the result of that earlier call, or has a ``DuplicateTaskError`` if that
            is another task or has other arguments. For an eager call: whether it was skipped.
        holder: For a duplicate, describes the earlier call.
    """

    is_duplicate: bool = False
    holder: Holder | None = None

    #: Strictly private: the class that this one adds to.
    _theirs: type[AsyncResult] = AsyncResult

    if VERSION < (5, 7):  # it does not expect several results with one id, as duplicates have

        def then(self, *args: Any, **kwargs: Any) -> Any:
            """Add a callback, as in Celery, even if another caller has the same task id."""
            promise = super().then(*args, **kwargs)
            wake_with_others(self)
            return promise

        def _iter_meta(self, **kwargs: Any) -> Any:
            """Celery's hook in ``get()``: the one read, after which it waits to be woken."""
            wake_with_others(self)
            return super()._iter_meta(**kwargs)

    def __copy__(self) -> SingletonResult:
        copied = cast(SingletonResult, super().__copy__())
        copied.is_duplicate = self.is_duplicate
        copied.holder = self.holder
        return copied

    def __reduce__(self) -> Any:
        # Pickle cannot name a class that was combined with a custom result class at run time. So
        # pickle that base class, and let _made_again() combine the two again.
        make, args, *rest = super().__reduce__()
        if make is type(self):
            make = self._theirs
        return SingletonResult._made_again, (make, args, self.is_duplicate, self.holder), *rest

    @classmethod
    def _made_again(cls, make: Any, args: Any, is_duplicate: bool, holder: Holder | None) -> Any:
        """Rebuild a pickled result. Pickles contain this method's name, so do not rename it."""
        result = singleton_result(make(*args))
        result.is_duplicate = is_duplicate
        result.holder = holder
        return result


def singleton_result(result: Any) -> Any:
    """Make an ``AsyncResult`` a :class:`SingletonResult` too, in place. Leave others unchanged."""
    if isinstance(result, AsyncResult) and not isinstance(result, SingletonResult):
        result.__class__ = _combined_result(type(result))  # type: ignore[arg-type]
    return result


def combine_results(task_class: Any) -> None:
    """If another base overrides ``AsyncResult()``, wrap it to return a ``SingletonResult`` too."""
    theirs = task_class.AsyncResult
    if hasattr(theirs, "singleton_own") or is_of_package(theirs, _PACKAGE):
        return  # wrapped already, or our own method

    @wraps(theirs)
    def AsyncResult(self: Any, *args: Any, **kwargs: Any) -> Any:  # noqa: N802
        return singleton_result(theirs(self, *args, **kwargs))

    AsyncResult.singleton_own = theirs  # type: ignore[attr-defined]
    task_class.AsyncResult = AsyncResult


@lru_cache(maxsize=64)
def _combined_result(theirs: type[AsyncResult]) -> type[SingletonResult]:
    """A subclass of both ``SingletonResult`` and the result class ``theirs``, in that order.

    Each method of ``SingletonResult`` calls the one that it overrides.
    """
    if theirs.__module__ == AsyncResult.__module__:  # Celery's own, which it derives for each app
        return SingletonResult
    name = f"{SingletonResult.__name__}+{theirs.__name__}"
    return type(name, (SingletonResult, theirs), {"_theirs": theirs})


class SingletonEagerResult(CeleryEagerResult):
    """The result of an eager run, which also says whether the run was skipped."""

    @property
    def is_duplicate(self) -> bool:
        """Whether the body did not run, because another run has the lock."""
        return self.state == states.REVOKED and isinstance(self.result, DuplicateTaskError)

    @property
    def holder(self) -> Holder | None:
        """The run that has the lock, if this one was skipped."""
        return self.result.holder if self.is_duplicate else None


class OwnIgnore(Ignore):
    """Strictly private: this package has ended a run, and has seen to its stored state."""


class Skipped(OwnIgnore):
    """Raised in the worker to skip a run. Users never see it: they get ``DuplicateTaskError``.

    The main process recognises it, and so does ``apply()``, which makes a result out of ``error``.
    """

    error: DuplicateTaskError | None = None


class Interrupted(LeaseLostError, Skipped):  # noqa: N818 -- Celery's Ignore has no suffix either
    """Strictly private: raised in a body that has to stop for a newer call.

    It is an ``Ignore``, so that ``autoretry_for`` lets it pass, and Celery calls no errback.
    """

    def __init__(self, message: str = "This task was interrupted by a newer call") -> None:
        super().__init__(message)


class Answered(OwnIgnore):
    """Strictly private: ends a repeat that has got the first call's result.

    It does not return that value, because Celery would then call ``on_success`` a second time.
    """

    #: The value for an eager caller, or else its repr for monitors.
    result: Any = None


def end_succeeded_copy(task: Any) -> NoReturn:
    """End the current run, because a copy of its message has succeeded.

    Raises:
        Ignore: Always. That copy has stored the result already, unless results are ignored.
    """
    fields = {"task_name": task.name, "task_id": task.request.id}
    logger.info(
        "Task %s[%s] has already succeeded, so it is not run again", *fields.values(), extra=fields
    )
    raise OwnIgnore("another delivery of this message has already succeeded")


class SpareCopy(OwnIgnore):
    """Strictly private: notifies the worker's main process that another message does the work."""


def end_spare_copy(task_name: str, task_id: str) -> NoReturn:
    """End a run, because its call was sent more than once, and this message is too late.

    Raises:
        SpareCopy: Always. The other message has the same task id, and stores the result.
    """
    fields = {"task_name": task_name, "task_id": task_id}
    line = "Task %s[%s] was sent more than once, and another of its messages has come first"
    logger.info(line, *fields.values(), extra=fields)
    raise SpareCopy("another message of this call has come first")


class Requeued(OwnIgnore):
    """Strictly private: notifies the worker's main process that this run was requeued."""


class RedeliverLocally(Requeued):
    """Strictly private: asks the main process to redeliver this run, which could not be requeued.

    Args:
        reason: Why the run does not start now.
        new_headers: The headers that would have changed in the run's next message.
    """

    def __init__(self, reason: str, new_headers: dict[str, Any]) -> None:
        super().__init__(reason, new_headers)
        self.new_headers = new_headers


def skipped_result(result: Any, throw: bool) -> EagerResult:
    """The result of a skipped eager run, as a worker stores it: REVOKED.

    Raises:
        DuplicateTaskError: ``throw`` is true.
    """
    error = result.result.error  # result.result is the Skipped exception that ended the run
    if throw:
        raise error
    return EagerResult(result.id, error, states.REVOKED)
