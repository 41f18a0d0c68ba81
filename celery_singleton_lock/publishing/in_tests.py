"""How a user's test takes part in publishing: it can put eager calls off until time passes."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

from ..callers.results import SingletonEagerResult
from ..state import StateKey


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
        """The result for a duplicate of this call; ``None`` unless the call is put off."""


#: Of an app; ``None`` outside ``fresh_locks()``.
TIMETABLE = StateKey[PutsCallsOff | None](lambda: None)
