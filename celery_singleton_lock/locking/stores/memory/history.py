"""What the store remembers of runs after they have released their lock."""

from __future__ import annotations

from ....errors import Holder


class History:
    """The last fencing token, the success marks, and the newest generations under "rerun"."""

    def __init__(self) -> None:
        self.last_fencing_token = 0
        #: Key of a mark → when it lapses.
        self.marks: dict[str, float] = {}
        #: Lock key, task name → the newest of its runs that has had the lock; when to forget it.
        self.newest: dict[tuple[str, str], tuple[int, Holder, float]] = {}

    def next_fencing_token(self, now: float) -> int:
        """A token above all earlier ones. It is the time in µs, unless the clock is behind."""
        self.last_fencing_token = max(self.last_fencing_token + 1, int(now * 1_000_000))
        return self.last_fencing_token

    def grow_older(self, seconds: float) -> None:
        """For tests: pretend that time has passed."""
        self.marks = {key: at - seconds for key, at in self.marks.items()}
        self.newest = {
            key: (number, holder, at - seconds) for key, (number, holder, at) in self.newest.items()
        }

    def sweep(self, now: float) -> int:
        """Delete the marks and generations that have lapsed. Returns how many remain."""
        self.marks = {key: until for key, until in self.marks.items() if until > now}
        self.newest = {key: newest for key, newest in self.newest.items() if newest[2] > now}
        return len(self.marks) + len(self.newest)
