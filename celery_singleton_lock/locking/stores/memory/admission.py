"""Whether a lock may be granted now, even if it is free, and to how many runs: as admission.lua.

Each grant asks here first, whether a run takes the lock or is handed it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import NamedTuple

from ....errors import Holder
from ...keys import is_wildcard, wildcard_of
from ..base import HANDED_OVER_FOR, Acquisition
from ..limits import Kind, Limits, Override, RateUse, kind_of, limit_in_force, rate_limit
from ..terms import PLAIN, Rate, terms_in
from ..workflows import LONGEST_ASIDE
from .entries import Entries
from .starts import Starts, in_us


class RateWait(NamedTuple):
    """For how long a run waits for which rate; and until when in µs, or 0 if that is not sure."""

    seconds: float
    rate: Rate
    until: int


class Admission:
    """The pauses, overrides and starts of all locks, and the decisions that follow from them."""

    def __init__(self, clock: Callable[[], float], entries: Entries) -> None:
        self._clock = clock
        self._entries = entries
        #: Lock key → who has paused it; until when.
        self.pauses: dict[str, tuple[Holder, float]] = {}
        #: Lock key and kind → the override; until when.
        self._overrides: dict[tuple[str, Kind], tuple[Override, float]] = {}
        self._starts: dict[str, Starts] = {}
        #: Lock key → each workflow for whose step a start is set aside; until when.
        self._aside: dict[str, dict[str, float]] = {}

    def refusal(self, key: str, owner_token: str) -> Acquisition | None:
        """Why this run may not get the lock now, and when to ask again; ``None`` if it may."""
        if pause := self.find_pause(key):
            return Acquisition(False, pause, look_in=pause.ttl_left or 0.0, is_paused=True)
        if wait := self.rate_wait(key, owner_token):
            holder = rate_limit(wait.rate, wait.seconds, self._clock())
            return Acquisition(False, holder, look_in=wait.seconds)
        return None

    def admit(self, key: str, owner_token: str) -> Holder | None:
        """As admit.lua: why a step with an inner lock may not start. If it may, count that."""
        if pause := self.find_pause(key):
            return pause
        now = self._clock()
        aside = self._aside.setdefault(key, {})
        aside[owner_token] = math.inf  # so that it waits for no other start that is set aside
        refusal = self.refusal(key, owner_token)
        del aside[owner_token]
        if refusal is None:
            self.count_start(key, owner_token)
        else:
            aside[owner_token] = now + min(refusal.look_in, LONGEST_ASIDE) + HANDED_OVER_FOR
        return refusal.holder if refusal else None

    def has_room(self, key: str, limit: int, runs: int = 1) -> bool:
        """Whether so many more seats with this limit fit in. The smallest limit of all counts."""
        seats = self._entries.of(key)
        allowed = min([limit, *(seat.limit for seat in seats)])
        if allowed:
            allowed = limit_in_force(allowed, self._override(key, "limit"))
        return len(seats) + runs <= allowed

    # --- rates ---

    def rate_wait(self, key: str, owner_token: str, others: int = 0) -> RateWait | None:
        """What this run has to wait for, so that it may start with so many others."""
        rates = self._effective_rates(key, owner_token)
        if not rates:
            return None
        starts = self._recorded_starts(key)
        now = in_us(self._clock())

        def last_to_open(ahead: int) -> tuple[int, Rate]:
            times = [starts.opens_at(rate, now, ahead) for rate in rates]
            return max(times), rates[times.index(max(times))]

        at, rate = last_to_open(0)
        if at > now:
            return RateWait((at - now) / 1_000_000, rate, at)
        # A start is set aside for each run that was handed a seat, until that seat expires.
        heirs = [seat.heir for seat in self._entries.of(key) if seat.heir and seat.limit]
        heirs += [
            token for token, until in self._aside.get(key, {}).items() if until > self._clock()
        ]
        heirs = [] if owner_token in heirs else [h for h in heirs if self._effective_rates(key, h)]
        at, rate = last_to_open(len(heirs) + others)
        return RateWait(min((at - now) / 1_000_000, HANDED_OVER_FOR), rate, 0) if at > now else None

    def is_news(self, key: str, place_name: str, wait: RateWait) -> bool:
        """Whether this place in line has yet to learn when its wait ends. It is taken to do so."""
        starts = self._recorded_starts(key)
        announced = (place_name, wait.until)
        if not wait.until or starts.announced == announced:
            return False
        starts.announced = announced
        return True

    def count_start(self, key: str, owner_token: str) -> None:
        """Log that this run starts now, if a rate applies to it."""
        if rates := self._effective_rates(key, owner_token):
            starts = self._recorded_starts(key)
            self._starts[key] = starts
            starts.count(terms_in(owner_token).rates or (), rates, in_us(self._clock()))

    def _recorded_starts(self, key: str) -> Starts:
        starts = self._starts.get(key)
        return starts if starts and in_us(self._clock()) < starts.expires_at else Starts()

    def _effective_rates(self, key: str, owner_token: str) -> Sequence[Rate]:
        terms = terms_in(owner_token)
        return () if terms is PLAIN else self._in_force(key, terms.rates or ())

    def _in_force(self, key: str, own: Sequence[Rate]) -> Sequence[Rate]:
        override = self._override(key, "rate")
        if override is None or isinstance(override.value, int):
            return own
        return [*own, *override.value] if override.is_ceiling else override.value

    # --- what operators do and see ---

    def find_pause(self, key: str) -> Holder | None:
        """Who has paused the lock, or all locks of its name, with the seconds left."""
        if not self.pauses:
            return None
        pauses = (self.pauses.get(pause_key, (None, 0.0)) for pause_key in (wildcard_of(key), key))
        pause, until = max(pauses, key=lambda pair: pair[1])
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

    def set_override(self, key: str, override: Override) -> None:
        """Begin an override, which replaces the key's last one of that kind."""
        now = self._clock()
        override = override._replace(since=now, is_of_task=is_wildcard(key))
        self._overrides[key, kind_of(override)] = override, now + override.seconds_left

    def end_override(self, key: str, kind: Kind) -> bool:
        """End an override. False if the key had none."""
        _, until = self._overrides.pop((key, kind), (None, 0.0))
        return until > self._clock()

    def _override(self, key: str, kind: Kind) -> Override | None:
        """The override of the lock, or else that of its name, with the seconds left."""
        if not self._overrides:
            return None
        for override_key in (key, wildcard_of(key)):
            override, until = self._overrides.get((override_key, kind), (None, 0.0))
            if override and (left := until - self._clock()) > 0:
                return override._replace(seconds_left=left)
        return None

    def limits(self, key: str) -> Limits:
        """The lock's rates and overrides, as people see them."""
        starts = self._recorded_starts(key)
        now = in_us(self._clock())
        uses = (
            RateUse(rate, starts.used(rate, now), (starts.opens_at(rate, now) - now) / 1_000_000)
            for rate in self._in_force(key, starts.known_rates(now))
        )
        return Limits(tuple(uses), self._override(key, "limit"), self._override(key, "rate"))

    def limited_keys(self) -> set[str]:
        """The keys that have recent starts, or an override of their own."""
        self.sweep(self._clock())
        return {*self._starts, *(key for key, _ in self._overrides)}

    # --- time ---

    def grow_older(self, seconds: float) -> None:
        """For tests: pretend that time has passed."""
        self.pauses = {key: (pause, at - seconds) for key, (pause, at) in self.pauses.items()}
        self._overrides = {
            key: (override, at - seconds) for key, (override, at) in self._overrides.items()
        }
        for starts in self._starts.values():
            starts.grow_older(seconds)
        for aside in self._aside.values():
            aside.update({token: until - seconds for token, until in aside.items()})

    def sweep(self, now: float) -> int:
        """Delete the pauses, overrides and starts that are over. Returns how many logs remain."""
        self.pauses = {key: pause for key, pause in self.pauses.items() if pause[1] > now}
        self._overrides = {
            key: override for key, override in self._overrides.items() if override[1] > now
        }
        self._aside = {
            key: aside for key, aside in self._aside.items() if max(aside.values(), default=0) > now
        }
        now_us = in_us(now)
        self._starts = {
            key: starts for key, starts in self._starts.items() if starts.expires_at > now_us
        }
        return len(self._starts)
