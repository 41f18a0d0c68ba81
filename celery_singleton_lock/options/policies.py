"""What happens to a run that finds its lock held.

A policy sees one frozen :class:`Conflict` and answers with an outcome; it touches no store, no
broker and no task. ``body/conflict`` acts on the outcome. Whether a duplicate is published at all
is decided earlier, in ``publishing/reservations``.

"skip", "fail" and "wait" are here. The other policies are in ``features/``.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar, Union

from ..errors import ConfigurationError, Holder
from ..locking.stores.constants import is_same_task_id

#: Seconds before a run that was requeued tries again: at first, and at most. With Redis
#: as the broker, its message is unacknowledged in a worker meanwhile. So the longest delay has to
#: be far below any sensible visibility timeout.
SHORTEST_DELAY = 0.1
LONGEST_DELAY = 5.0
#: Seconds that an eager run or a manual lock waits if there is no ``lock_wait_timeout``.
DEFAULT_BLOCKING_TIMEOUT = 60.0
#: Why a run or a manual lock has waited for less than its ``lock_wait_timeout``.
CUT_SHORT = "singleton_longest_wait, a setting for tests, does not allow a longer wait"


@dataclass(frozen=True)
class Conflict:
    """The argument of an ``on_conflict`` callable: describes a task that found its lock held.

    Attributes:
        task_name: The name of the task.
        task_id: Its task id.
        lock_key: The key of the lock.
        holder: Who holds the lock, or is next in line for it. With several holders, one of them.
        is_holder_queued: Whether the holder is in its queue, with the lock kept for its retry.
        is_same_call: Whether the holder is the same task with all arguments equal. Always False for
            a broadcast, which runs once per worker.
        is_newest: Only for ``"rerun"``: whether this is the newest call.
        is_superseded: Only for ``"rerun"``: whether a newer call has already held the lock.
        is_paused: Whether an operator has paused the lock. If so, the callable is not called, and
            the task waits.
        retries: How many times the task has been retried.
        is_redelivered: Whether the broker has delivered this message before.
        is_eager: Whether the task is running in the caller's process.
        can_requeue: Whether the task can be requeued. If not, it waits in its worker process.
        requeues: How many times the task has been requeued.
        delay: Seconds until the next attempt, if the task is requeued.
        waited: Seconds since the task first found its lock held.
        lock_wait_timeout: The task's ``lock_wait_timeout``.
        longest_wait: The app's ``singleton_longest_wait``; infinite by default.
        args: The positional arguments of the call. ``repr()`` leaves them out, because they may be
            secrets.
        kwargs: The keyword arguments of the call. ``repr()`` leaves them out too.
        is_holder_over: Whether the holder has finished, and only its minimum hold time remains.
    """

    task_name: str
    task_id: str
    lock_key: str
    holder: Holder
    is_holder_queued: bool = False
    is_same_call: bool = False
    is_newest: bool = False
    is_superseded: bool = False
    is_paused: bool = False
    retries: int = 0
    is_redelivered: bool = False
    is_eager: bool = False
    can_requeue: bool = True
    requeues: int = 0
    delay: float = SHORTEST_DELAY
    waited: float = 0.0
    lock_wait_timeout: float | None = None
    longest_wait: float = math.inf
    args: Sequence[Any] = field(default=(), repr=False)
    kwargs: Mapping[str, Any] = field(default_factory=dict, repr=False)
    is_holder_over: bool = False

    @property
    def is_with_itself(self) -> bool:
        """Whether the holder has the same task id and has not finished, as after a redelivery."""
        return is_same_task_id(self.holder.task_id, self.task_id) and not self.is_holder_over

    @property
    def is_rate_limited(self) -> bool:
        """Whether only ``lock_rate`` blocks the task, for another ``holder.ttl_left`` seconds."""
        return self.holder.state == "rate_limited"

    @property
    def was_under_way(self) -> bool:
        """Whether this is a retry or a redelivery, so that the task's code may have run before."""
        return self.retries > 0 or self.is_redelivered

    @property
    def was_let_in_before(self) -> bool:
        """Whether this is a retry, a redelivery or a requeued task, which "skip" never drops."""
        return self.was_under_way or self.requeues > 0

    def left(self, default: float = math.inf) -> float:
        """Return the seconds that the task may still wait.

        ``default`` is used as the timeout if the task has no ``lock_wait_timeout``.
        """
        timeout = default if self.lock_wait_timeout is None else self.lock_wait_timeout
        return min(timeout, self.longest_wait) - self.waited


class Outcome:
    """What a policy decides."""

    #: For the signal ``lock_refused``.
    name: ClassVar[str]
    #: For the log. It gets the task's name, the task id, the lock key and the holder.
    log_line: ClassVar[str]


