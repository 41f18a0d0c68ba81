"""How a run that has done its work waits out an outage of the broker or the result backend."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from pickle import PicklingError
from typing import Any, NamedTuple

from kombu.exceptions import EncodeError, OperationalError

from ..app.locks import AppLocks
from ..app.overdue import time_limits
from ..callers.databases import reopen_dropped_connections
from ..celery_glue.state import StateKey
from ..errors import LeaseLostError
from ..locking.polling import Poller
from .abort import Abort
from .run import Run

#: Seconds for which a run tries to store its result, and likewise to send what follows it.
KEEPS_TRYING = 30.0
#: Seconds between two tries.
PAUSE = 0.25
#: Seconds before its time limit at which a run stops trying, so that its hooks can still commit.
LEFT_FOR_HOOKS = 5.0
#: Seconds between two looks at the calls to the result backend that are under way.
POLL_INTERVAL = 0.1

_Errors = tuple[type[Exception], ...]

#: Until when a publish of the current thread or greenlet is tried again.
_sends_until: ContextVar[float] = ContextVar("sends_until", default=0.0)
#: Of an app: whether its publishes look at that.
_IS_WRAPPED = StateKey(bool)


def deadline(run: Run) -> float:
    """Until when the run may keep trying if it begins now, by the monotonic clock."""
    now = time.monotonic()
    ends = (run.began_at + limit for limit in time_limits(run.task, run.task.request.timelimit))
    # A soft limit may be over, because a body can catch its error.
    left = min((end - now for end in ends if end > now), default=math.inf)
    return now + min(KEEPS_TRYING, left - min(LEFT_FOR_HOOKS, left / 4))


def is_unserialisable(error: Exception) -> bool:
    """Whether the value is at fault, so that no later try can work. SQLAlchemy wraps that error."""
    of_pickle = PicklingError, TypeError, AttributeError
    return isinstance(error, EncodeError) or isinstance(error.__cause__, of_pickle)


def _keep_trying(step: Callable[[], Any], retried: _Errors, give_up_at: float) -> Any:
    while True:
        try:
            return step()
        except retried as error:
            is_last_try = time.monotonic() + 2 * PAUSE >= give_up_at
            if is_last_try or is_unserialisable(error):
                raise
        time.sleep(PAUSE)
        reopen_dropped_connections()


# --- the broker ---


@contextmanager
def sending_patiently(app: Any, give_up_at: float) -> Iterator[None]:
    """In this block, each message that the broker does not take is tried again until that time.

    Each by itself, or the first members of a group would be sent twice. A publish that hangs is not
    cut short, because that could leave half a message in a connection that later runs use.
    """
    if not _IS_WRAPPED.get(app):
        _IS_WRAPPED.set(app, True)
        app.amqp.send_task_message = partial(_send_task_message, app.amqp.send_task_message)
    token = _sends_until.set(give_up_at)
    try:
        yield
    finally:
        _sends_until.reset(token)


def _send_task_message(send: Callable[..., Any], producer: Any, *args: Any, **options: Any) -> Any:
    give_up_at = _sends_until.get()
    if not give_up_at:
        return send(producer, *args, **options)
    options["retry"] = True  # without that, kombu does not reconnect
    outages = OperationalError, *producer.connection.recoverable_connection_errors
    return _keep_trying(partial(send, producer, *args, **options), outages, give_up_at)


# --- the result backend ---


class BackendHangsError(TimeoutError):
    """A call to the result backend was cut short."""


class _Alarm(NamedTuple):
    """Ends a call to the result backend at a time of the monotonic clock."""

    abort: Abort
    rings_at: float


def store_in_time(run: Run, store: Callable[[], Any], retried: _Errors) -> None:
    """Call ``store``, again after each of the ``retried`` errors, and end it at the deadline.

    One call could outlast that, because Celery retries by itself, and waits two minutes for a Redis
    that hangs. On the threads pool, the call ends only once such a wait is over.
    """
    give_up_at = deadline(run)
    alarm = _Alarm(Abort.for_current_thread(_keep_trying.__code__), give_up_at)
    alarms = run.locks.part(_alarm_thread)
    try:
        alarms.add(alarm, run.key, every=POLL_INTERVAL)
        _keep_trying(store, retried, give_up_at)
    except LeaseLostError:  # what an abort raises
        raise BackendHangsError("The result backend did not respond in time") from None
    finally:
        alarm.abort.disarm()
        alarms.remove(alarm)


def _alarm_thread(locks: AppLocks) -> Poller[_Alarm]:
    def ring(alarms: list[_Alarm]) -> None:
        for abort, rings_at in alarms:
            if time.monotonic() >= rings_at:
                abort.fire()

    return Poller(locks.store, ring)
