"""Whether a lock may be granted now, even if it is free. Only an operator's pause forbids that.

Each grant asks here first, whether a run takes the lock or is handed it.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from ....errors import Holder
from ...keys import wildcard_of
from ..base import Acquisition


class Admission:
    """The pauses of all locks, and the decision that follows from them."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        #: Lock key → who has paused it; until when.
        self.pauses: dict[str, tuple[Holder, float]] = {}

    def refusal(self, key: str) -> Acquisition | None:
        """Why no run may get this lock now, and when to ask again; ``None`` if a run may."""
        pause = self.pause_of(key)
        if pause is None:
            return None
        return Acquisition(False, pause, look_in=pause.ttl_left or 0.0, is_paused=True)

    def pause_of(self, key: str) -> Holder | None:
        """Who has paused the lock, or all locks of its name, with the seconds left."""
        if not self.pauses:
            return None
        pauses = (self.pauses.get(each, (None, 0.0)) for each in (wildcard_of(key), key))
        pause, until = max(pauses, key=lambda each: each[1])
        left = until - self._clock()
        return replace(pause, ttl_left=left) if pause and left > 0 else None

    def pause(self, key: str, worker: str, pid: int, seconds: float) -> None:
        """Begin a pause, which replaces the lock's last one."""
        now = self._clock()
        self.pauses[key] = Holder("", worker, pid, now, 0, state="paused"), now + seconds

    def resume(self, key: str) -> bool:
        """End a pause. False if the lock was not paused."""
        _, until = self.pauses.pop(key, (None, 0.0))
        return until > self._clock()

    def grow_older(self, seconds: float) -> None:
        """For tests: pretend that time has passed."""
        self.pauses = {key: (pause, at - seconds) for key, (pause, at) in self.pauses.items()}

    def sweep(self, now: float) -> None:
        """Delete the pauses that are over."""
        self.pauses = {key: each for key, each in self.pauses.items() if each[1] > now}
