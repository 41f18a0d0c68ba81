"""What the store in memory keeps of delayed calls under "debounce", as debounce.lua does."""

from __future__ import annotations

import math
from dataclasses import dataclass

from ...errors import Holder
from .base import NEWEST_LIVES, NO_HOLDER, DelayedCall
from .memory_entries import as_holder


@dataclass
class Burst:
    """The delayed calls of one task for one lock. :class:`DelayedCall` has the rules.

    Attributes:
        newest: The newest call that a worker has received.
        generation: Its generation.
        due_at: When it is due; never if it was revoked.
        passed: The generation of the last call that did not give way.
        until: When the calls that have given way since then must be made up for; 0.0 if none has.
        expires_at: When to forget all this.
    """

    newest: Holder = NO_HOLDER
    generation: int = 0
    due_at: float = math.inf
    passed: int = 0
    until: float = 0.0
    expires_at: float = 0.0

    def note(self, call: DelayedCall, is_revoked: bool, now: float) -> None:
        """Remember a call that was received or revoked, if it is the newest."""
        if is_revoked and call.generation == self.generation:
            self.due_at, self.until = math.inf, 0.0
        elif not is_revoked and call.generation > self.generation:
            self.newest = as_holder(call.claimant, call.generation / 1_000_000, 0)
            self.generation, self.due_at = call.generation, now + call.due_in
            self.expires_at = self.due_at + NEWEST_LIVES

    def newer_than(self, call: DelayedCall, now: float) -> Holder | None:
        """The call that a due one gives way to. If there is none, note that it was let through."""
        if call.generation == self.passed:
            return None
        starts_at = max(now, self.due_at)
        gives_way = call.generation < self.generation and starts_at <= now + call.soon
        if call.generation > self.passed:  # else a newer call does its work already
            self.until = self.until or now + call.longest
            gives_way = gives_way and starts_at <= self.until
            if not gives_way:
                self.passed, self.until = call.generation, 0.0
        return self.newest if gives_way else None
