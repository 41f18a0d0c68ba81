"""How a run that has joined another one comes by the outcome of that one, without its body."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from celery import states

from ..callers.canvas import fail_downstream
from ..callers.result_backend import StoredOutcome, stored_outcome
from ..errors import LockHeldError, StoreError
from ..escaping import logger_of
from ..locking.keys import beside
from ..locking.stores.base import LockRequest
from ..options.policies import requeue_delay
from .requeue import requeue

if TYPE_CHECKING:
    from .run import Run

logger = logger_of(__name__)

#: Seconds that a run waits for an outcome although the lock is free. Results are stored before the
#: release, so what can still come is that of a redelivered copy, or of a retry without delay.
JOIN_GRACE = 2.0
#: Seconds that it is known who ran in the place of a run that left no outcome: others that have
#: joined that one are back within the longest delay of a requeue, if their queue is not stuck.
STAND_IN_LIVES = 600.0


def await_outcome(run: Run) -> StoredOutcome | None:
    """The outcome of the run that this one has joined; ``None`` if it should ask for the lock.

    A stand-in is a run that took the place of a joined run which left no outcome. Its outcome
    counts too.

    Raises:
        Requeued: The lock is free, but an outcome may still come. The run was requeued to wait.
    """
    outcome = stored_outcome(run.task, run.waiting.joined)
    if outcome.is_sharable:
        return outcome
    if run.ask(partial(run.locks.store.holder, run.key)) is not None:
        return None

    def stand_in_for(task_id: str) -> str:
        """The task id of the run that took the place of ``task_id``; empty if none did."""
        stand_in = run.ask(partial(run.locks.store.holder, _stand_in_key(run.key, task_id)))
        return stand_in.task_id if stand_in else ""

    outcome = _outcome_of(run, stand_in_for)  # the joined run may have ended since the first read
    if outcome.is_sharable:
        return outcome
    grace_left = JOIN_GRACE - run.waiting.free_for
    if not (outcome.is_none_ever or run.waiting.place or grace_left <= 0):
        _wait_with_lock_free(run, grace_left)
    return None


def _outcome_of(run: Run, stand_in_for: Callable[[str], str]) -> StoredOutcome:
    """The outcome of the joined run or, if it left none, of the run that took its place.

    ``stand_in_for`` says which run took the place of another. If it names none, this run, or one
    that was looked at before, the last outcome is returned, although it cannot be shared.
    """
    joined, seen = run.waiting.joined, {"", run.id}
    while True:
        seen.add(joined)
        outcome = stored_outcome(run.task, joined)
        if outcome.is_sharable:
            return outcome
        joined = stand_in_for(joined)
        if joined in seen:
            return outcome


def _stand_in_key(key: str, joined: str) -> str:
    """The key of a helper lock that records which run took the place of the run ``joined``."""
    return f"{beside(key, 'instead')}:{joined}"


def _wait_with_lock_free(run: Run, left: float) -> None:
    """Requeue the run for up to ``left`` seconds: the joined run's outcome may still come."""
    waiting = run.waiting
    countdown = min(requeue_delay(waiting.requeues), left)
    line = "Task %s[%s] waits for the outcome of %s, although the lock is free"
    log_args = run.task.name, run.id, waiting.joined
    logger.debug(line, *log_args, extra=run.fields)  # the start of the wait was logged at INFO
    waiting = replace(waiting, free_for=waiting.free_for + countdown)
    requeue(run, countdown, waiting, LockHeldError(line % log_args))


def outcome_in_hand(run: Run) -> StoredOutcome | None:
    """The outcome to share for a joining run that has the lock; ``None`` if it must run its body.

    If the joined run left no outcome, the first run to get here records itself in the store as its
    stand-in, and runs the body. Later runs find that record, and share the stand-in's outcome.
    """
    own_request = run.own_lease.request

    def stand_in_for(task_id: str) -> str:
        """Try to become the stand-in for ``task_id``. If another run is, return its id, else ""."""
        key = _stand_in_key(run.key, task_id)
        request = LockRequest(key, own_request.owner_token, STAND_IN_LIVES, own_request.claimant)
        try:
            answer = run.locks.store.acquire(request)
        except StoreError:
            return ""  # one body too many is better than none
        return "" if answer.is_acquired else answer.holder.task_id

    outcome = _outcome_of(run, stand_in_for)
    return outcome if outcome.is_sharable else None


def end_as(run: Run, outcome: StoredOutcome) -> None:
    """Give the run the joined run's outcome: raise its error, or put its value in ``run.shared``.

    Raises:
        Exception: The joined run's error. The tasks that would have followed this run fail too.
    """
    log_args = run.task.name, run.id, run.waiting.joined
    logger.info("Task %s[%s] ends with the outcome of %s", *log_args, extra=run.fields)
    if outcome.state == states.FAILURE:
        fail_downstream(run.task, outcome.result)
        raise outcome.result
    run.shared = (outcome.result,)  # returned in place of the body's value, even if it is None