@dataclass(frozen=True)
class Skip(Outcome):
    """The run ends at once, as REVOKED."""

    name = "skip"
    log_line = "Task %s[%s] skipped: %s is %s"


class Superseded(Skip):
    """The run is skipped, because a newer call of its task has had the lock."""

    log_line = "Task %s[%s] skipped: %s has since been acquired by the newer %s"


@dataclass(frozen=True)
class Fail(Outcome):
    """The run ends as an error."""

    reason: str
    name = "fail"
    log_line = "Task %s[%s] failed: %s is %s"


class SkipRepeat(Skip):
    """The run is skipped, because an equal call has succeeded within its window."""

    log_line = "Task %s[%s] skipped: an equal call with the lock %s has already %s"


class SkipMismatch(SkipRepeat):
    """The run is skipped, and gets no result: the call that has succeeded had other arguments."""

    log_line = (
        "Task %s[%s] skipped: a call with the lock %s and the same lock_idempotency_key, but with "
        "other arguments, has already %s"
    )


class SkipWithoutHeader(SkipRepeat):
    """The run is skipped, and gets no result: that may belong to another tenant."""

    log_line = (
        "Task %s[%s] skipped, and gets no result because it lacks one of its lock_headers: an "
        "equal call with the lock %s has already %s"
    )


@dataclass(frozen=True)
class AnswerRepeat(SkipRepeat):
    """The run is skipped too, but ends as SUCCESS, with the value that the equal call returned."""

    value: Any


class FailRepeat(Fail):
    """The run fails, because an equal call has succeeded within its window."""

    log_line = "Task %s[%s] failed: an equal call with the lock %s has already %s"


@dataclass(frozen=True)
class Requeue(Outcome):
    """The run waits without a slot: it comes again after ``countdown`` seconds, or when woken."""

    countdown: float
    name = "wait"
    log_line = "Task %s[%s] was requeued: %s is %s"


@dataclass(frozen=True)
class Block(Outcome):
    """The run waits in line in its slot, for so many seconds at most."""

    seconds: float
    name = "wait"
    log_line = "Task %s[%s] is waiting in line: %s is %s"


#: A policy's name, or a callable that sees the conflict and returns one.
OnConflict = Union[str, Callable[[Conflict], str]]


class Policy:
    """One value of ``on_conflict``. What a subclass does not override is as under ``"wait"``.

    The core has branches for the features' policies, which depend on these attributes.
    """

    name: str
    #: Whether a run that finds its lock held is skipped or fails. Then equal calls that pile up in
    #: a pause become one run, and a ``lock_scope`` may drop even a call with other arguments.
    drops_duplicates = False
    #: Whether only the newest call counts. Such runs poll and do not wait in line, because the
    #: store keeps the lock for the newest. A callable cannot return such a policy: the store has to
    #: know of it before the first conflict, and a callable is asked only then.
    latest_wins = False
    #: Whether a run may wait for the outcome of the holder, and not for the lock. The store then
    #: compares calls, and ``Waiting.joined`` names that holder.
    shares_result = False
    #: Whether the broker has to deliver a message before its countdown is over, as for "debounce".
    needs_delayed_calls = False
    #: Whether a newer call stops the running one, and its workflow.
    interrupts = False
    #: Whether the task may have ``lock_debounce``.
    may_be_debounced = False
    #: A sentence for ``celery singleton why``, about a call whose countdown is not over.
    remark_on_delay = ""

    def why_unusable(self, task_class: Any, app: Any) -> str:
        """What the app lacks for this policy, such as a result backend; else empty.

        That error is raised only when the task is used, because Celery binds a shared task to
        every app. A mistake in the task's own options belongs in ``Feature.for_task``.
        """
        return ""

    def decide(self, conflict: Conflict) -> Outcome:
        """What becomes of the run, unless the rules of :func:`decide` overrule it."""
        left = conflict.left()
        if left <= 0:
            return _waited_too_long(conflict)
        return Requeue(countdown=min(conflict.delay, left))

    def delay_during_hold(self, delay: float, left: float, min_hold: float) -> float:
        """When a polling run asks again, if the holder's minimum hold ends in ``left`` seconds.

        With other runs waiting, a hold ends every ``min_hold`` seconds from then on. The run aims
        for the last such moment within its usual ``delay``. If all runs aimed for the first, they
        would all come at once.
        """
        if left >= delay:
            return delay
        if not min_hold:
            return left
        since_last_end = (delay - left) % min_hold
        return delay - since_last_end


