"""Under ``"debounce"``, the main process tells the store which delayed calls it has received."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Any

from ..app.locks import AppLocks
from ..errors import StoreError
from ..escaping import known_as
from ..locking.stores.base import Claimant
from ..messages.delayed import delayed_call
from ..messages.headers import CALLERS_KEY, lock_key_in


def note_delayed(request: Any, is_revoked: bool = False) -> None:
    """Have a thread note a delayed call, so that older calls give way to it; or take that back.

    A call that may expire is not noted. If older calls gave way to it, none might run at all.
    """
    locks, delivery = AppLocks.of(request.app), request.delivery
    callers_key = lock_key_in(delivery.headers, CALLERS_KEY, request.lock_options.lock_name)
    key = delivery.key or (callers_key and locks.address.key_prefix + callers_key)
    if not key or request.expires is not None:
        return
    task, claimant = request.task, Claimant(known_as(request.id), request.hostname, os.getpid())

    def note() -> None:
        call = delayed_call(task, key, claimant, delivery.headers)
        if call and (call.countdown or is_revoked):  # a run that comes again is no new call
            with suppress(StoreError):  # without the note, older calls run too
                locks.store.note_delayed(call, is_revoked)

    locks.background.run(note)
