"""What a store can do. If you write your own, test it with ``testing.store_suite``.

A store gets a lock key, an owner token and a ttl, and answers with plain data. It knows no
policy, no task and no thread. Every method is idempotent per owner token, so a call whose reply
was lost can be repeated. A value that cannot be sent raises ``ValueError``, not ``StoreError``.
"""

from __future__ import annotations

import os
import re
import secrets
import time
from abc import ABC, abstractmethod
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from ...errors import Holder


class WrongSpellingError(ValueError):
    """A URL that is nearly right. The message says what to write, and never quotes the URL."""


class Claimant(NamedTuple):
    """How a run identifies itself when it asks for a lock. Other runs that ask get to see it.

    Attributes:
        task_id: The task id of the run; empty for code that is no task.
        worker: The Celery node name, or the host name outside a worker.
        pid: The process that runs the body.
        call: Digest of the call with all its arguments; empty where it is not needed. It is
            prefixed with :data:`UNSTORED` if the run's outcome will not be stored, and with
            :data:`UNSURE` if its message may expire.
    """

    task_id: str
    worker: str
    pid: int
    call: str = ""


class Attempt(Claimant):
    """A claimant that also says which call it belongs to, because callers may reuse a task id.

    If a lock is kept after a run, the same task id alone does not let an attempt take it. It also
    has to continue that run, or to come from the same message. If one of the two is a plain
    :class:`Claimant`, the task id is enough.

    These are attributes and not fields, because users' stores unpack a claimant into four values.

    Attributes:
        message: Identifies its message, or is :data:`CONTINUED` for a retry or a replacement.
        period: Its minimum hold in seconds. If it takes a kept lock after that time is over, its
            ``since`` is now, so that a new period begins.
    """

    message: str
    period: float

    @classmethod
    def of(cls, claimant: Claimant, message: str, period: float) -> Attempt:
        """The same claimant, with these attributes."""
        attempt = cls(*claimant)
        attempt.message, attempt.period = message, period
        return attempt


class Claim(NamedTuple):
    """What the store needs to renew a lock.

    Attributes:
        key: The lock key.
        owner_token: The secret of the execution that holds the lock.
        ttl: Seconds that the lock shall live from now on.
    """

    key: str
    owner_token: str
    ttl: float


class Place(NamedTuple):
    """Where a run stands in a lock's line, first come first served.

    Attributes:
        number: Its number in line; lower numbers come first. 0 asks for the place that this owner
            token has already, or else for a new one at the end.
        served: The line's count of runs that got the lock, as it was when this run joined.
        due_in: How the run waits. ``None``: it is awake, and the lock can be handed to it. Above 0:
            it is in its queue, and asks again after so many seconds. 0.0: it is on its way to where
            it will wait, so it only gets a number, and other runs do not give way to it yet.
    """

    number: int = 0
    served: int = 0
    due_in: float | None = None


class ParkedRun(NamedTuple):
    """A run that a worker's main process holds back until its lock is handed to it.

    The field names are a wire format: the Redis store sends them as JSON keys to its scripts.

    Attributes:
        number: Its place in line: when it came, in µs since the epoch.
        owner_token: The secret of its execution.
        task_id: Its task id.
        call: Digest of its call, with the prefixes that :class:`Claimant` describes.
    """

    number: int
    owner_token: str
    task_id: str
    call: str = ""


class Parked(NamedTuple):
    """The runs that one worker's main process holds back for one lock.

    Attributes:
        key: The lock key.
        mailbox: Name of the process. The store posts there which run has got the lock: see
            :meth:`LockStore.await_call`.
        worker: The worker's name, for people.
        pid: The process id.
        runs: The first of the runs, by number. If empty, the process leaves the line.
        is_one_on_its_way: Whether another run of the process is about to take the lock. If the lock
            is free now, it is left for that run.
        in_all: How many runs wait in the process, including those not in ``runs``; 0: only these.
    """

    key: str
    mailbox: str
    worker: str
    pid: int
    runs: Sequence[ParkedRun]
    is_one_on_its_way: bool = False
    in_all: int = 0


class Doze(NamedTuple):
    """The answer to ``park_and_doze`` for one lock.

    Attributes:
        seconds: For how long the process need not report its runs again; 0.0 if it stays alert.
        is_paused: Whether an operator has paused the lock.
        holder: If it dozes: who has the lock, with state and ttl; ``None`` if it is free.
    """

    seconds: float = 0.0
    is_paused: bool = False
    holder: Holder | None = None