class _SkipPolicy(Policy):
    """One run is enough: this one ends at once."""

    name = "skip"
    drops_duplicates = True

    def decide(self, conflict: Conflict) -> Outcome:
        return Skip()


class _FailPolicy(Policy):
    """A second run is a mistake: it fails, and its caller gets the error."""

    name = "fail"
    drops_duplicates = True

    def decide(self, conflict: Conflict) -> Outcome:
        return Fail("its on_conflict is 'fail'")


class _WaitPolicy(Policy):
    """Every run counts: it waits in line, until ``lock_wait_timeout``."""

    name = "wait"


#: All policies by name. ``registry.register`` adds those of the features.
POLICIES: dict[str, Policy] = {
    policy.name: policy for policy in (_SkipPolicy(), _FailPolicy(), _WaitPolicy())
}


def policy_name(on_conflict: OnConflict, conflict: Conflict) -> str:
    """The policy for this conflict: "wait" if the lock is paused, else what ``on_conflict`` says.

    Raises:
        ConfigurationError: A callable returned something that is no policy's name.
    """
    if conflict.is_paused:
        return "wait"
    if not callable(on_conflict):
        return on_conflict
    name = on_conflict(conflict)
    if name not in names_for_callables():
        raise ConfigurationError(
            f"The on_conflict callable of task {conflict.task_name} returned {name!r}, but it "
            f"must return one of {', '.join(map(repr, names_for_callables()))}"
        )
    return name


def decide(policy: Policy, conflict: Conflict, is_covered: bool = False) -> Outcome:
    """What happens to the run under that policy.

    In these cases, the run is requeued although the policy would skip or fail it:

    - The lock is held under the run's own task id.
    - An operator has paused the lock.
    - The run is a retry or a redelivered copy.
    - The run was requeued before, and the policy drops duplicates. But not with
      ``is_covered``: only an outage has delayed the run, and the holder does its work.

    ``expires`` bounds that waiting, and ``lock_wait_timeout`` does not. A run that cannot be
    requeued waits in its slot. Under "rerun", a call that a newer one has overtaken is always
    skipped, because it would undo what the newer one did.
    """
    if conflict.is_superseded:
        return Superseded()
    waits_for_pause = conflict.is_paused and not conflict.is_eager
    if conflict.is_with_itself or waits_for_pause:
        return _how_to_wait(conflict, Requeue(conflict.delay))
    outcome = policy.decide(conflict)
    is_too_late_to_drop = policy.drops_duplicates and conflict.was_let_in_before and not is_covered
    must_run = conflict.was_under_way or is_too_late_to_drop
    if must_run and isinstance(outcome, (Skip, Fail)):
        outcome = Requeue(conflict.delay)
    if not isinstance(outcome, Requeue):
        return outcome
    if conflict.waited >= conflict.longest_wait:
        # For tests. It also ends a retry and a "rerun" call, whose waiting has no other limit.
        return _waited_too_long(conflict)
    return _how_to_wait(conflict, outcome)


def _how_to_wait(conflict: Conflict, requeue: Requeue) -> Outcome:
    """``requeue`` if that is possible. Otherwise the run waits in its slot, or fails."""
    if conflict.is_eager:
        if conflict.is_with_itself or conflict.is_holder_queued:
            return Fail("an eager task cannot be requeued to wait for the lock")
        left = conflict.left(default=DEFAULT_BLOCKING_TIMEOUT)
        if left <= 0:
            return _waited_too_long(conflict)
        return Block(seconds=left)
    if conflict.can_requeue:
        return requeue
    is_timeout_near = requeue.countdown < conflict.delay  # lock_wait_timeout has shortened it
    if is_timeout_near:
        return Block(seconds=requeue.countdown)
    return Block(seconds=LONGEST_DELAY)  # the release wakes the run, so it need not look sooner


def _waited_too_long(conflict: Conflict) -> Fail:
    is_cut_short = conflict.waited >= conflict.longest_wait
    why = CUT_SHORT if is_cut_short else "its lock_wait_timeout has expired"
    return Fail(f"it gave up after waiting {conflict.waited:.1f} s, because {why}")


def requeue_delay(requeues: int) -> float:
    """Seconds until the next try: growing, and random so that many runs do not come at once."""
    longest = min(LONGEST_DELAY, SHORTEST_DELAY * 2.0 ** min(requeues, 30))
    return random.uniform(longest / 2, longest)


def names_for_callables() -> list[str]:
    """The names of the policies that a callable may return."""
    return [name for name, policy in POLICIES.items() if not policy.latest_wins]


def listed_policies() -> str:
    """The names of the policies, for error messages."""
    return ", ".join(repr(name) for name in POLICIES)
