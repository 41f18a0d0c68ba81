"""The parameters of a sale, and its failures. They are the same for every approach."""

from __future__ import annotations

from typing import NamedTuple

#: The purchase whose process is killed, and the slow one, counted in the order in which they start.
KILLED, SLOW = 3, 8
#: Seconds: the expiry of SingletonTask's and redis-py's locks, and by default of the SETNX lock.
EXPIRY = 5
#: The slow purchase takes this many times the expiry of the SETNX lock.
OVERRUN = 1.3


class Offer(NamedTuple):
    """One sale.

    Attributes:
        buyers: How many want a ticket.
        tickets: How many there are.
        think: Seconds between reading the stock and writing it.
        expiry: Seconds until the SETNX lock expires.
        has_accidents: Whether a process is killed, and a purchase is slow.
    """

    buyers: int
    tickets: int
    think: float
    expiry: int
    has_accidents: bool

    @property
    def slow(self) -> float:
        """Seconds that the slow purchase takes."""
        return OVERRUN * self.expiry
