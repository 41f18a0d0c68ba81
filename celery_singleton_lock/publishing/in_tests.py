"""How a user's test takes part in publishing: it can put eager calls off until time passes."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

from ..callers.results import SingletonEagerResult
from ..celery_glue.state import StateKey
from ..options.lock_options import LockOptions


class PutsCallsOff(Protocol):
    """What publishing needs of ``testing/timetable``."""

    #: Whether the test is in a block of ``queued()``.
    is_queueing: bool

    def put_off(
        self,
        task: Any,
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        message: Mapping[str, Any],
        apply: Callable[..., Any],
    ) -> SingletonEagerResult | None:
        """The result of an eager call that has to wait; ``None`` if it is to run at once."""

    def shared_result(self, task_id: str) -> SingletonEagerResult | None:
        """The result for a duplicate of this call; ``None`` unless it is put off or recorded."""

    def record_result(self, task: Any, message: Mapping[str, Any], result: Any) -> None:
        """An eager call has returned this."""


#: Of an app; ``None`` outside ``fresh_locks()``.
TIMETABLE = StateKey[PutsCallsOff | None](lambda: None)


def eager_result(app: Any, task_id: str) -> SingletonEagerResult | None:
    """What a test has of an eager call in place of the result backend, if anything."""
    timetable = TIMETABLE.get(app)
    return timetable.shared_result(task_id) if timetable else None


def reserves_in_test(app: Any, options: LockOptions) -> bool:
    """Whether this is a test in which all calls of the task are reserved, even eager ones.

    Tasks without an idempotency key need ``queued()`` for that, as their users' tests expect.
    """
    return bool(options.lock_idempotency_key and TIMETABLE.get(app))
