"""How the worker's main process renews the lease of a run in a child process."""

from __future__ import annotations

import math
from collections.abc import Callable

from .stores.base import (
    Claim,
    LockStore,
)


class ChildLease:
    """The lease of a run in a child process, as the worker's main process renews it.

    The child renews its lease too, and only the child notices a loss. But the child cannot renew
    while its body holds the GIL in a C call, or while the child is stopped. If that takes longer
    than the ttl, the lock would end before its run (R4).

    Args:
        store: Where the lock lives.
        claim: What the store needs to renew the lease, as far as the main process knows it.
        claim_now: Returns the same as of now. The child may have reported its lock key since.
        has_ended: Whether the main process knows that the body has ended.
    """

    seems_lost = False
    expires_at = math.inf

    def __init__(
        self,
        store: LockStore,
        claim: Claim,
        claim_now: Callable[[], Claim],
        has_ended: Callable[[], bool],
    ) -> None:
        self.store = store
        self.key, self.ttl = claim.key, claim.ttl
        self._claim_now = claim_now
        self._has_ended = has_ended

    @property
    def claim(self) -> Claim:
        """What the store needs to renew the lease."""
        return self._claim_now()

    @property
    def is_over(self) -> bool:
        """Whether there is nothing to renew any more."""
        return self._has_ended()

    @property
    def is_held(self) -> bool:
        """Whether to go on renewing.

        If the store refuses a renewal, that is no loss: the child may not have taken its lock yet.
        """
        return not self._has_ended()

    def restore(self) -> bool:
        """Return False: only the child knows enough about its lock to restore it."""
        return False

    def confirm(self, asked_at: float, is_ours: bool) -> None:
        """Ignore the store's answer to a renewal: only the child decides that its lease is lost."""