class Generation(NamedTuple):
    """How new a run of a task is, under ``"rerun"``: among waiting runs, only the newest counts.

    Attributes:
        task_name: The task.
        number: When the run was published, in µs since the epoch. If it is 0, or later than now by
            the store's clock, the time of its arrival counts.
        may_expire: Whether its message may expire before it runs. The lock is never kept for such a
            run: if older runs gave way to it and it then expired, no update would run at all.
    """

    task_name: str
    number: int = 0
    may_expire: bool = False


class DelayedCall(NamedTuple):
    """A call with a countdown, under ``"debounce"``.

    When it is due, it gives way to the newest call that was noted, if all of these are true:

    - That call is newer, was not revoked, and is due within :attr:`soon` seconds.
    - That call starts within :attr:`longest` seconds after the first call gave way.
    - This call is not the last one that was let through. Else a copy of it may be running (R5).

    Attributes:
        key: The lock key.
        task_name: The task. Calls of other tasks with the same lock do not count.
        generation: When it was published, in µs since the epoch by its caller's clock.
        claimant: Its task id, and the worker that has received it.
        countdown: Seconds from its publish until it is due.
        due_in: Seconds from now until it is due; 0.0 if it is.
    """

    key: str
    task_name: str
    generation: int
    claimant: Claimant
    countdown: float
    due_in: float = 0.0

    @property
    def soon(self) -> float:
        """One countdown, and a second for clocks that differ."""
        return self.countdown + 1.0

    @property
    def longest(self) -> float:
        """What is left of :data:`MOST_COUNTDOWNS` when this call is due."""
        return (MOST_COUNTDOWNS - 1) * self.countdown


class Reserved(NamedTuple):
    """A reservation that lies beside the lock: one run may wait in the queue while another runs.

    Attributes:
        key: The key of the reservation.
        seconds: How long the reservation lives after each time that its run is requeued.
    """

    key: str
    seconds: float


class Mark(NamedTuple):
    """Says that the run of a message has succeeded, so that another copy of it does not run.

    Attributes:
        key: The key of the mark: one for all copies of a message.
        seconds: How long the mark lives: about as long as the broker may deliver a copy.
        is_needed: Whether to leave the mark in any case. Otherwise the store leaves it only if a
            copy of the message asked for the lock during the run.
    """

    key: str
    seconds: float = 0.0
    is_needed: bool = False


class LockRequest(NamedTuple):
    """What a run asks for when it asks for a lock.

    Attributes:
        key: The lock key.
        owner_token: The secret of the asking execution.
        ttl: Seconds that the lock shall live.
        claimant: What other runs get to know about this one.
        place: Where to wait in line if the lock is refused; ``None``: nowhere. A run never waits in
            line for a lock that is held under its own task id.
        reserved: This run's reservation. The store deletes it when the run gets the lock, and
            prolongs it when the lock is refused. A reservation of another run is left alone.
        generation: Refuse the lock if a newer run of the same task has had it already. The newest
            run that was refused, and cannot expire, gets the lock after its release: the lock is
            kept until that run asks again, and the run does not wait in line. Recorded generations
            that are later than now by the store's clock do not count: that clock has stepped back.
        mark: Refuse the lock if this mark is there.
    """

    key: str
    owner_token: str
    ttl: float
    claimant: Claimant
    place: Place | None = None
    reserved: Reserved | None = None
    generation: Generation | None = None
    mark: Mark | None = None

    @property
    def claim(self) -> Claim:
        """What the store needs to renew the lock."""
        return Claim(self.key, self.owner_token, self.ttl)


class Reservation(NamedTuple):
    """The answer to ``reserve``.

    Attributes:
        is_reserved: Whether the lock is reserved for the asking task id now.
        holder: Who has the lock or the reservation now: the asking run, or another one.
        is_running: Whether the holder has taken the lock, so its body runs or has just ended.
        is_same_call: Whether holder and asking run are the same call, if both gave their digest.
        is_over: Whether the holder's last run has ended, and the lock is only kept for some time
            after it.
        is_stored: Whether the holder's outcome will be stored. True if it did not say.
        is_sure: Whether the holder will run: its message does not expire. True if it did not say.
        kept_since: If the lock is kept for a run that is in its queue: since when, in seconds since
            the epoch by the store's clock. Else 0.0.
    """

    is_reserved: bool
    holder: Holder
    is_running: bool = False
    is_same_call: bool = False
    is_over: bool = False
    is_stored: bool = True
    is_sure: bool = True
    kept_since: float = 0.0


