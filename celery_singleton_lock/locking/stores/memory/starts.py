"""When the runs of one lock have started, as in starts.lua. Times are in whole µs."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass, field

from ..terms import MOST_STARTS, Rate


@dataclass
class Starts:
    """The log of one lock's starts."""

    #: The oldest first.
    times: list[int] = field(default_factory=list)
    #: When to forget all of them.
    expires_at: int = 0
    #: The rates of the runs with the longest period, and until when they count as known.
    rates: Sequence[Rate] = ()
    rates_until: int = 0
    #: The place in line that knows when the next run may start, and that time.
    announced: tuple[str, int] = ("", 0)

    def known_rates(self, now: int) -> Sequence[Rate]:
        """The rates that say for how long starts are remembered."""
        return self.rates if now < self.rates_until else ()

    def opens_at(self, rate: Rate, now: int, ahead: int = 0) -> int:
        """When the rate allows a start if so many other runs start first; ``now`` at the least."""
        rank = ahead - rate.starts
        if -rank > len(self.times):
            return now
        return max(now, (now if rank >= 0 else self.times[rank]) + in_us(rate.period))

    def used(self, rate: Rate, now: int) -> int:
        """How many starts lie within the rate's last period."""
        return len(self.times) - bisect_right(self.times, now - in_us(rate.period))

    def count(self, own: Sequence[Rate], applied: Sequence[Rate], now: int) -> None:
        """Log the start of a run that has the rates ``own``, and to which others may apply."""
        known = self.known_rates(now)
        if own and _longest(own) >= _longest(known):
            self.rates = own
            self.rates_until = now + _longest(own)
        kept_for = _longest([*own, *applied, *known])
        outdated = bisect_right(self.times, now - kept_for)
        del self.times[: max(outdated, len(self.times) + 1 - MOST_STARTS)]
        self.times.insert(bisect_right(self.times, now), now)
        self.expires_at = now + kept_for

    def grow_older(self, seconds: float) -> None:
        """For tests: pretend that time has passed."""
        self.times = [start - in_us(seconds) for start in self.times]
        self.expires_at -= in_us(seconds)
        self.rates_until -= in_us(seconds)


def in_us(seconds: float) -> int:
    """Seconds as whole µs."""
    return round(seconds * 1_000_000)


def _longest(rates: Sequence[Rate]) -> int:
    return in_us(max((rate.period for rate in rates), default=0.0))
