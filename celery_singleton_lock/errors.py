"""What can go wrong.

SingletonError
├── ConfigurationError    a setting or task attribute makes no sense; raised when the task is bound
├── KeyDerivationError    these arguments cannot be turned into a lock key
├── LockHeldError         another run holds the lock; carries ``holder``
│   └── DuplicateTaskError    the run was skipped; also Celery's TaskRevokedError (in ``results``)
├── DeliveryLimitError    the run has killed its worker as often as its queue allows
├── LeaseLostError        the lease ended while its run was still going on
└── StoreError            the store did not answer; ``__cause__`` is the client's own error

No message carries a password or the value of an argument: arguments may be secrets.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from datetime import datetime, timezone
from typing import Any

from .escaping import plain

#: In the text of a ``StoreError`` if the server could not be reached. The check at a worker's start
#: chooses its advice by these words.
NO_ANSWER = "did not answer"


@dataclass(frozen=True)
class Holder:
    """Who has a lock, as the store reports it.

    Attributes:
        task_id: The task id of the run; empty for code that is no task.
        worker: The Celery node name, or the host name outside a worker.
        pid: The process that runs the body.
        since: When the lock was taken, in seconds since the epoch, by the store's clock.
        fencing_token: The number of this lease; only grows for one lock key.
        state: Only where the store was asked who has the lock: ``"held"``; ``"handed_over"``: the
            next in line is about to take it; ``"reserved"``: for a run that was published;
            ``"kept"``: after a release, for a retry, a follow-up or a minimum time. And
            ``"paused"``: an operator lets nobody in; ``worker`` says who and why. In a conflict
            also ``"rate_limited"``: no run may start yet; ``worker`` names the rate.
        ttl_left: Only together with ``state``: seconds until the lock is free if nobody renews it.
    """

    task_id: str
    worker: str
    pid: int
    since: float
    fencing_token: int
    state: str | None = field(default=None, compare=False)
    ttl_left: float | None = field(default=None, compare=False)

    def __str__(self) -> str:
        since = datetime.fromtimestamp(self.since, timezone.utc).isoformat(" ", "seconds")
        if self.state == "paused":
            text = f"a pause by {self.worker} since {since}"
        elif self.state == "rate_limited":
            text = f"its rate limit ({self.worker}); next start in {self.ttl_left or 0:.1f} s"
        elif self.state == "reserved":  # then `worker` is the host that has published the run
            text = f"task {self.task_id}, published by {self.worker}, since {since}"
        else:
            text = f"task {self.task_id or '-'} on {self.worker} (pid {self.pid}) since {since}"
        return text if text.isprintable() else plain(text)

    def how_held(self) -> str:
        """The words that follow "The lock is": ``held by task …``, ``reserved for task …``."""
        if self.state == "paused":
            return str(self).replace("a pause by", "paused by", 1)
        links = {
            "reserved": "reserved for",
            "kept": "still locked after the end of",
            "rate_limited": "at",
        }
        return f"{links.get(self.state or '', 'held by')} {self}"


class SingletonError(Exception):
    """The base class of all errors of this package."""


class ConfigurationError(SingletonError):
    """A setting or a lock option is wrong. The message says what to write."""


class KeyDerivationError(SingletonError):
    """An argument of a call has no lock key, so the call was not published.

    Attributes:
        task_name: The task that was called.
        argument: The parameter whose value is the reason.
    """

    def __init__(self, task_name: str, argument: str, reason: str) -> None:
        super().__init__(task_name, argument, reason)
        self.task_name = task_name
        self.argument = argument
        self.reason = reason

    def __str__(self) -> str:
        return f"No lock key for {self.task_name}: argument {self.argument!r} {self.reason}"


class LockHeldError(SingletonError):
    """Somebody else has the lock, so this run or block did not start.

    Attributes:
        message: What happened.
        holder: Who had the lock at that moment; ``None`` if that is unknown.
    """

    def __init__(self, message: str, holder: Holder | Mapping[str, Any] | None = None) -> None:
        # Celery's result serializers rebuild an error from its args, so these are plain data.
        if isinstance(holder, Mapping):
            holder = Holder(**holder)
        super().__init__(message, None if holder is None else asdict(holder))
        self.message = message
        self.holder = holder

    def __str__(self) -> str:
        return self.message

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.message!r})"  # the message names the holder already


class DeliveryLimitError(SingletonError):
    """The worker of a run died each time, so its queue delivers it no more."""


class LeaseLostError(SingletonError):
    """A run has lost its lock, so another run may have started."""

    def __init__(
        self,
        message: str = "The lease ended while its run was still going on: another run may "
        "have the lock now",
    ) -> None:
        super().__init__(message)


class StoreError(SingletonError):
    """The lock store did not answer, so nobody knows whether the lock is free.

    ``__cause__`` is the error of the Redis client.

    Attributes:
        is_unsent: There was no connection, so the store was not asked.
        is_refused: The store is reachable, and has answered with an error.
    """

    def __init__(self, message: str, is_unsent: bool = False, is_refused: bool = False) -> None:
        super().__init__(message)
        self.is_unsent = is_unsent
        self.is_refused = is_refused