class Acquisition(NamedTuple):
    """The answer to ``acquire``.

    Attributes:
        is_acquired: Whether the asking run has the lock now.
        holder: Who has the lock now: the asking run, or another one. If a free lock is left for a
            run in line, that run, with no fencing token yet.
        epoch: If acquired: identifies the store's data. If the store shows another epoch later, it
            has lost data since; see :meth:`LockStore.restore`.
        place: If refused: where the asking run stands in line now, if it asked for a place.
        seen: How many runs got the lock since the asking run joined the line. Only those count that
            got it while some run was waiting in its queue.
        look_in: If refused: seconds after which the lock may be free without any run being woken.
            Ask again then.
        is_kept: Whether the lock is kept although no run has it: for a minimum time, or for a run
            that is in its queue.
        is_holder_queued: Whether the holder is in its queue: the lock is kept for its retry, or was
            reserved for it.
        is_same_call: Whether holder and asking run are the same call, if both gave their digest.
        generation: The number of the asking run's generation, if it gave one.
        is_newest: If refused: whether no newer run of the task waits for the lock. The lock will be
            kept for this run then, unless its message may expire or a newer run asks meanwhile.
        is_superseded: Whether the lock was refused because a newer run has had it. ``holder`` is
            that newer run.
        is_done: Whether the lock was refused because a copy of the run's message has succeeded
            already. The asking run has left the line, and all other fields are unset.
        is_paused: Whether the lock was refused because an operator has paused it; see
            :meth:`LockStore.pause`.
        kept_since: If the lock is kept for a run in its queue: since when, in seconds since the
            epoch by the store's clock. Else 0.0.
        is_stored: If the lock is kept for a run in its queue: whether its outcome will be stored.
        pause: If the lock was refused because another run has it, and is paused as well: that
            pause, with the seconds left.
        is_first: If refused, and ``seen`` has reached :data:`MOST_PASSES`: whether no earlier run
            waits in line.
    """

    is_acquired: bool
    holder: Holder
    epoch: str = ""
    place: Place | None = None
    seen: int = 0
    look_in: float = 0.0
    is_kept: bool = False
    is_holder_queued: bool = False
    is_same_call: bool = False
    generation: int = 0
    is_newest: bool = False
    is_superseded: bool = False
    is_done: bool = False
    is_paused: bool = False
    kept_since: float = 0.0
    is_stored: bool = True
    pause: Holder | None = None
    is_first: bool = False


class LockStatus(NamedTuple):
    """One lock that is held, kept, paused or waited for, as people see it.

    Attributes:
        key: The lock key. For a reservation that lies beside its lock, the reservation's key.
        holder: Who has the lock, with state and ttl; ``None`` if it is free. If several runs have
            it, the one that took it first.
        waiting: How many runs wait for it: held back by their worker, awake, or in their queue.
            Runs that died within the last seconds may still count.
        pause: If an operator has paused the lock: who and why, as a holder whose state is
            ``"paused"``. A run that has the lock already keeps it until the run ends.
    """

    key: str
    holder: Holder | None
    waiting: int = 0
    pause: Holder | None = None


class Seat(NamedTuple):
    """One of the holders of a lock.

    Attributes:
        holder: The run, with state and ttl.
        limit: How many runs it allows at once, itself included: its ``lock_limit``.
    """

    holder: Holder
    limit: int = 1


class Waiter(NamedTuple):
    """A run that waits for a lock, as people see it.

    Attributes:
        task_id: The task id of the run; empty for code that is no task.
        worker: Its worker, or the host name outside a worker.
        pid: The process that it waits in, or was in last.
        since: Since when it waits, in seconds since the epoch.
        state: ``"parked"``: held back by its worker, without a slot; ``"awake"``: in its slot, or
            in code that is no task; ``"queued"``: in its queue, for a moment.
        behind: How many more runs of the same worker wait right behind it. The store knows only
            their number.
    """

    task_id: str
    worker: str
    pid: int
    since: float
    state: str
    behind: int = 0


