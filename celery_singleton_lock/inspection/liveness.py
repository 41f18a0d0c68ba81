"""Whether the run that has a lock is still alive: by its worker's answer and its renewals."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from typing import Any

from celery.exceptions import CeleryCommandException

from ..errors import Holder
from ..locking.renewal import RENEW_AFTER
from ..locking.stores.scripts.constants import SILENT_AFTER
from ..locking.stores.workflows import WorkflowStatus
from ..worker.remote_command import why_no_remote_control
from . import Locks
from .descriptions import as_data, describe_no_worker, describe_steps, span
from .layout import lines
from .remote import ask_workers, is_any_worker_running
from .snapshots import LockSnapshot
from .workflows import WAITS, find_queued_steps

# What may be known of a run.
RUNS = "runs"  # it is alive
DEAD = "dead"  # its worker is dead
SILENT = "silent"  # its worker does not answer, and may be busy or dead
GONE = "gone"  # its worker answers, and does not run it
UNKNOWN = "unknown"  # nobody can be asked
#: Workers have no remote control, and the run has missed no renewal of its lock.
RENEWS = "renews"
#: The run held its lock when that was read, and has released it since.
ENDED = "ended"
#: For this part of its ttl, a holder that counts as dead is not released. It may only be frozen,
#: and would then overlap with the next one. The user has chosen the ttl for such freezes.
FROZEN_FOR = 0.5
#: Seconds between two looks at a lock whose worker does not answer.
POLL_INTERVAL = 0.5
#: What a command adds if it cannot ask the workers whether the holders are alive.
BY_RENEWALS = "A holder counts as alive as long as it keeps renewing its lock"


class RunStates:
    """Finds out whether the holders of these locks still run. Asks their workers once, when made.

    Args:
        app: The app.
        found: The locks, each with the ``holder`` to ask about.
        seconds: How long workers have to answer.
    """

    def __init__(self, app: Any, found: Iterable[LockSnapshot], seconds: float) -> None:
        self._app = app
        self._seconds = seconds
        found = list(found)
        began_at = time.monotonic()
        runs = [
            status for status in found if not status.workflow or status.workflow.is_first_run_on
        ]
        holders = [
            status.holder for status in runs if status.holder and status.holder.state == "held"
        ]
        asked = [holder for holder in holders if holder.task_id]
        workers = [holder.worker for holder in asked]
        ids = [holder.task_id for holder in asked]
        self._answers: dict[str, Any] = {}
        self._revoked: dict[str, Any] = {}
        self._has_asked = True
        self._can_ask = not why_no_remote_control(app)
        if ids:
            try:
                self._answers = ask_workers(app, "query_task", seconds, workers, ids=ids)
                # Celery forgets a run as soon as it has sent it the signal of "terminate", although
                # the run may survive that.
                in_doubt = [holder.worker for holder in asked if self._is_denied(holder)]
                self._revoked = ask_workers(app, "revoked", seconds, in_doubt)
            except CeleryCommandException:  # without the broker, the store still shows the holders
                self._has_asked = False
        #: Key and holder of a workflow in which nothing ran → its state, and the reason for that.
        self._findings: dict[tuple[str, Holder | None], tuple[str, str]] = {}
        #: Key and holder of each run that has ended normally since its lock was read.
        self._ended: set[tuple[str, Holder | None]] = set()
        self._look_again([row for row in found if not row.workflow and self.of(row) == GONE])
        if idle := [
            status for status in found if status.workflow and self.of(status) in (DEAD, GONE)
        ]:
            self._find_steps(idle, seconds, began_at)

    def _look_again(self, denied: list[LockSnapshot]) -> None:
        """Read these locks again, because a short run ends before its worker has been asked."""
        if not denied:
            return
        latest = Locks(self._app).seats([status.key for status in denied])
        for status, seats in zip(denied, latest, strict=True):
            still_held = [seat.holder for seat in seats if seat.holder.state == "held"]
            if status.holder not in still_held:
                self._ended.add((status.key, status.holder))

    def _find_steps(self, idle: list[LockSnapshot], seconds: float, began_at: float) -> None:
        """Look for signs of life of the workflows in which nothing runs."""
        queued = [status for status in idle if status.workflow and status.workflow.queued]
        try:
            findings = list(find_queued_steps(self._app, queued, seconds)) if queued else []
        except CeleryCommandException:
            text = "Could not look for its queued steps, because the broker is unreachable"
            findings = [(flow, UNKNOWN, text) for flow in queued]
        self._findings = {
            (status.key, status.holder): (state, text) for status, state, text in findings
        }
        # The store may have been read between two steps, or just before the first run ended.
        keys = list({status.key for status in idle})
        passed = time.monotonic() - began_at
        latest = dict(zip(keys, Locks(self._app).workflows(keys), strict=True))
        for status in idle:
            then = status.workflow
            now = status._replace(workflows=latest[status.key]).workflow
            if then is None:
                continue
            if now is None or _has_moved(then, now, passed):
                self._findings[status.key, status.holder] = RUNS, ""

    def _is_denied(self, holder: Holder) -> bool:
        """Whether the holder's worker has answered that it does not know this run."""
        return holder.worker in self._answers and holder.task_id not in self._answers[holder.worker]

    @classmethod
    def of_all_holders(cls, app: Any, found: Iterable[LockSnapshot], seconds: float) -> RunStates:
        """Ask about each holder of these locks."""
        return cls(app, [one for status in found for one in status.per_holder()], seconds)

    def describe_missing_workers(self) -> str:
        """A sentence if no worker responds at all. Asks them, unless that of a holder just has."""
        if self._answers or is_any_worker_running(self._app, self._seconds) is not False:
            return ""
        return describe_no_worker(self._seconds)

    def as_data(self, status: LockSnapshot) -> dict[str, Any]:
        """A lock for the JSON output, with ``is_alive`` for each holder."""
        data = as_data(status)
        for holder, row in zip(data["holders"], status.per_holder(), strict=False):
            holder["is_alive"] = is_alive(self.of(row))
        return {**data, "is_alive": is_alive(self.of(status))}

    def of(self, status: LockSnapshot) -> str:
        """Whether the lock's holder still runs; empty unless the lock's state is ``"held"``.

        If its worker has answered: ``RUNS``, ``ENDED`` or ``GONE``. Otherwise ``DEAD`` if the store
        says that it has stopped renewing the lock, else ``SILENT``, or ``UNKNOWN`` if the broker is
        down, or ``RENEWS`` without remote control. A workflow in which nothing runs has a state of
        :mod:`.workflows`, or is ``DEAD``.
        """
        flow = status.workflow
        if flow is None:
            return self._of_run(status)
        if finding := self._findings.get((status.key, status.holder)):
            return finding[0]
        if flow.is_first_run_on and not flow.running and not flow.queued:
            return self._of_run(status)
        # The store takes no workflow with queued steps for silent, because those prolong its lock.
        # Then only its reports show that it lives, and a first run sends those less often.
        has_reported = (flow.idle_for or 0.0) <= status.renewal.ttl * RENEW_AFTER + SILENT_AFTER
        has_heartbeat = has_reported and not status.renewal.is_silent
        if flow.running and has_heartbeat:
            return RUNS
        first = self._of_run(status) if flow.is_first_run_on else GONE
        may_be_alive = first != GONE and has_heartbeat
        return first if first == RUNS or may_be_alive else DEAD

    def _of_run(self, status: LockSnapshot) -> str:
        """As :meth:`of`, for an ordinary run, or the first run of a workflow."""
        holder = status.holder
        if holder is None or holder.state != "held":
            return ""
        if not holder.task_id:  # a manual lock: there is no run to ask a worker about
            return DEAD if status.renewal.is_silent else UNKNOWN
        if (status.key, holder) in self._ended:
            return ENDED
        if holder.worker in self._answers:
            is_revoked = holder.task_id in self._revoked.get(holder.worker, ())
            has_survived = is_revoked and not status.renewal.is_silent
            return GONE if self._is_denied(holder) and not has_survived else RUNS
        if status.renewal.is_silent:
            return DEAD
        if not self._can_ask:
            return RENEWS
        return SILENT if self._has_asked else UNKNOWN

    def describe(self, status: LockSnapshot) -> str:
        """Whether the holder is still running, one fact a line. For a workflow, also its steps."""
        run_state = self.of(status)
        flow = status.workflow
        if not (flow and status.holder):
            return describe(run_state, status)
        parts = [describe_steps(flow)]
        name = (status.key, status.holder)
        if flow.is_first_run_on:
            began = f"Its first task started on {status.holder.worker} (pid {status.holder.pid})"
            parts.insert(0, f"{began} and has not reported finishing")
        if flow.is_interrupted:
            parts.append("A newer call has interrupted it, so no more steps will start")
        if not (flow.running or flow.queued):
            parts.append(describe(run_state, status))
        elif run_state == SILENT:
            parts.append("The worker running its first task is not responding")
        elif run_state not in (RUNS, RENEWS):
            dead = lines(
                "The workflow appears to be dead: none of its tasks is sending heartbeats",
                "No queued step was found in the broker or on a worker" if flow.queued else "",
            )
            text = dead if run_state == DEAD else ""
            if name in self._findings:
                _, text = self._findings[name]
            parts.append(text)
            if run_state != WAITS:  # else a worker keeps the lock for that step
                parts.append(
                    f"It has been idle for {span(flow.idle_for or 0.0)}, and its lock expires in "
                    f"{span(_left(status))} unless a step reaches a worker"
                )
        return lines(*parts)


