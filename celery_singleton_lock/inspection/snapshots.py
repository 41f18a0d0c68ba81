"""A lock with all its holders, for the commands, the admin and the metrics."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from typing import NamedTuple

from ..app.task_pauses import TaskPause, find_task_pauses, is_lock, is_of_task
from ..errors import Holder
from ..locking.keys import is_wildcard, lock_name_of, lock_of_queued, wildcard_key
from ..locking.stores.base import LockStatus, Renewal, Seat
from ..locking.stores.limits import Limits, Override, RateUse, limit_in_force
from ..locking.stores.terms import PLAIN
from ..locking.stores.workflows import WorkflowStatus
from ..options.lock_options import LockOptions
from . import Locks


class LockSnapshot(NamedTuple):
    """The status of a lock, and its seats.

    Attributes:
        key: The lock key.
        holder: The holder that a row or a sentence is about. By default the oldest.
        waiting: How many runs wait for the lock.
        pause: Who has paused it.
        seats: All holders, the oldest first.
        limits: Its rates and overrides. Only :func:`with_limits` fills in this, ``tasks`` and
            ``shorter_pause``.
        tasks: The options of the tasks that have its lock name.
        workflows: Of those holders that are workflows.
        shorter_pause: If both the lock and its whole task are paused, the pause that ends first.
        renewals: How each of the holders renews the lock.
    """

    key: str
    holder: Holder | None
    waiting: int = 0
    pause: Holder | None = None
    seats: Sequence[Seat] = ()
    limits: Limits = Limits()
    tasks: Sequence[LockOptions] = ()
    workflows: Sequence[WorkflowStatus] = ()
    shorter_pause: Holder | None = None
    renewals: Mapping[Holder, Renewal] = {}

    @property
    def renewal(self) -> Renewal:
        """How ``holder`` renews the lock."""
        return self.renewals.get(self.holder, Renewal()) if self.holder else Renewal()

    @property
    def pauses(self) -> list[Holder]:
        """Its own pause and that of its task, the longer one first."""
        return [pause for pause in (self.pause, self.shorter_pause) if pause]

    @property
    def workflow(self) -> WorkflowStatus | None:
        """The workflow that ``holder`` stands for; ``None`` if that is an ordinary run."""
        token = self.holder.fencing_token if self.holder and self.holder.state == "held" else None
        return next((flow for flow in self.workflows if flow.fencing_token == token), None)

    @property
    def workers(self) -> list[str]:
        """Where ``holder`` runs, or who has paused the lock. Between two steps that is nowhere."""
        holder = self.holder or self.pause
        flow = self.workflow
        has_own_worker = flow is None or flow.is_first_run_on
        own = [holder.worker] if holder and has_own_worker else []
        steps = flow.running_steps if flow else ()
        return list(dict.fromkeys([*(step.worker for step in steps), *own]))

    @property
    def holders(self) -> list[Holder]:
        """All holders, the oldest first."""
        return [seat.holder for seat in self.seats]

    @property
    def own_limit(self) -> int:
        """How many runs the holders allow at once; 0 if there is no holder to say so."""
        return min((seat.limit for seat in self.seats), default=0)

    @property
    def is_exclusive(self) -> bool:
        """Whether its holder needs the whole lock. The 1 of a callable takes only a seat."""
        return self.own_limit == 1 and not any(callable(task.lock_limit) for task in self.tasks)

    @property
    def limit(self) -> int:
        """The limit in force, with any override; 0 if there is no holder."""
        return self.own_limit and self.in_force(self.own_limit)

    def in_force(self, own: int) -> int:
        """The limit ``own`` after any override. A fixed limit of 1 cannot be overridden."""
        is_fixed = own == 1 and not any(callable(task.lock_limit) for task in self.tasks)
        return own if is_fixed else limit_in_force(own, self.limits.limit_override)

    @property
    def is_shared(self) -> bool:
        """Whether each holder has one of several seats, or would have without an override."""
        return max(self.own_limit, self.limit, len(self.seats)) > 1

    @property
    def is_full(self) -> bool:
        """Whether its holders leave no room for another run."""
        return 0 < self.limit <= len(self.seats)

    @property
    def overrides(self) -> list[Override]:
        """The overrides that apply to it: its own, or else those of its whole task."""
        return [
            override
            for override in (self.limits.limit_override, self.limits.rate_override)
            if override
        ]

    @property
    def rates(self) -> list[RateUse]:
        """The rates in force. The store forgets those of a task one period after the last start."""
        known = list(dict.fromkeys(self.limits.rates))
        override = self.limits.rate_override
        if is_wildcard(self.key):
            return []
        count = len(override.value) if override and isinstance(override.value, tuple) else 0
        of_tasks = {task.terms.rates or () for task in self.tasks}
        is_replaced = override and not override.is_ceiling
        if is_replaced or len(self.limits.rates) > count or len(of_tasks) != 1:
            return known
        return list(dict.fromkeys([*known, *(RateUse(rate, 0, 0.0) for rate in of_tasks.pop())]))

    @property
    def tightest_rate(self) -> RateUse | None:
        """The rate that allows the next start last, or else has the fewest starts left."""
        return max(self.rates, key=lambda r: (r.next_in, r.used - r.rate.starts), default=None)

    @property
    def is_rate_limited(self) -> bool:
        """Whether a rate allows no start now."""
        return any(use.next_in for use in self.limits.rates)

    @property
    def is_in_use(self) -> bool:
        """Whether runs have it, wait for it, or have started within the period of its rate."""
        return bool(self.holder or self.waiting or any(use.used for use in self.limits.rates))

    @property
    def is_blocked(self) -> bool:
        """Whether it has a holder or a pause, or its rate allows no start."""
        return bool(self.holder or self.pause or self.is_rate_limited)

    def about(self, holder: Holder) -> LockSnapshot:
        """This lock with that holder as it is now; with ``None`` if it is no holder any more."""
        return self._replace(
            holder=next((current for current in self.holders if current == holder), None)
        )

    def per_holder(self) -> list[LockSnapshot]:
        """This lock once for each holder, or once if it has none."""
        return [self._replace(holder=holder) for holder in self.holders] or [self]


def with_seats(
    locks: Locks, statuses: Iterable[LockStatus], with_workflows: bool = True
) -> list[LockSnapshot]:
    """Ask the store for all holders of these locks."""
    found = list(statuses)
    keys = [status.key for status in found if status.holder]
    by_key = dict(zip(keys, locks._locks.store.seats_and_renewals(keys), strict=True))
    flows = dict(zip(keys, locks.workflows(keys), strict=True)) if with_workflows else {}
    return [
        _snapshot(status, by_key.get(status.key, ()), flows.get(status.key, ())) for status in found
    ]


def _snapshot(
    status: LockStatus, found: Sequence[tuple[Seat, Renewal]], flows: Sequence[WorkflowStatus]
) -> LockSnapshot:
    seats = [seat for seat, _ in found]
    oldest = seats[0].holder if seats else None  # the holder in `status` may have left since
    renewals = {seat.holder: renewal for seat, renewal in found}
    return LockSnapshot(
        status.key, oldest, status.waiting, status.pause, seats, workflows=flows, renewals=renewals
    )


def with_limits(locks: Locks, found: Iterable[LockSnapshot]) -> list[LockSnapshot]:
    """Ask the store for the rates, overrides and second pauses of the locks that can have any."""
    tasks_with_lock_name = cache(locks._task_pauses.tasks_with_lock_name)
    found = list(found)
    pauses = locks._locks.store.pauses([status.key for status in found if status.pause])

    def with_tasks(status: LockSnapshot) -> LockSnapshot:
        is_of_whole_task = is_of_task(status.pause)
        others = (one for one in pauses.get(status.key, ()) if is_of_task(one) != is_of_whole_task)
        tasks = tasks_with_lock_name(lock_name_of(status.key))
        return status._replace(tasks=tasks, shorter_pause=next(others, None))

    found = list(map(with_tasks, found))
    keys = [status.key for status in found if not _is_plain(status)]
    by_key = dict(zip(keys, locks.limits(keys), strict=True))
    return [status._replace(limits=by_key.get(status.key, Limits())) for status in found]


def _is_plain(status: LockSnapshot) -> bool:
    """Whether one run holds the lock, and its tasks have neither a limit nor a rate."""
    return status.own_limit == 1 and {task.terms for task in status.tasks} == {PLAIN}


def shown_keys(statuses: Iterable[LockStatus]) -> dict[str, str]:
    """Each key → the one that people see. A queued call stands for its lock, if that is unused."""
    locks = {status.key: lock_of_queued(status.key) for status in statuses}
    return {key: key if lock in locks else lock for key, lock in locks.items()}


def lock_snapshot(locks: Locks, key: str) -> LockSnapshot:
    """One lock, as it is now."""
    return with_limits(locks, with_seats(locks, [locks.status(key)]))[0]


def survey(locks: Locks) -> tuple[list[LockStatus], list[TaskPause], list[LockSnapshot]]:
    """Look through the store once.

    Returns the locks without their seats, which cost a script for each lock; the pauses of whole
    tasks; and a lock with the digest ``*`` for each task that has an override as a whole.
    """
    found = list(locks._statuses())
    names = sorted({lock_name_of(status.key) for status in found if is_wildcard(status.key)})
    tasks = (LockSnapshot(wildcard_key(locks.key_prefix, name), None) for name in names)
    limited = [task for task in with_limits(locks, tasks) if task.overrides]
    return list(filter(is_lock, found)), find_task_pauses(found), limited