#: The holder in an answer that names none.
NO_HOLDER = Holder("", "", 0, 0.0, 0)
#: In place of the message of an :class:`Attempt` that continues an earlier one.
CONTINUED = "*"
#: In place of a number of replicas: every connected replica has to confirm a lock.
ALL_REPLICAS = -1
#: Prefix of a call's digest if the run's outcome will not be stored. Comparisons ignore it.
UNSTORED = "-"
#: Prefix of a call's digest if the run's message may expire. It follows :data:`UNSTORED`, and
#: comparisons ignore it, too.
UNSURE = "~"
#: Seconds. A run that waits awake, or a process that holds runs back, loses its place if it does
#: not ask again within this time. If it dozes, the time counts from the end of its doze.
PLACE_LIVES = 2.0
#: From :meth:`LockStore.await_call`, in place of an owner token: the doze for this lock is over.
ROUSED = "!"
#: Seconds. A run that waits in its queue loses its place if it is so late to ask again.
DUE_FOR = 2.0
#: Seconds that a waiting run has to take a lock which was handed to it.
HANDED_OVER_FOR = 2.0
#: Seconds. If a kept lock expires within this time, the store announces that to the first run in
#: line. Longer than a waiting run takes to ask again, so that no expiry is missed.
ANNOUNCED_WITHIN = PLACE_LIVES / 2
#: Seconds that a lock is kept for the newest run that was refused under "rerun".
FOLLOW_UP_FOR = 10.0
#: How many later runs may overtake a run that waits in its queue. Then the lock is left for it.
MOST_PASSES = 3
#: How many later runs may overtake it in all. Between the two limits, only a run may do so that has
#: itself been overtaken :data:`MOST_PASSES` times.
MOST_PASSES_IN_ALL = 6


#: Seconds that a line's count of served runs is kept. Longer than a requeued run usually waits for
#: a free slot.
SERVED_LIVES = 600.0
#: Seconds that the newest run of a task is remembered under "rerun". Longer than an older run is
#: likely to be still on its way.
NEWEST_LIVES = 3600.0
#: Under "debounce", a call runs at the latest so many countdowns after the first of its burst.
MOST_COUNTDOWNS = 10

_WITH_LIMIT = re.compile(r"([1-9][0-9]*)\.[^.]*")


def limit_in(owner_token: str) -> int:
    """How many runs this owner allows at once: 3 for ``"3.<hex>"``, and 1 for ``"<hex>"``."""
    found = "." in owner_token and _WITH_LIMIT.fullmatch(owner_token)
    return int(found[1]) if found else 1


def announced_in(word: str) -> float | None:
    """The seconds in an announcement from :meth:`LockStore.await_call`; ``None`` for a token."""
    return int(word[1:]) / 1000 if word[:1] == "+" and word[1:].isdecimal() else None


def is_same_call(one: str, other: str) -> bool:
    """Whether two digests are of the same call, ignoring flag prefixes; false if one is empty."""
    return one.lstrip(UNSTORED + UNSURE) == other.lstrip(UNSTORED + UNSURE) != ""


