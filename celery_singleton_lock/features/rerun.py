"""``on_conflict="rerun"``: of the calls that come during a run, only the newest runs after it.

Each message says when it was published: its generation. If a run finds the lock held, the store
compares that time with the newest one of its task. Only the newest run is requeued, and the release
keeps the lock for it. The store also remembers the newest run that has had the lock, so an older
one that comes late is skipped even if the lock is free.

If the holder's worker dies, the store forgets which run is the newest, and the requeued runs
compare their generations again. That comparison has to be atomic with the grant, so it is part of
``acquire``: see ``LockRequest.generation``.
"""

from __future__ import annotations

import time
from typing import Any

from ..app.locks import AppLocks
from ..body.run import Run
from ..body.start import RunHooks
from ..locking.stores.base import Generation, LockRequest
from ..messages.headers import CALLERS_KEY, GENERATION, read_generation, read_lock_key
from ..options.lock_options import LockOptions
from ..options.policies import SHORTEST_DELAY, Conflict, Outcome, Policy, Requeue, Skip
from ..options.registry import Feature
from ..publishing.reservations import Call, PublishHooks


class Rerun(Feature, Policy, PublishHooks, RunHooks):
    """One further run is enough, with the newest arguments: the others end at once."""

    name = "rerun"
    key_kinds: tuple[str, ...] = ("newest",)
    latest_wins = True

    def warnings(self, task_class: Any, options: LockOptions) -> list[str]:
        if task_class.acks_late and task_class.reject_on_worker_lost:
            return []
        return [
            f"Task {options.task_name} has on_conflict={self.name!r}, so its newest call must "
            "run, but that call is lost if its worker crashes. Set acks_late=True and "
            "reject_on_worker_lost=True so that the broker redelivers it"
        ]

    def on_publish(self, call: Call, headers: dict[str, Any]) -> None:
        headers.setdefault(GENERATION, time.time_ns() // 1000)  # a retry has its first attempt's

    def lock_request(self, run: Run, request: LockRequest) -> LockRequest:
        generation = Generation(run.task.name, read_generation(run.headers), run.may_expire)
        return request._replace(generation=generation)

    def decide(self, conflict: Conflict) -> Outcome:
        return Requeue(conflict.delay) if conflict.is_newest else Skip()

    def delay_during_hold(self, delay: float, left: float, min_hold: float) -> float:
        # The store forgets the newest run when the lock expires. So come once before that: an
        # outdated run is skipped then, and does not race with the newest one.
        return min(delay, left - SHORTEST_DELAY if left > 2 * SHORTEST_DELAY else left)


def send_callers_key(call: Call, headers: dict[str, Any]) -> None:
    """Have :func:`key_in_main_process` find the lock key of this call."""
    if callable(call.options.lock_args):
        headers[CALLERS_KEY] = call.key


def key_in_main_process(request: Any) -> str | None:
    """The lock key of a call that a worker has received; ``None`` if only its run can derive it."""
    delivery, prefix = request.delivery, AppLocks.of(request.app).address.key_prefix
    callers_key = read_lock_key(delivery.headers, CALLERS_KEY, request.lock_options.lock_name)
    return delivery.key or (callers_key and prefix + callers_key) or None
