"""``on_conflict="join"``: a duplicate ends with the outcome of the run that has the lock.

The store has a digest of the holder's task and arguments. A run with the same digest notes the
holder's task id in its message, and is requeued without a place in line. At each delivery:

1. It reads the holder's result. A value is returned in place of the body's. An error is raised,
   before ``autoretry_for`` could see it.
2. If there is no result yet, it asks for the lock. If another run of the same call has the lock,
   it joins that one.
3. If the holder has left no outcome, another duplicate may have run instead. It joins that one.
4. Otherwise it waits in the queue until the lock has been free for :data:`JOIN_GRACE`. Then it
   takes the lock. If there is still no result, its body runs. If the holder was revoked or its
   process was lost, it does so at once.

A run that joins holds no lock, so its hooks see a null lease, and its only signal is
``lock_refused``. Eager runs, broadcasts, copies of a message in several queues and calls that lack
one of their ``lock_headers`` share nothing. The task has to store results, but a single call may
still have ``ignore_result``.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from celery import states

from ..body.conflict import ConflictHooks
from ..body.conflict_log import log_conflict
from ..body.requeue import requeue
from ..body.run import Run, RunHooks
from ..body.store_access import call_store
from ..callers.outcomes import fail_downstream
from ..callers.result_backend import StoredOutcome, result_readers, stored_outcome
from ..errors import LockHeldError
from ..locking.keys import sibling_key
from ..locking.stores.base import LockRequest
from ..options.policies import Conflict, Outcome, Policy, Requeue, requeue_delay
from ..options.registry import Feature
from ..text.loggers import get_logger

logger = get_logger(__name__)

#: Seconds that a run waits for an outcome although the lock is free. Results are stored before the
#: release, so what can still come is that of a redelivered copy, or of a retry without delay.
JOIN_GRACE = 2.0
#: Seconds that it is known who ran instead of a run that left no outcome: others that have
#: joined that one come again within the longest delay of a requeue, if their queue is not stuck.
STAND_IN_LIVES = 600.0


class AwaitOutcome(Requeue):
    """The run is requeued, and waits in the queue for the outcome of the lock's holder."""

    name = "join"
    log_line = "Task %s[%s] was requeued to wait for the result of an identical call: %s is %s"


class Join(Feature, Policy, ConflictHooks, RunHooks):
    """One run is enough, and all share its outcome. Behind any other holder, a run just waits."""

    name = "join"
    shares_result = True
    key_kinds = ("instead",)

    def why_unusable(self, task_class: Any, app: Any) -> str:
        if app.conf.task_always_eager:  # no run is requeued to wait for an outcome
            return ""
        if task_class.ignore_result:
            return (
                "the task ignores its results. Set ignore_result=False on the task, or choose "
                "another policy"
            )
        readers = result_readers(task_class, app)
        if readers == "nobody":
            return "there is no result backend. Set result_backend, or choose another policy"
        if readers == "caller":
            return (
                "only the caller can read a result from the rpc:// result backend. Set "
                "result_backend to a different backend, or choose another policy"
            )
        return ""

    def decide(self, conflict: Conflict) -> Outcome:
        outcome = super().decide(conflict)
        if isinstance(outcome, Requeue) and _is_joinable(conflict):
            return AwaitOutcome(outcome.countdown)
        return outcome

    def before_wait(self, run: Run, conflict: Conflict) -> None:
        if _is_joinable(conflict):
            run.waiting = replace(run.waiting, joined=_to_join(run, conflict))

    def on_outcome(self, run: Run, conflict: Conflict, outcome: Outcome) -> bool:
        if not isinstance(outcome, AwaitOutcome):
            return False
        reason = LockHeldError(log_conflict(run, self, conflict, outcome), conflict.holder)
        joined = _to_join(run, conflict)
        without_place = replace(run.waiting, joined=joined, free_for=0.0, place=0, served=0)
        requeue(run, outcome.countdown, without_place, reason)
        return True

    def before_acquire(self, run: Run) -> None:
        if run.waiting.joined and (outcome := _await_outcome(run)):
            _adopt_outcome(run, outcome)  # it needs no lock

    def after_acquire(self, run: Run) -> None:
        if not run.waiting.joined:
            return
        if run.can_requeue:  # the holder may have left just now, and its retry is still to come
            _wait_for_grace(run, stored_outcome(run.task, run.waiting.joined))
        if outcome := _outcome_with_lock(run):
            _adopt_outcome(run, outcome)  # with the lock, because others may have joined it


def _is_joinable(conflict: Conflict) -> bool:
    """Whether the holder is a run of the same call, and not the same run."""
    is_run = bool(conflict.holder.task_id) and not conflict.is_with_itself
    return conflict.is_same_call and is_run


