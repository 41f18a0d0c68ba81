"""What happens to a run whose lock is held: it is skipped, fails, or waits.

``ConflictHandler.resolve`` is the entry point. The task's policy, from :mod:`..options.policies`,
decides on an outcome, and this module carries it out. For a duplicate under the default policy,
``resolve`` calls ``_wait_for_finished_holder``, and then ``_apply_policy`` and ``_skip_or_fail``,
which skips the run. :mod:`.duplicates` says which runs are duplicates.

A run that waits does so in one of three places. As a rule it is requeued, and then *parked* in a
worker's main process, until a release *wakes* it. If it cannot be parked, it *polls*: it is
requeued with a countdown each time. If it cannot be requeued either, it blocks its slot.

R5 and the like are rules in ARCHITECTURE.md.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import NoReturn

from ..app.overdue import warn_if_overdue
from ..app.transactions import deadlock_hint
from ..callers.outcomes import fail_downstream, prepare_answer, prepare_skip
from ..callers.results import Answered, DuplicateTaskError, Skipped
from ..errors import ConfigurationError, Holder, LockHeldError
from ..locking.stores.base import DUE_FOR, Acquisition, Place
from ..locking.stores.terms import terms_in
from ..messages.headers import RESERVED, Waiting
from ..options.lock_options import longest_wait
from ..options.policies import (
    POLICIES,
    SHORTEST_DELAY,
    AnswerRepeat,
    Block,
    Conflict,
    Fail,
    FailRepeat,
    Outcome,
    Policy,
    Requeue,
    decide,
    policy_name,
    requeue_delay,
)
from .autoretry import raise_or_retry
from .conflict_log import log_conflict
from .duplicates import Cover, find_cover, is_holder_revoked
from .finishing import is_about_to_release, is_only_in_hooks, may_release_soon, note_timeout
from .requeue import requeue
from .run import Run
from .store_access import acquire, call_store, is_kept_for_min_hold, is_with_itself

#: Seconds that a run may block its worker process, whatever its policy, when the lock is about to
#: be free: the holder's body has finished, or the run is first in line.
MAX_BLOCKING_WAIT = 1.0
#: If the holder took the lock less than this many seconds ago, a new run waits that long in its
#: slot. The two may be the first of a burst, and a requeue would put the run behind all the others.
CLOSE_RACE = 0.1
#: With ``lock_limit``, how many holders' results are read to see whether one has finished.
MAX_HOLDERS_CHECKED = 100


class ConflictHooks:
    """How a feature's policy acts on what it has decided, in the process of the body.

    A hook that raises fails the run. It has to call ``fail_downstream`` first, or callers who wait
    for the next steps of a chain would hang (R6).
    """

    def has_to_wait(self, run: Run, conflict: Conflict) -> bool:
        """Whether the run must wait, whatever its ``on_conflict``. Called for every feature."""
        return False

    def before_wait(self, run: Run, conflict: Conflict) -> None:
        """Called before the run waits in its slot, because it is eager or cannot be requeued."""

    def on_outcome(self, run: Run, conflict: Conflict, outcome: Outcome) -> bool:
        """Called before the run is skipped, failed or requeued, as ``outcome`` says.

        The outcome may differ from the policy's decision. For example, a retry is never skipped.
        The hook is not called for a duplicate that was never published.

        Returns:
            Normally False, and the outcome is carried out. True if the hook has tried to requeue
            the run itself and has failed. Then the policy decides again.
        """
        return False


def _has_left(holder: Holder, answer: Acquisition) -> bool:
    return answer.holder.task_id != holder.task_id


class ConflictHandler:
    """Applies ``on_conflict`` to a run that could not acquire its lock."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._attempts = run.waiting.requeues  # tries so far, for the backoff
        self._policy = run.options.policy
        #: Which call does the run's work; ``None`` until a policy would drop the run.
        self._cover: Cover | None = None
        #: With a limit: the holder that was last found to be about to release its seat.
        self._finishing: Holder | None = None
        #: Whether a holder has stored its outcome, and only its slow hooks keep the lock.
        self._is_holder_done = False

    def resolve(self, answer: Acquisition) -> None:
        """Return once the run has its lock. Otherwise raise, so that its body is not called.

        Args:
            answer: The store's answer to the failed attempt, which names the holder.

        Raises:
            Ignore: The run was requeued, or it was skipped and its state is REVOKED.
            LockHeldError: The run fails, because its policy says so.
        """
        run = self._run
        answer = self._free_if_kept_for_revoked(answer)
        answer = self._wait_for_finished_holder(answer)
        if run.options.policy.drops_duplicates and not answer.is_acquired:
            # Now, before the run counts as one that has waited.
            self._cover = find_cover(run, answer, self._is_holder_done)
        while not answer.is_acquired:  # more than once if the run cannot be requeued
            answer = self._apply_policy(answer)

    def end_with(self, answer: Acquisition, outcome: Outcome) -> NoReturn:
        """Skip or fail the run, as if the store had given ``answer``, and without its policy."""
        if self._run.retries and not self._run.is_eager:
            self._requeue_while_previous_attempt_runs()
        self._skip_or_fail(self._describe(answer), outcome)

    def end_as_duplicate_of(self, first: Holder) -> NoReturn:
        """Skip or fail a run, because an equal call is already waiting: see :mod:`.duplicates`."""
        run = self._run
        if run.waiting.place:  # leave the line, and pass the lock on if it was handed to this run
            run.locks.cancel(run.key, run.id, place=Place(run.waiting.place))
            owner_token = run.own_lease.request.owner_token
            call_store(run, partial(run.locks.store.decline, run.key, owner_token))
        conflict = self._describe(Acquisition(is_acquired=False, holder=first, is_same_call=True))
        if not self._policy.drops_duplicates:  # a deploy has changed on_conflict
            self._policy = POLICIES["skip"]
        outcome = self._policy.decide(conflict)
        self._call_outcome_hook(conflict, outcome)  # never True for an outcome that ends the run
        self._skip_or_fail(conflict, outcome)

    def _apply_policy(self, answer: Acquisition) -> Acquisition:
        """Apply the policy once: wait in the slot, requeue the run, or end it.

        Returns:
            The store's last answer, if the run got the lock or could not be requeued. A run that is
            requeued, skipped or failed leaves by an exception.
        """
        conflict = self._describe(answer)
        self._policy = self._choose_policy(conflict)
        self._look_for_cover(answer, conflict)
        outcome = self._decide(conflict)
        if isinstance(outcome, Block):
            answer, conflict, outcome = self._wait_in_slot(answer, conflict, outcome)
        if answer.is_acquired:
            return answer
        must_decide_again = self._call_outcome_hook(conflict, outcome)
        if must_decide_again:
            return answer
        if not isinstance(outcome, Requeue):
            self._skip_or_fail(conflict, outcome)
        if self._run.delivery.was_woken:
            # The run is first in line and the lock is changing hands, so a short wait will probably
            # get it. If all runs blocked here, a long line would occupy every slot.
            answer = self._block_briefly(answer, MAX_BLOCKING_WAIT, until=self._should_stop_waiting)
        elif self._has_lost_a_close_race(answer):
            answer = self._block_briefly(answer, CLOSE_RACE, until=self._should_stop_waiting)
        if answer.is_acquired:
            return answer
        return self._requeue(answer, outcome)

    def _look_for_cover(self, answer: Acquisition, conflict: Conflict) -> None:
        """If the run's policy would drop it, but no other call does its work, have it wait."""
        run = self._run
        policy = run.options.policy if answer.is_paused else self._policy
        if not policy.drops_duplicates:
            return
        if self._cover is None:  # a callable has chosen the policy
            self._cover = find_cover(run, answer, self._is_holder_done)
        if self._cover.waiting_call:
            self._policy = policy
            self.end_as_duplicate_of(self._cover.waiting_call)
        # Under "skip" and "fail", a run that was let in before waits without a timeout (R5).
        waits_in_any_case = conflict.was_let_in_before and not run.options.has_default_policy
        if not (self._cover.is_holder or waits_in_any_case):
            self._policy = POLICIES["wait"]

    def _free_if_kept_for_revoked(self, answer: Acquisition) -> Acquisition:
        """If the lock is kept for a call that has been revoked, free it and ask again.

        As a rule, ``delay()`` has seen to that. But it cannot while the store is down, and for a
        call that is always published, it knows only the revokes of its own process.
        """
        run = self._run
        is_kept_in_vain = answer.is_holder_queued and not run.must_not_be_skipped
        if not (is_kept_in_vain and run.options.may_drop_calls and is_holder_revoked(run, answer)):
            return answer
        min_hold = run.options.lock_min_hold_from_start
        call_store(run, partial(run.locks.store.cancel, run.key, answer.holder.task_id, min_hold))
        return acquire(run, answer.place)

    # --- waiting in the worker process ---

    def _wait_for_finished_holder(self, answer: Acquisition) -> Acquisition:
        """If the holder has finished but not yet released the lock, wait briefly for it (R5).

        Otherwise the second call in ``task.delay().get(); task.delay()`` could be skipped. With
        several holders, the run may have to wait for one after the other.
        """
        if answer.place and self._run.can_requeue and not self._policy.shares_result:
            return answer  # it will wait in line anyway, without blocking this process
        give_up_at = time.monotonic() + MAX_BLOCKING_WAIT
        while not answer.is_acquired and time.monotonic() < give_up_at:
            if self._run.options.terms.seats:  # it has a lock_limit
                answer, is_one_finishing = self._check_all_holders(answer)
                if not is_one_finishing:
                    break
                answer = self._wait(give_up_at - time.monotonic())
            elif is_about_to_release(self._run, answer):
                has_left = partial(_has_left, answer.holder)
                answer = self._block_briefly(answer, MAX_BLOCKING_WAIT, until=has_left)
            else:
                break
        if not answer.is_acquired and time.monotonic() >= give_up_at:
            note_timeout(self._run, answer.holder)
            self._is_holder_done = is_only_in_hooks(self._run, self._finishing or answer.holder)
        return answer

    def _requeue_while_previous_attempt_runs(self) -> None:
        """Requeue a retry while the attempt that has sent it is still running.

        That attempt has yet to store RETRY, which would overwrite this run's final state (R6).
        """
        run = self._run
        countdown = run.requeue_countdown
        while True:
            holder = call_store(run, partial(run.locks.store.holder, run.key))
            if holder is None or holder.task_id != run.id or holder.state != "held":
                return
            conflict = self._describe(Acquisition(is_acquired=False, holder=holder))
            message = self._log(conflict, Requeue(countdown))
            reason = LockHeldError(message, holder)
            requeue(run, countdown, run.waiting, reason)
            time.sleep(countdown)  # requeue() returns only if it has failed

    def _check_all_holders(self, answer: Acquisition) -> tuple[Acquisition, bool]:
        """For a run with a limit: the store's last answer, and whether a holder's body is over.

        ``answer`` names only one holder, so this costs a round trip. "wait" does not need it.
        """
        run = self._run
        if (
            run.options.on_conflict == "wait"
            or answer.is_paused
            or answer.is_rate_limited
            or is_with_itself(self._run, answer)
        ):
            return answer, False
        if is_kept_for_min_hold(answer):
            return answer, False  # the minimum hold time keeps seats taken after their bodies end
        (seats,) = call_store(run, partial(run.locks.store.seats, [run.key]))
        held = [seat.holder for seat in seats if seat.holder.state == "held"]
        checked = held[-MAX_HOLDERS_CHECKED:]
        finishing = (each for each in checked if may_release_soon(run, each, answer.is_stored))
        self._finishing = next(finishing, None)
        if self._finishing:
            return answer, True
        # A holder may have left in the meantime. Then its seat is free, or was handed to us.
        seats_of_others = [seat for seat in seats if seat.holder.task_id != run.id]
        limit = terms_in(run.own_lease.request.owner_token).limit
        if len(seats_of_others) < limit:
            answer = acquire(run, answer.place)
        return answer, False

    def _wait(self, seconds: float) -> Acquisition:
        """Wait in line for up to ``seconds``, then ask for the lock again."""
        self._run.locks.prepare_to_hold()
        return acquire(self._run, seconds=seconds)

    def _poll(self, answer: Acquisition) -> Acquisition:
        """Sleep with a growing delay, then ask for the lock again, without a place in line.

        A run polls like this if its own copy or retry holds the lock, and under the policies
        in which the latest call wins.
        """
        time.sleep(self._poll_delay(answer, self._run.requeue_countdown))
        self._attempts += 1
        self._run.requeue_countdown = requeue_delay(self._attempts)
        return acquire(self._run)

    def _block_briefly(
        self, answer: Acquisition, seconds: float, until: Callable[[Acquisition], bool]
    ) -> Acquisition:
        """Wait in the slot for the lock, but only for ``seconds``, or ``until(answer)`` is true."""
        give_up_at = time.monotonic() + seconds
        left = seconds
        while not answer.is_acquired and not until(answer) and left > 0:
            answer = self._wait(left)
            left = give_up_at - time.monotonic()
        return answer

    def _wait_in_slot(
        self, answer: Acquisition, conflict: Conflict, outcome: Block
    ) -> tuple[Acquisition, Conflict, Outcome]:
        """Block until the run has the lock, or the policy no longer answers ``Block``.

        Returns the store's last answer, the last conflict, and the policy's decision on it.
        """
        self._log(conflict, outcome)
        while True:
            if isinstance(self._policy, ConflictHooks):
                self._policy.before_wait(self._run, conflict)
            if conflict.is_with_itself or self._policy.latest_wins:
                answer = self._poll(answer)
            else:
                answer = self._wait(outcome.seconds)
            if answer.is_acquired:
                return answer, conflict, outcome
            conflict = self._describe(answer)
            next_outcome = self._decide(conflict)
            if not isinstance(next_outcome, Block):
                return answer, conflict, next_outcome
            outcome = next_outcome

    # --- deciding ---

    def _describe(self, answer: Acquisition) -> Conflict:
        """Describe the situation for the policy. Also updates ``run.waiting``."""
        run = self._run
        waiting = self._updated_waiting(answer)
        run.waiting = waiting
        is_broadcast = not run.delivery.is_alone
        return Conflict(
            task_name=run.task.name,
            task_id=run.id,
            lock_key=run.key,
            holder=answer.holder_with_state,
            is_holder_queued=self._is_kept_for_a_queued_run(answer),
            is_same_call=answer.is_same_call and not is_broadcast,
            is_newest=answer.is_newest,
            is_superseded=answer.is_superseded,
            is_paused=answer.is_paused,
            retries=run.retries,
            is_redelivered=waiting.is_redelivered,
            is_eager=run.is_eager,
            can_requeue=run.can_requeue,
            requeues=waiting.requeues,
            delay=run.requeue_countdown,
            waited=waiting.seconds(),
            lock_wait_timeout=run.options.lock_wait_timeout,
            longest_wait=longest_wait(run.task.app),
            args=run.args,
            kwargs=run.kwargs,
            is_holder_over=is_kept_for_min_hold(answer),
        )

    def _updated_waiting(self, answer: Acquisition) -> Waiting:
        """The run's updated waiting state: since when it waits, and its place in line.

        The clock for ``lock_wait_timeout`` is reset if the run's own copy or retry holds the lock.
        A paused lock resets it too, unless the run is eager.
        """
        waiting = self._run.waiting
        if is_with_itself(self._run, answer):
            return waiting.uncounted()
        waiting = waiting.at_conflict(answer.place)
        if answer.is_paused and not self._run.is_eager:
            return waiting.uncounted()
        return waiting

    def _choose_policy(self, conflict: Conflict) -> Policy:
        """The policy for this conflict.

        If an ``on_conflict`` callable raises or returns an unusable name, the run fails, and so do
        the tasks downstream of it.
        """
        run = self._run
        options = self._run.options
        if any(feature.has_to_wait(run, conflict) for feature in options.hooks(ConflictHooks)):
            return POLICIES["wait"]
        try:
            name = policy_name(options.on_conflict, conflict)
            reason = ""  # why the task cannot have that policy
            if callable(options.on_conflict) and name not in options.policy_names:
                reason = options.contradiction_with(name)
            if not reason and not run.is_eager:  # an eager run needs no result backend or broker
                reason = options.unusable_policies.get(name, "")
            if reason:
                raise ConfigurationError(
                    f"The on_conflict callable of task {run.task.name} returned {name!r}, but "
                    f"{reason}"
                )
        except Exception as error:
            fail_downstream(run.task, error)
            raise
        policy = options.policy_named(name)
        is_result_stale = self._is_holder_done and not run.waiting.joined
        may_join = not (run.lacks_headers or is_result_stale)
        return POLICIES["wait"] if policy.shares_result and not may_join else policy

    def _decide(self, conflict: Conflict) -> Outcome:
        """The decision of the policy. A stopping worker requeues instead of waiting."""
        run = self._run
        if not conflict.is_superseded:  # its "holder" may have ended long ago
            time_limits = run.task.request.timelimit
            warn_if_overdue(run.task, run.key, conflict.holder, time_limits)
        outcome = decide(self._policy, conflict, bool(self._cover and self._cover.is_holder))
        if isinstance(outcome, Block) and not run.is_eager and run.locks.is_stopping():
            return Requeue(run.requeue_countdown)
        return outcome

    def _has_lost_a_close_race(self, answer: Acquisition) -> bool:
        """Whether another call has taken the lock just before this one: see :data:`CLOSE_RACE`.

        The holder of a busy lock has always taken it just now, so every run would wait in its slot.
        That is why only the first runs of a burst may do so.
        """
        run = self._run
        holder = answer.holder
        is_new = not (run.must_not_be_skipped or run.waiting.requeues)
        may_begin_burst = run.delivery.may_begin_burst and is_new
        if not may_begin_burst or answer.is_kept:
            return False
        held_for = time.time() + run.locks.clock_ahead - holder.since
        return bool(holder.task_id and held_for < CLOSE_RACE)

    def _should_stop_waiting(self, answer: Acquisition) -> bool:
        """Whether waiting in the slot is useless: no release is near, or the worker stops."""
        run = self._run
        may_start_in = answer.look_in
        waits_for_rate = answer.is_rate_limited and may_start_in > MAX_BLOCKING_WAIT
        is_long_wait = self._is_kept_for_a_queued_run(answer) or answer.is_paused or waits_for_rate
        is_stopping = not run.is_eager and run.locks.is_stopping()
        return is_long_wait or is_with_itself(self._run, answer) or is_stopping

    def _is_kept_for_a_queued_run(self, answer: Acquisition) -> bool:
        """Whether the lock is kept for a queued run. With a limit, other seats may be free."""
        return answer.is_holder_queued and not self._run.options.terms.seats

    # --- carrying out the decision ---

    def _log(self, conflict: Conflict, outcome: Outcome) -> str:
        return log_conflict(self._run, self._policy, conflict, outcome)

    def _requeue(self, answer: Acquisition, outcome: Requeue) -> Acquisition:
        """Record the run's place in line, if it needs one, and requeue it by raising ``Requeued``.

        Returns:
            The store's answer, if the run got the lock after all, or could not be requeued.
        """
        run = self._run
        conflict = self._describe(answer)
        waits_in_line = not run.options.policy.latest_wins and not conflict.is_with_itself
        # A parked run needs no countdown, because the main process wakes it when its turn comes.
        # But if the lock is kept for this retry, and only a rate blocks it, no release will come.
        is_rate_limited_retry = answer.is_rate_limited and run.retries and run.options.may_be_kept
        will_be_parked = waits_in_line and run.delivery.can_be_parked and not is_rate_limited_retry
        countdown = 0.0
        if not will_be_parked:
            countdown = self._poll_delay(answer, outcome.countdown)
        late_by = self._seconds_late_for_turn(answer)
        due_in = countdown  # when the store expects the run to ask again
        if not will_be_parked:
            # A run that was late may be so again. Its grace grows with each turn that it misses.
            due_in += min(late_by, run.waiting.grace)
        has_missed_turn = run.delivery.was_woken or late_by > 0
        if has_missed_turn and not answer.is_paused:
            run.waiting = replace(run.waiting, missed_turns=run.waiting.missed_turns + 1)
        is_place_recorded = answer.place is not None and answer.place.due_in == due_in
        waiting = run.waiting
        if waits_in_line and not is_place_recorded:
            # Its arrival counts, because a later call may have been quicker in another process.
            number = waiting.place or (run.delivery.number if will_be_parked else 0)
            answer = acquire(run, Place(number, waiting.served, due_in))
            if answer.is_acquired:
                return answer
            waiting = self._updated_waiting(answer)
        run.own_lease.stay_in_line()  # or Run.end() would give up the place
        reason = LockHeldError(self._log(conflict, outcome), conflict.holder)
        waiting = waiting.with_logged(run.waiting.logged)  # _log() has just set that
        requeue(run, countdown, waiting, reason)
        return answer

    def _seconds_late_for_turn(self, answer: Acquisition) -> float:
        """How long the first in line has waited for a slot, if the store did not wait as long."""
        if not answer.is_first:
            return 0.0
        try:
            due = datetime.fromisoformat(self._run.delivery.headers["eta"])
        except (KeyError, TypeError, ValueError):
            return 0.0
        late_by = time.time() - due.timestamp()
        if late_by <= DUE_FOR:  # the store keeps the place of a run that is only so late
            return 0.0
        return late_by

    def _poll_delay(self, answer: Acquisition, delay: float) -> float:
        """Shorten the delay of a polling run, so that it tries again as soon as it may start."""
        may_start_in = answer.look_in + 0.001  # just after the rate or the lock's TTL allows it
        # A holder with the run's own task id may be a delivery whose worker has died.
        if answer.is_rate_limited or is_with_itself(self._run, answer):
            return min(delay, max(SHORTEST_DELAY, may_start_in))
        options = self._run.options
        min_hold = options.lock_min_hold_from_start
        hold_left = 0.0
        if is_kept_for_min_hold(answer):
            hold_left = may_start_in
        elif min_hold and answer.holder.fencing_token:  # the holder may be done by then
            hold_left = answer.holder.since + min_hold - time.time()
        if hold_left <= 0:
            return delay
        return options.policy.delay_during_hold(delay, hold_left, min_hold)

    def _call_outcome_hook(self, conflict: Conflict, outcome: Outcome) -> bool:
        """Call the policy's ``on_outcome``. Returns whether the policy has to decide again."""
        policy = self._policy
        return isinstance(policy, ConflictHooks) and policy.on_outcome(self._run, conflict, outcome)

    def _skip_or_fail(self, conflict: Conflict, outcome: Outcome) -> NoReturn:
        """Skip or fail the run: raise a subclass of Celery's ``Ignore``, or ``LockHeldError``.

        Celery stores no result for an ignored task, so this does, or its callers would hang (R6).
        """
        run = self._run
        message = self._log(conflict, outcome)
        if RESERVED in run.headers:
            run.cancel_reservation()
        if isinstance(outcome, Fail):
            message = f"{message} ({outcome.reason})"
            has_waited_in_place = run.is_eager and not self._policy.drops_duplicates
            if has_waited_in_place and (hint := deadlock_hint(conflict.holder)):
                message += f". {hint}"
            held = LockHeldError(message, conflict.holder)
            self._fail(held, may_retry=not isinstance(outcome, FailRepeat))
        if isinstance(outcome, AnswerRepeat):
            raise prepare_answer(
                run.task, Answered(message), outcome.value, is_result_ignored=run.is_result_ignored
            )
        error = DuplicateTaskError(message, conflict.holder)  # what the caller's .get() raises
        raise prepare_skip(
            run.task, Skipped(message), error, is_result_ignored=run.is_result_ignored
        )

    def _fail(self, error: LockHeldError, may_retry: bool) -> NoReturn:
        """Fail the run and the tasks downstream of it, unless ``autoretry_for`` retries it."""
        task = self._run.task
        try:
            if may_retry:
                raise_or_retry(task, error)
            raise error
        except LockHeldError:
            fail_downstream(task, error)
            raise