class LockStore(ABC):
    """Where locks live, and which runs wait in line for them.

    A lock that is released is handed to the first run in its line that is awake. That run has
    :data:`HANDED_OVER_FOR` seconds to ``acquire`` it, which gives it the lock for the ttl.

    A run that waits in its queue cannot be handed a lock, so later runs may overtake it. Three
    rules keep it from waiting for ever. They apply to the first run among those in their queue:

    - Once :data:`MOST_PASSES` runs have overtaken it, a free lock is left for it. Only a run that
      was overtaken as often itself may still take the lock.
    - Once :data:`MOST_PASSES_IN_ALL` runs have overtaken it, no later run may.
    - If it is due to ask again, a run that is new in line gives way to it.

    This ends when the run asks for the lock, or when its place lapses.

    In a store that :attr:`knows_limits`, several runs can have one lock. Each has a seat, which is
    held, handed over, kept and restored as a lock is. Four more rules apply:

    - A run gets a seat if all seats together stay within its own limit, and within the limit of
      each other seat. :func:`limit_in` reads the limit from an owner token.
    - Free seats go to the first runs in line, and never past a run that does not fit.
    - A run in its queue has one seat left for it, and not the whole lock.
    - A task id has one seat at most.

    Every method raises :class:`~celery_singleton_lock.errors.StoreError` if the store does not
    answer. What was asked may or may not have happened then.
    """

    #: Whether two processes that use this store see each other's locks.
    is_shared_between_processes: bool
    #: Whether several runs can have one lock. If not, a ``lock_limit`` above 1 is an error.
    knows_limits = False
    #: Whether the pause of a key with ``*`` as its digest holds for all locks of that name and
    #: bucket. If not, the pause of a whole task is an error.
    knows_wildcards = False

    @classmethod
    @abstractmethod
    def from_url(cls, url: str) -> LockStore:
        """The store at the address ``singleton_store_url``. It does not connect yet.

        The scheme of the URL may be the dotted path of your own class, as in
        ``shop.locks.SlowStore://host``. Each process makes its own store.

        Raises:
            ValueError: The URL makes no sense. The message is not shown: it may quote a password.
        """

    @abstractmethod
    def acquire(self, request: LockRequest) -> Acquisition:
        """Take the lock if it is free and no earlier run in line is to have it.

        An owner that has the lock already gets the same fencing token again, and the full ttl. If
        it asks from another process, its run was started again, so it gets a new fencing token. A
        lock that is kept after its release is free only for the task id that it is kept for. A run
        that is refused waits in line if it asks for a place.
        """

    @abstractmethod
    def await_turn(self, key: str, owner_token: str, seconds: float) -> None:
        """Sleep until the lock is handed to this owner, for ``seconds`` at most.

        It may return early. Ask with ``acquire`` whether the lock is yours.
        """

    @abstractmethod
    def park(self, parked: Sequence[Parked]) -> Collection[str] | None:
        """Have runs that a process holds back wait in line, for :data:`PLACE_LIVES` seconds.

        When the lock is free, the store hands it to the first of these runs, as if that run was
        awake. The process gets the run's owner token from :meth:`await_call`. The next run then
        takes the first one's place. Each report replaces the process's last report for that lock.

        Returns:
            The keys of the locks that an operator has paused; ``None`` if the store cannot tell.
        """

    def park_and_doze(self, parked: Sequence[Parked]) -> Mapping[str, Doze]:
        """As :meth:`park`, but the store may let the process doze, and keep its place for longer.

        Thousands of processes can wait then without keeping the store busy. Any word about the
        lock from :meth:`await_call` ends the doze. By default, no process dozes.

        Returns:
            Lock key → the answer. It is left out if the lock is not paused, and there is no doze.
        """
        return dict.fromkeys(self.park(parked) or (), Doze(is_paused=True))

    def doze_on(self, name: str, dozes: Mapping[str, Doze]) -> Mapping[str, float]:
        """Repeat the last dozes of the process ``name``, whose waiting runs have not changed.

        Returns:
            Lock key → seconds for which it dozes on. For other locks, it has to report its runs.
        """
        return {}

    def doze(self, key: str, owner_token: str, seconds: float) -> bool:
        """As :meth:`await_turn`, but keep the run's place for as long as it sleeps.

        Returns:
            False if the run has not slept, because it has to stay alert. That is the default.
        """
        return False

    def rouse(self, key: str) -> None:
        """End the dozes of the first processes that wait for this lock."""
        return

    @abstractmethod
    def await_call(self, box: str, seconds: float) -> tuple[str, str] | None:
        """Sleep until a lock is handed to a run that this process holds back.

        Args:
            box: The name of the process's queue of hand-overs, from :meth:`box_of`.
            seconds: How long at most.

        Returns:
            The lock key and the run's owner token; ``None`` if no lock was handed over. In place of
            the token, a store may announce in how many ms a kept lock expires, as in ``"+250"``.
            The process then reports its runs again at that time. See also :data:`ROUSED`.
        """

    def box_of(self, mailbox: str, key: str) -> str:
        """The name of the queue in which a process learns that one of its runs has got this lock.

        ``mailbox`` names the process, which reads the queue with :meth:`await_call`. One queue may
        serve many locks.
        """
        return mailbox

    @abstractmethod
    def renew_many(self, claims: Sequence[Claim]) -> list[bool]:
        """Set the remaining life of each lock back to its ttl where the claimant still owns it.

        Returns:
            One answer per claim, in order: False when the lock has expired or another run holds
            it. A lock is never re-created: a lost lease stays lost.
        """

    def renew(self, key: str, owner_token: str, ttl: float) -> bool:
        """Set a lock's remaining life back to ``ttl``. False if it is not this owner's any more."""
        return self.renew_many([Claim(key, owner_token, ttl)])[0]

    @abstractmethod
    def release(
        self,
        key: str,
        owner_token: str,
        at_least_for: float = 0.0,
        may_wait: bool = False,
        mark: Mark | None = None,
    ) -> bool:
        """Release the lock if the caller still owns it, and leave the line.

        The lock then goes to the next run in line, or is free. There are two exceptions, in which
        the lock is kept, and only a run of the same task id can take it:

        - It is promised to a retry: see :meth:`hold`.
        - Less than ``at_least_for`` seconds have passed since the first attempt took it.

        Args:
            key: The lock key.
            owner_token: The secret of the execution that has the lock.
            at_least_for: Minimum time in seconds to keep the lock.
            may_wait: Whether the caller may be waiting in line. False saves the store some work.
            mark: The run has succeeded, so leave this mark.

        Returns:
            False if the lock was not the caller's any more. It was not changed then.
        """

    def count_start(self, name: str, owner_token: str, seconds: float) -> int:
        """Count how often a run was started that may kill its worker each time.

        Args:
            name: Identifies the run's message, on whichever worker it arrives.
            owner_token: The secret of this execution. It counts once, however often it is sent.
            seconds: How long all starts are remembered from now on.

        Returns:
            How many starts there were, including this one; 0 if the store does not count them.
        """
        return 0

    def note_delayed(self, call: DelayedCall, is_revoked: bool = False) -> None:
        """Remember that a worker has this call, or has revoked it, unless a newer one was noted."""
        return

    def newer_delayed(self, call: DelayedCall) -> Holder | None:
        """The newer call that this one gives way to, now that it is due; ``None`` if it is to run.

        If a store notes no calls, all of them run as they do under ``"rerun"``.
        """
        return None

    @abstractmethod
    def decline(self, key: str, owner_token: str) -> bool:
        """Pass on a lock that was handed to this owner, if the owner has not taken it yet.

        Returns:
            False if the owner has taken the lock, or if it is another run's. Nothing was changed.
        """

    @abstractmethod
    def hold(self, key: str, owner_token: str, seconds: float) -> bool:
        """Promise the lock to the run's next attempt: keep it for ``seconds`` after its release.

        0.0 cancels the promise. It also ends when the next attempt takes the lock.

        Returns:
            False if the lock was not the caller's any more. Nothing was changed then.
        """

    @abstractmethod
    def reserve(self, key: str, claimant: Claimant, seconds: float) -> Reservation:
        """Reserve a free lock for a run that is about to be published, for ``seconds``.

        Only a run of that task id can take the lock. Asking again renews the full time. A run that
        waits in line and could have the lock comes first.
        """

    @abstractmethod
    def cancel(
        self, key: str, task_id: str, at_least_for: float = 0.0, place: Place | None = None
    ) -> bool:
        """Free a lock that is kept for a run that will not come, or promised to it as the next.

        If the run has had the lock before, its minimum hold ``at_least_for`` still applies; see
        :meth:`release`. The run also leaves ``place``, if that belongs to its task id.

        Returns:
            False if the lock is neither kept for that task id nor promised to it, or if a run of it
            holds the lock. The lock was not changed then.
        """

    def server_of(self, key: str) -> str:
        """Identifies the server that keeps the lock; empty if it is not known.

        It changes after a failover and after a restart. All locks of one server are renewed in one
        round trip.
        """
        return ""

    def outlived(self, key: str, since: float) -> float | None:
        """How long ago the lock's server restarted, if it has done so after ``since``.

        A lock that was kept before the restart may have come back with an old snapshot, although
        the run that it was kept for has ended.

        Args:
            key: The lock key.
            since: Seconds since the epoch, by the store's clock.

        Returns:
            Seconds since the restart. 0.0 if the server may have got its data from another server
            after that. ``None`` if no restart is known.
        """
        return None

    def is_same_server(self, key: str, other: str) -> bool:
        """Whether one server keeps both locks, as far as :meth:`server_of` knows."""
        return self.server_of(key) == self.server_of(other)

    @abstractmethod
    def restore(
        self, key: str, owner_token: str, ttl: float, holder: Holder, epoch: str, server: str = ""
    ) -> str | None:
        """Put back a lock that the store has lost although its run goes on.

        The store does so only if both are true:

        - It has lost data since the lock was taken, or another server has taken over, or the same
          server has restarted.
        - The lock is free, or its key has the data from before the lock was taken.

        A lock that expired or was released stays free. The caller has to know that its run goes on,
        and that no other run could have had the lock meanwhile.

        Args:
            key: The lock key.
            owner_token: The secret of the execution that had the lock.
            ttl: Seconds that the lock shall live from now on.
            holder: As ``acquire`` returned it. The lock keeps its fencing token, and later ones are
                higher.
            epoch: As ``acquire``, or the last ``restore``, returned it.
            server: What :meth:`server_of` returned when the lock was last confirmed.

        Returns:
            The store's epoch now; ``None`` if the lock was not put back.
        """

    def holder(self, key: str) -> Holder | None:
        """Who has the lock, or else who has paused it; ``None`` if it is free."""
        status = self.status(key)
        return status.holder or status.pause

    @abstractmethod
    def status(self, key: str) -> LockStatus:
        """Who has the lock, and how many runs wait for it."""

    def seats(self, keys: Sequence[str]) -> list[list[Seat]]:
        """All holders of each of these locks, in the order in which they took it."""
        holders = (self.status(key).holder for key in keys)
        return [[Seat(holder)] if holder else [] for holder in holders]

    @abstractmethod
    def statuses(self, prefix: str) -> Iterator[LockStatus]:
        """All locks that are held, kept, paused or waited for, in any order.

        This takes a while, and runs go on meanwhile. A lock that changes hands may be shown as it
        was before or after. A lock that is taken or released meanwhile may be missing.

        Args:
            prefix: What the lock keys begin with.
        """

    @abstractmethod
    def lines(self, keys: Sequence[str]) -> list[list[Waiter]]:
        """The runs that wait for each of these locks, in the order in which they came."""

    @abstractmethod
    def force_release(self, key: str, holder: Holder) -> bool:
        """Release a lock that another process holds. The lock goes to the next run in line.

        The holder is not stopped. It notices the loss at its next renewal. Until then, its fencing
        token tells its writes from those of the next run.

        Returns:
            False if ``holder`` does not have the lock (any more). Nothing was changed then.
        """

    @abstractmethod
    def pause(self, key: str, worker: str, pid: int, seconds: float) -> None:
        """Keep runs from taking the lock for some time. A run that has it already may finish.

        Locks can still be reserved, and waiting runs keep their places in line. A run that was
        handed the lock just before should be refused too. A new pause replaces the last one.

        Args:
            key: The lock key.
            worker: Who pauses the lock, and why, for people.
            pid: The process that asks for the pause.
            seconds: How long at most.
        """

    @abstractmethod
    def resume(self, key: str) -> bool:
        """End a pause. If the lock is free, it goes to the next run in line.

        Returns:
            False if the lock was not paused.
        """

    def check(self, key: str) -> float:
        """Test the store: take, renew, hand over and release a lock on ``key``.

        Args:
            key: A key that is not used for anything else.

        Returns:
            Seconds by which the store's clock is ahead of this machine's.

        Raises:
            StoreError: The store cannot keep locks for us.
        """
        first, second = secrets.token_hex(16), secrets.token_hex(16)
        claimant = Claimant("", "check", os.getpid())
        taken = self.acquire(LockRequest(key, first, 10.0, claimant))
        ahead = taken.holder.since - time.time()
        self.renew(key, first, 10.0)
        place = self.acquire(LockRequest(key, second, 10.0, claimant, Place())).place
        self.release(key, first)
        if place:
            self.await_turn(key, second, 1.0)
        self.release(key, second, may_wait=True)
        return ahead

    def agree(self, keys: Sequence[str]) -> None:
        """Check that no newer release has written to these buckets in a format unknown to this one.

        Args:
            keys: One key of each bucket.

        Raises:
            ConfigurationError: A newer release has, so this one would misread its locks.
            StoreError: The store did not answer.
        """
        return

    def concerns(self) -> list[str]:
        """Warnings about the store's set-up that may cost locks although :meth:`check` passes."""
        return []

    @abstractmethod
    def close(self) -> None:
        """Close all connections. A later call connects again."""

    @abstractmethod
    def __str__(self) -> str:
        """The store's address, for people and without a password."""
