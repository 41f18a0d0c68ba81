"""What can go wrong.

SingletonError
├── ConfigurationError    a setting or task attribute makes no sense; raised when the task is bound
├── KeyDerivationError    these arguments cannot be turned into a lock key
├── LockHeldError         another run holds the lock; carries ``holder``
│   └── DuplicateTaskError    skipped, or not sent; also Celery's TaskRevokedError (in ``results``)
├── DeliveryLimitError    the task's worker crashed as often as the task may start
├── LeaseLostError        the task lost its lock while it was running
└── StoreError            the store did not answer; ``__cause__`` is the client's own error

No message carries a password or the value of an argument: arguments may be secrets.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from datetime import datetime, timezone
from typing import Any

from .text.escaping import LONGEST_TEXT, escape, shorten
from .text.phrases import STARTED_AT, SUCCEEDED_AS, TASK_ON_WORKER

__all__ = [
    "ConfigurationError",
    "DeliveryLimitError",
    "Holder",
    "KeyDerivationError",
    "LeaseLostError",
    "LockHeldError",
    "SingletonError",
    "StoreError",
]


@dataclass(frozen=True)
class Holder:
    """Who holds a lock, as reported by the lock store.

    Attributes:
        task_id: The id of the task; empty for a manual lock.
        worker: The Celery node name, or the host name outside a worker.
        pid: The process that runs the task.
        since: When the lock was acquired, in seconds since the epoch, by the lock store's clock.
        fencing_token: A number that increases with each new lease of the lock.
        state: Set if you looked the holder up. ``"held"``: it has acquired the lock.
            ``"handed_over"``: the next task in line is about to start. ``"reserved"``: for a call
            that has been sent. ``"kept"``: the lock stays locked after a run, for a retry, the
            newest call or a minimum hold time. ``"paused"``: ``worker`` says who paused it and why.
            In a conflict, it can also be ``"rate_limited"``: ``worker`` then names the rate.
            With ``lock_duplicate_window``, ``"succeeded"`` is for the run that has done a
            duplicate's work.
        ttl_left: Seconds until the lock expires if it is not renewed. Only set with ``state``.
    """

    task_id: str
    worker: str
    pid: int
    since: float
    fencing_token: int
    state: str | None = field(default=None, compare=False)
    ttl_left: float | None = field(default=None, compare=False)

    def __str__(self) -> str:
        return self._describe(paused="a pause")

    def _describe(self, paused: str) -> str:
        since = datetime.fromtimestamp(self.since, timezone.utc).isoformat(" ", "seconds")
        if self.state == "paused":
            text = f"{paused} by {self.worker}, since {since}"
        elif self.state == "rate_limited":
            text = f"its rate limit ({self.worker}); next start in {self.ttl_left or 0:.1f} s"
        elif self.state == "succeeded":  # its worker is unknown if that has crashed
            text = f"task {self.task_id}, {STARTED_AT} {since}"
        elif self.state == "reserved":  # then `worker` is the host that has published the run
            text = f"task {self.task_id}, published by {self.worker}, since {since}"
        else:
            running = TASK_ON_WORKER.format(self.task_id or "-", self.worker)
            text = f"{running} (pid {self.pid}) since {since}"
        return text if text.isprintable() else escape(text)

    def how_held(self) -> str:
        """Describe how the lock is held, such as ``held by task …`` or ``reserved for task …``."""
        if self.state == "paused":
            return self._describe(paused="paused")
        links = {
            "reserved": "reserved for",
            "kept": "still locked after the end of",
            "rate_limited": "at",
            "succeeded": SUCCEEDED_AS,
        }
        return f"{links.get(self.state or '', 'held by')} {self}"


class SingletonError(Exception):
    """The base class of this package's errors, which never show a password or an argument."""

    def __str__(self) -> str:
        return shorten(super().__str__(), LONGEST_TEXT)


class ConfigurationError(SingletonError):
    """A setting or a lock option is invalid. The message says how to fix it."""


class KeyDerivationError(SingletonError):
    """An argument cannot be part of a lock key, so the call was not sent.

    Attributes:
        task_name: The task that was called.
        argument: The name of the argument.
    """

    def __init__(self, task_name: str, argument: str, reason: str) -> None:
        super().__init__(task_name, argument, reason)
        self.task_name = task_name
        self.argument = argument
        self.reason = reason

    def __str__(self) -> str:
        name = shorten(self.task_name)
        argument = shorten(repr(self.argument))
        return f"No lock key for {name}: argument {argument} {self.reason}"


class LockHeldError(SingletonError):
    """The lock is held by someone else, so this task or ``with`` block did not start.

    Either the task has ``on_conflict="fail"``, or it has waited for too long. With ``"fail"``, it
    is also raised if an equal call has succeeded within the ``lock_duplicate_window``.

    Attributes:
        message: What happened.
        holder: Who held the lock at that moment; ``None`` if that is unknown.
    """

    def __init__(self, message: str, holder: Holder | Mapping[str, Any] | None = None) -> None:
        # Celery's result serializers rebuild an error from its args, so these are plain data.
        if isinstance(holder, Mapping):
            holder = Holder(**holder)
        message = shorten(message, LONGEST_TEXT)
        super().__init__(message, None if holder is None else asdict(holder))
        self.message = message
        self.holder = holder

    def __str__(self) -> str:
        return self.message

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.message!r})"  # the message names the holder already


class DeliveryLimitError(SingletonError):
    """The task's worker was killed on every delivery, and the task may not start again.

    That is the delivery limit of its queue, or three starts if ``acks_late`` is only a default.
    """


class LeaseLostError(SingletonError):
    """The lock was lost, so another task may hold it now.

    It is raised by ``lease.check()``, in a task that is aborted or interrupted, and for a step
    whose workflow has lost its lock.
    """

    def __init__(
        self,
        message: str = "The task lost its lock while it was running; another run may "
        "have the lock now",
    ) -> None:
        super().__init__(message)


class StoreError(SingletonError):
    """The lock store is unreachable or refused a command, so the state of the lock is unknown.

    Manual locks, eager tasks and look-ups raise it, whereas a task on a worker waits instead.
    ``__cause__`` is the error of the Redis client.

    Attributes:
        is_unsent: There was no connection, so the command never reached the lock store.
        is_refused: The lock store is reachable, but replied with an error.
    """

    def __init__(self, message: str, is_unsent: bool = False, is_refused: bool = False) -> None:
        super().__init__(message)
        self.is_unsent = is_unsent
        self.is_refused = is_refused
        #: Whether Redis did not answer. A starting worker then suggests checking the address.
        self._is_unanswered = False
        #: If the store grants no locks for a few seconds: seconds until it is worth asking again.
        self._retry_in = 0.0