def seconds_to_watch(status: LockSnapshot) -> float:
    """How much longer a holder has to miss its renewals before its lock may be taken from it."""
    ttl = status.renewal.ttl or _left(status)
    return ttl * FROZEN_FOR - _since_renewal(status, ttl)


def watch(status: LockSnapshot, look: Callable[[], LockSnapshot]) -> str:
    """Poll a lock for :func:`seconds_to_watch`. Returns ``RUNS`` at a renewal, or else ``DEAD``.

    Empty if the holder has the lock no longer.

    Args:
        status: The lock.
        look: Returns the lock by now, with the same ``holder`` if that still has it.
    """
    ttl = status.renewal.ttl or _left(status)
    while _since_renewal(status, ttl) < ttl * FROZEN_FOR:
        time.sleep(min(POLL_INTERVAL, ttl / 20))  # or a short ttl hides its renewals
        latest = look()
        if latest.holder != status.holder:
            return ""
        if _since_renewal(latest, ttl) < _since_renewal(status, ttl):
            return RUNS
        status = latest
    return DEAD


def _since_renewal(status: LockSnapshot, ttl: float) -> float:
    """Seconds since the holder has renewed its lock. Queued steps prolong that beyond its ttl."""
    flow = status.workflow
    if flow and flow.idle_for is not None and flow.queued:
        return flow.idle_for
    return ttl - _left(status)