def _to_join(run: Run, conflict: Conflict) -> str:
    """The task id of the run whose outcome this run waits for: as a rule, the holder.

    A holder without a fencing token has not taken the lock yet, and may be requeued without it.
    Then this run stays with the run that it has joined before, if there is one.
    """
    joined = run.waiting.joined
    return conflict.holder.task_id if conflict.holder.fencing_token or not joined else joined


def _await_outcome(run: Run) -> StoredOutcome | None:
    """The outcome of the run that this one has joined; ``None`` if it should ask for the lock.

    A stand-in is a run that ran instead of a joined run which left no outcome. Its outcome
    counts too.

    Raises:
        Requeued: The lock is free, but an outcome may still come. The run was requeued to wait.
    """
    outcome = stored_outcome(run.task, run.waiting.joined)
    if outcome.is_sharable:
        return outcome
    if call_store(run, partial(run.locks.store.holder, run.key)) is not None:
        return None

    def find_stand_in(task_id: str) -> str:
        """The task id of the run that ran instead of ``task_id``; empty if none did."""
        stand_in = call_store(run, partial(run.locks.store.holder, _stand_in_key(run.key, task_id)))
        return stand_in.task_id if stand_in else ""

    outcome = _joined_outcome(run, find_stand_in)  # again, because it may have ended meanwhile
    _wait_for_grace(run, outcome)
    return outcome if outcome.is_sharable else None


def _joined_outcome(run: Run, find_stand_in: Callable[[str], str]) -> StoredOutcome:
    """The outcome of the joined run or, if it left none, of the run that ran instead.

    ``find_stand_in`` says which run ran instead of another. If it names none, this run, or one
    that was looked at before, the last outcome is returned, although it cannot be shared.
    """
    joined = run.waiting.joined
    seen = {"", run.id}
    while True:
        seen.add(joined)
        outcome = stored_outcome(run.task, joined)
        if outcome.is_sharable:
            return outcome
        joined = find_stand_in(joined)
        if joined in seen:
            return outcome


def _stand_in_key(key: str, joined: str) -> str:
    """The key of a helper lock that records which run ran instead of the run ``joined``."""
    return f"{sibling_key(key, 'instead')}:{joined}"


def _wait_for_grace(run: Run, outcome: StoredOutcome) -> None:
    """Requeue a run that has found the lock free, if the joined run's outcome may still come."""
    waiting = run.waiting
    left = JOIN_GRACE - run.waiting.free_for
    if outcome.is_sharable or outcome.has_nothing_to_share or waiting.place or left <= 0:
        return
    countdown = min(requeue_delay(waiting.requeues), left)
    line = "Task %s[%s] is still waiting for the result of task %s, although the lock is free"
    log_args = run.task.name, run.id, waiting.joined
    logger.debug(line, *log_args, extra=run.log_fields)  # the start of the wait was logged at INFO
    waiting = replace(waiting, free_for=waiting.free_for + countdown)
    requeue(run, countdown, waiting, LockHeldError(line % log_args))


def _outcome_with_lock(run: Run) -> StoredOutcome | None:
    """The outcome to share for a joining run that has the lock; ``None`` if it must run its body.

    If the joined run left no outcome, the first run to get here records itself in the store as its
    stand-in, and runs the body. Later runs find that record, and share the stand-in's outcome.
    """
    own_request = run.own_lease.request

    def find_stand_in(task_id: str) -> str:
        """Try to become the stand-in for ``task_id``. If another run is, return its id, else ""."""
        key = _stand_in_key(run.key, task_id)
        request = LockRequest(key, own_request.owner_token, STAND_IN_LIVES, own_request.claimant)
        with run.locks.refusals("several joined calls may run if the first one fails").logged():
            answer = run.locks.store.acquire(request)
            return "" if answer.is_acquired else answer.holder.task_id
        return ""  # one body too many is better than none

    outcome = _joined_outcome(run, find_stand_in)
    return outcome if outcome.is_sharable else None


def _adopt_outcome(run: Run, outcome: StoredOutcome) -> None:
    """Give the run the joined run's outcome: raise its error, or set ``run.shared_result``.

    Raises:
        Exception: The joined run's error. The tasks downstream of this run fail too.
    """
    log_args = run.task.name, run.id, run.waiting.joined
    logger.info("Task %s[%s] finished with the result of task %s", *log_args, extra=run.log_fields)
    if outcome.state == states.FAILURE:
        fail_downstream(run.task, outcome.result)
        raise outcome.result
    run.shared_result = (
        outcome.result,
    )  # returned in place of the body's value, even if it is None
