"""What the result backend can do, and what it says about a run."""

from __future__ import annotations

from datetime import datetime, timezone, tzinfo
from functools import lru_cache
from typing import Any, NamedTuple, cast

import celery
from billiard.exceptions import WorkerLostError
from celery import states
from celery.app import backends
from celery.backends.base import DisabledBackend

from ..text.loggers import get_logger

logger = get_logger(__name__)

#: The reason that Celery stores for a revoke without ``terminate``.
NOT_TERMINATED = "revoked"


class StoredOutcome(NamedTuple):
    """What the result backend says about a run.

    Attributes:
        state: Its state; ``None`` if the backend cannot say.
        result: The value that it returned, or the error that it raised.
    """

    state: str | None
    result: Any

    @property
    def is_sharable(self) -> bool:
        """Whether it is the outcome of a body: a value, or an error that others can raise."""
        if self.state == states.FAILURE:
            was_killed = isinstance(self.result, WorkerLostError)
            return isinstance(self.result, Exception) and not was_killed
        return bool(self.state == states.SUCCESS)

    @property
    def has_nothing_to_share(self) -> bool:
        """Whether the run has ended without an outcome to share: it was revoked, or killed."""
        return self.state in states.READY_STATES and not self.is_sharable


def is_finished(task: Any, task_id: str) -> bool:
    """Whether an outcome of this run is stored; False if the result backend cannot say."""
    return stored_state(task, task_id) in states.READY_STATES


def has_body_ended(task: Any, task_id: str) -> bool:
    """As :func:`is_finished`, for a run that has started.

    Celery 5.5 and 5.6 store REVOKED for such a run even without ``terminate``, and it goes on.
    """
    if stores_no_results(task.app):
        return False
    state, result = stored_outcome(task, task_id)
    is_only_revoked = state == states.REVOKED and getattr(result, "args", ()) == (NOT_TERMINATED,)
    return state in states.READY_STATES and not is_only_revoked


def has_succeeded(task: Any, task_id: str, published_at: float = 0.0) -> bool:
    """Whether SUCCESS is stored for this run, so that no copy of its message has to run.

    FAILURE does not say that: with ``acks_on_timeout=False``, Celery stores it and then requeues
    the message.

    Args:
        task: The task.
        task_id: Of the run.
        published_at: When its message was published, in seconds since the epoch; 0.0 if that is
            unknown. An older result belongs to an earlier message with the same task id.
    """
    if stored_state(task, task_id) != states.SUCCESS:
        return False
    return not published_at or result_timestamp(task, task_id, default=published_at) >= published_at


def result_timestamp(task: Any, task_id: str, default: float) -> float:
    """When the run's result was stored, in seconds since the epoch; ``default`` if unknown."""
    try:
        moment = task.backend.get_task_meta(task_id).get("date_done")
        if isinstance(moment, str):
            moment = datetime.fromisoformat(moment)
    except Exception as error:  # noqa: BLE001 -- each backend has errors of its own
        logger.debug("Could not read when task %s ended: %s", task_id, error)
        return default  # the backend is down by now, or has a date of another form
    if moment is None:
        return default
    if moment.tzinfo is None:
        moment = moment.replace(tzinfo=_backend_timezone(task))
    return float(moment.timestamp())


def _backend_timezone(task: Any) -> tzinfo:
    """The time zone of stored dates that name none.

    Since 5.5, Celery gives a database the app's local time. PostgreSQL makes that UTC. All other
    dates are UTC from the start.
    """
    backend = task.backend
    is_database = "celery.backends.database" in (base.__module__ for base in type(backend).__mro__)
    if celery.VERSION < (5, 5) or not is_database or str(backend.url).startswith("postgres"):
        return timezone.utc
    return cast(tzinfo, task.app.timezone)


def stored_outcome(task: Any, task_id: str) -> StoredOutcome:
    """What is stored about this run by now, which takes one read of the result backend."""
    try:
        meta = task.backend.get_task_meta(task_id)
        return StoredOutcome(meta["status"], meta.get("result"))
    except Exception as error:  # noqa: BLE001 -- each backend has errors of its own
        logger.debug("Could not read the result of task %s: %s", task_id, error)
        return StoredOutcome(None, None)  # no backend answers, or the error cannot be rebuilt here


def result_readers(task_class: Any, app: Any) -> str:
    """Who can read the result of a run: ``"all"``, its ``"caller"`` alone, or ``"nobody"``.

    Connects to nothing.
    """
    backend = _backend_class(task_class, app)
    if issubclass(backend, DisabledBackend):
        return "nobody"
    return "caller" if backend.__module__ == "celery.backends.rpc" else "all"


def _backend_class(task_class: Any, app: Any) -> type:
    """The class of the task's result backend, found without creating a backend."""
    own = task_class.backend
    if not isinstance(own, property):  # the task has set a backend in place of Celery's property
        return type(own)
    return _backend_class_by_url(app.backend_cls or app.conf.result_backend, app.loader)


@lru_cache(maxsize=16)
def _backend_class_by_url(url: Any, loader: Any) -> type:
    # Remembered, because Celery before 5.7 reads all entry points each time, which takes 16 ms.
    found: type = backends.by_url(url, loader)[0]
    return found


def stores_no_results(app: Any) -> bool:
    """Whether all tasks are eager and store nothing, so that Celery warns of any look-up."""
    return bool(app.conf.task_always_eager and not app.conf.task_store_eager_result)


def stored_state(task: Any, task_id: str) -> str | None:
    """The state that is stored for a run; ``None`` if the result backend cannot say."""
    if stores_no_results(task.app):
        return None
    try:
        return cast(str, task.backend.get_state(task_id))
    except Exception as error:  # noqa: BLE001 -- each backend has errors of its own
        logger.debug("Could not read the state of task %s: %s", task_id, error)
        return None  # there is no result backend, or none that can be asked, or it is down