def _has_moved(then: WorkflowStatus, now: WorkflowStatus, seconds: float) -> bool:
    """Whether the store has heard of a workflow between two looks, which were so far apart."""
    if now.idle_for is None or then.idle_for is None:
        return now != then
    return now.idle_for < then.idle_for + seconds - 0.002  # the store counts whole ms


def _left(status: LockSnapshot) -> float:
    """Seconds until the lock expires unless it is renewed; 0.0 if it has no holder."""
    if status.holder is None:
        return 0.0
    return status.holder.ttl_left or 0.0


def is_alive(run_state: str) -> bool | None:
    """Whether the run is alive, for programs; ``None`` if that is unknown, or there is no run."""
    if run_state in (RUNS, RENEWS, WAITS, ENDED):
        return True
    return False if run_state in (DEAD, GONE) else None


def describe(run_state: str, status: LockSnapshot) -> str:
    """What has become of the holder, one fact a line; empty if it runs or nothing is known."""
    left = span(_left(status))
    what = "its seat" if status.is_shared else "the lock"
    return {
        DEAD: lines(
            f"Its process appears to be dead: it has not renewed {what}, which expires in {left}",
            "On any pool but prefork, the task may instead be blocking its process while it runs",
        ),
        SILENT: f"Its worker is not responding. If it has crashed, {what} expires in {left}",
        ENDED: "It has finished in the meantime",
        GONE: "Its worker responds, but is not running that task",
    }.get(run_state, "")
