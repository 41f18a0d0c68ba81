"""Code that asks for a lock which it holds already.

As a rule it *re-enters* the lock, because it would wait for itself. But if only a rate limits the
request, as for each page that a task fetches, it is a start of its own.

Such a request must not wait for anything that waits for the code around it. So it goes ahead of the
calls in line, which would also take the slots and starts that this code needs to finish. And it
gets a seat whatever the limit, because an operator's limit may have left none.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import Any

from ..locking.keys import lock_name_of, named_lock_key
from ..locking.store_lease import StoreLease
from ..locking.stores.terms import (
    MOST_URGENT,
    NESTED,
    UNLIMITED,
    secret_in,
    terms_in,
    with_urgency,
)
from ..options.lock_options import LockOptions
from .hooks import LockKeys


def is_own_start(options: LockOptions, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
    """Whether a request for this call's lock counts towards the rate, and does not re-enter."""
    return options.lock_rate is not None and options.call_terms(args, kwargs).limit == UNLIMITED


def nested_keys(enclosing: StoreLease, keys: LockKeys) -> LockKeys:
    """The keys of such a start. Without room beside the holder, it takes an inner lock."""
    has_seats = terms_in(enclosing.request.owner_token).seats
    if has_seats and not keys.is_inner:
        return keys
    prefix, _, _ = keys.named.partition("{")
    inner = named_lock_key(prefix, lock_name_of(keys.named), os.urandom(20).hex())
    return LockKeys(keys.named, inner)


def nested_token(owner_token: str) -> str:
    """The owner token of such a start."""
    terms = terms_in(owner_token)._replace(seats=NESTED)
    return terms.token(with_urgency(secret_in(owner_token), MOST_URGENT))
