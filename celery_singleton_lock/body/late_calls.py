"""A call whose reservation has expired in a long queue takes that of a newer call.

The newer call's reservation will expire in that queue too. So if each gave way to the next, none
would ever run.
"""

from __future__ import annotations

from functools import partial

from ..locking.keys import displaced_key, lock_of_call, queued_key
from ..locking.stores.base import Acquisition, Claimant, Place
from ..messages.headers import read_reserved_keys
from .run import Run
from .store_access import acquire, call_store


def may_take_reservation(run: Run, answer: Acquisition) -> bool:
    """Whether ``delay()`` has let this call through, and the one in its way is only queued."""
    if not _is_only_reserved(answer):
        return False
    keys = read_reserved_keys(run.headers)
    if len(keys) != 1:
        return False  # with two, the caller has had no answer from the store
    is_equal_and_newest = keys[0] == queued_key(run.key) and answer.is_same_call
    has_own_key = lock_of_call(keys[0]) == run.key or is_equal_and_newest
    would_be_dropped = has_own_key and run.options.policy.drops_duplicates
    if keys[0] != run.key and not would_be_dropped:
        return False
    # If a displaced call took the next reservation although it is on time, and so on, the queue
    # would have one call too many for ever.
    return not call_store(run, partial(run.locks.store.holder, displaced_key(run.key, run.id)))


def take_reservation(run: Run, answer: Acquisition) -> Acquisition:
    """Move the reservation out of the way, and ask for the lock again."""
    store = run.locks.store
    # Join the line first, or yet another caller could reserve the lock as soon as it is free.
    place = (answer.place or Place())._replace(due_in=None)
    answer = acquire(run, place)
    if not _is_only_reserved(answer):
        return answer
    newer = Claimant(answer.holder.task_id, answer.holder.worker, answer.holder.pid)
    seconds_left = max(answer.look_in, 0.001)
    aside = displaced_key(run.key, newer.task_id)
    call_store(run, partial(store.reserve, aside, newer, seconds_left))
    min_hold = run.options.lock_min_hold_from_start  # in case that call has run meanwhile
    call_store(run, partial(store.cancel, run.key, newer.task_id, min_hold))
    return acquire(run, place)


def _is_only_reserved(answer: Acquisition) -> bool:
    return answer.is_holder_queued and not answer.holder.fencing_token
