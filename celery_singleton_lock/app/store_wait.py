"""How long a caller waits while a healthy store grants no locks, if it cannot be requeued.

That happens for some seconds after the store has lost its data or its replica.
"""

from __future__ import annotations

import time

from ..errors import StoreError
from ..locking.stores.constants import ADDRESS_MOVES_WITHIN


class StoreWait:
    """Waits for the first few seconds in any case, and after that only within ``timeout``.

    A timeout of 0 means "unless someone else has the lock", so it must not fail for a free one.
    """

    def __init__(self, timeout: float) -> None:
        self._timeout_at = time.monotonic() + timeout
        self._first_error_at: float | None = None

    def pause_after(self, error: StoreError) -> float:
        """Seconds until the next try; 0.0 if the caller has to raise ``error``."""
        now = time.monotonic()
        if self._first_error_at is None:
            self._first_error_at = now
        left = max(self._timeout_at, self._first_error_at + ADDRESS_MOVES_WITHIN) - now
        return max(0.0, min(error._retry_in, left))

    def note_answer(self) -> None:
        """The store has answered, so its next error begins another wait."""
        self._first_error_at = None
