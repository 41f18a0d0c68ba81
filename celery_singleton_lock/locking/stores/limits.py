"""How operators and bodies change a lock's limits, and what people see of them.

Only our two stores can do this. ``LockStore`` gets no method for it, because users implement that.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from typing import Literal, NamedTuple

from ...errors import Holder
from .base import LockStore
from .terms import Rate

#: What an override replaces. A lock can have one of each kind, and each ends by itself.
Kind = Literal["limit", "rate"]
KINDS: tuple[Kind, ...] = ("limit", "rate")


class Override(NamedTuple):
    """A limit or a rate that an operator has set for some time.

    Attributes:
        value: The limit; or the rates, each a :class:`Rate`.
        is_ceiling: Whether it only lowers what a task says. If not, it replaces that.
        set_by: Who has set it, and why.
        seconds_left: For how much longer it holds.
        since: When it was set, in seconds since the epoch by the store's clock.
        is_of_task: Whether it holds for all locks with this lock name.
    """

    value: int | tuple[Rate, ...]
    is_ceiling: bool
    set_by: str
    seconds_left: float
    since: float = 0.0
    is_of_task: bool = False


class RateUse(NamedTuple):
    """How much of a rate a lock has used.

    Attributes:
        rate: The rate.
        used: How many runs have started within its last period.
        next_in: Seconds until it allows the next start; 0.0 if it does so now.
    """

    rate: Rate
    used: int
    next_in: float


class Limits(NamedTuple):
    """What the store knows of a lock's limits, apart from the ``lock_limit`` of each holder.

    Attributes:
        rates: The rates that apply now. The store learns a task's rates from its runs, so without
            an override this is empty once the last start is a whole period old.
        limit_override: The limit that an operator has set. That of the lock beats that of its task.
        rate_override: Likewise, the rate.
    """

    rates: tuple[RateUse, ...] = ()
    limit_override: Override | None = None
    rate_override: Override | None = None


class ChangesLimits(LockStore):
    """A store whose limits can be changed while runs wait.

    An override concerns each run whose owner token has terms, so never one that just needs the
    whole lock. In :meth:`set_override` and :meth:`end_override`, a key with the digest ``*`` stands
    for all locks of that name in its bucket. :meth:`statuses` also finds the keys that have nothing
    but an override, or recent starts.
    """

    knows_overrides = True

    @abstractmethod
    def set_override(self, key: str, override: Override) -> None:
        """Replace the key's override of the same kind. Waiting runs get what is free now."""

    @abstractmethod
    def end_override(self, key: str, kind: Kind) -> bool:
        """End the key's override, if it has one. Waiting runs get what is free now, in any case."""

    @abstractmethod
    def limits(self, keys: Sequence[str]) -> list[Limits]:
        """The rates and overrides of each of these locks."""

    @abstractmethod
    def back_off(self, key: str, worker: str, pid: int, seconds: float) -> None:
        """As :meth:`pause`, but leave the lock's pause alone if that ends later."""


def kind_of(override: Override) -> Kind:
    """Whether this is a limit or a rate."""
    return "limit" if isinstance(override.value, int) else "rate"


def limit_in_force(own: int, override: Override | None) -> int:
    """The limit of runs that take seats and allow ``own``, under an override of their limit."""
    if override is None or not isinstance(override.value, int):
        return own
    return min(own, override.value) if override.is_ceiling else override.value


def rate_limit(rate: Rate, seconds: float, now: float) -> Holder:
    """What stands for the holder if only a rate keeps a run from its lock, for so many seconds."""
    return Holder("", str(rate), 0, now, 0, state="rate_limited", ttl_left=seconds)
