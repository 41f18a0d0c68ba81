"""The steps of workflows, as in step.lua."""

from __future__ import annotations

import heapq
import os
from collections.abc import Callable
from dataclasses import dataclass, field

from ....errors import Holder
from ..terms import seats_in
from ..workflows import (
    OF_WORKFLOW,
    REMEMBERED_FOR,
    Answer,
    Report,
    State,
    Workflow,
    WorkflowStatus,
    step_in,
)
from .admission import Admission
from .entries import Entries, Entry, min_hold_left
from .hand_over import HandOver
from .history import History


@dataclass
class _Steps:
    """The steps of one workflow. They can outlive its entry, which a late step may take back."""

    #: Execution → when its lease ends.
    running: dict[str, float] = field(default_factory=dict)
    #: Step → when it counts as lost.
    queued: dict[str, float] = field(default_factory=dict)
    #: A heap of the same, the latest first, so the times are negative. Some steps have left since.
    latest: list[tuple[float, str]] = field(default_factory=list)
    #: Step that has started → whether it has ended for good.
    seen: dict[str, bool] = field(default_factory=dict)
    #: Key of a step's mark → its last execution; and those keys for which a copy has asked since.
    executions: dict[str, str] = field(default_factory=dict)
    met: set[str] = field(default_factory=set)
    #: What its steps are answered, once it was stopped.
    stopped: State | None = None
    active_at: float | None = None
    #: Its generation and task name, if a newer call may interrupt it.
    call: tuple[int, str] | None = None
    #: When the queued steps are forgotten, and when the rest is.
    queued_until: float = 0.0
    until: float = 0.0

    def enqueue(self, step: str, lost_at: float) -> None:
        self.queued[step] = lost_at
        heapq.heappush(self.latest, (-lost_at, step))

    def last_queued(self) -> float:
        """When the last of the queued steps counts as lost; 0.0 if there is none."""
        while self.latest:
            negated_time, step = self.latest[0]
            if self.queued.get(step) == -negated_time:
                return -negated_time
            heapq.heappop(self.latest)  # that step has started since, or has another time
        return 0.0

    def stop(self, why: State, now: float) -> None:
        """Let no further step start. A step that is due in a week has to find this, too."""
        self.until = max(now, self.last_queued()) + REMEMBERED_FOR
        self.stopped = why
        self.queued = {}
        self.seen = {}

    def note(self, report: Report, now: float) -> None:
        flow = report.workflow
        event = report.event
        step = report.step
        self.running.pop(report.execution, None)
        if report.execution and event in ("start", "renew"):
            self.running[report.execution] = now + flow.ttl
        if self.stopped:
            return
        if step:
            had_ended = event == "put_off" and self.seen.get(step, False)
            has_ended = event == "end" or had_ended
            self.seen[step] = has_ended
            self.queued.pop(step, None)
            if report.again_for and not has_ended:
                self.enqueue(step, now + report.again_for)
        for name, due_in in report.published:
            if name not in self.seen:  # else it was quicker than its publisher
                self.enqueue(name, now + due_in + flow.patience)


@dataclass
class Workflows:
    """Counts the steps of workflows, and releases their locks."""

    _clock: Callable[[], float]
    _entries: Entries
    _admission: Admission
    _history: History
    _hand_over: HandOver
    #: Owner token of a first run → the steps of its workflow. Read it with :meth:`_live_steps`.
    _steps: dict[str, _Steps] = field(default_factory=dict)
    #: Lock key → the fencing token of its newest workflow, and when to forget that.
    _last: dict[str, tuple[int, float]] = field(default_factory=dict)

    def report(self, report: Report) -> Answer:
        """Note what has become of a step, and release the lock after the last one."""
        flow = report.workflow
        event = report.event
        now = self._clock()
        key = flow.key
        token = flow.owner_token
        steps = self._live_steps(flow.owner_token)
        if event == "start" and report.mark:
            if self._history.marks.get(report.mark.key, 0.0) > now:
                return self._refuse(flow, "done")
            other = steps.executions.get(report.mark.key)
            if other != report.execution and other in steps.running:
                steps.met.add(report.mark.key)
                return self._refuse(flow, "running")
        starts_too_late = event == "start" and steps.stopped
        if event == "ask" or starts_too_late:
            return self._refuse(flow, steps.stopped or "held")
        entry = self._entries.held_by(key, token) or self._entries.held_by(key, f"{token}+")
        is_first_run_on = entry is not None and entry.owner_token == token and event != "leave"
        if entry is None and event == "start":
            entry = self._take_back(flow, report.worker)
        is_over = event == "renew" and report.execution and report.execution not in steps.running
        if entry is None or is_over:
            return self._refuse(flow, "lost")
        numbers = entry.holder.fencing_token, round(entry.holder.since * 1_000_000)
        if event == "wait" and not steps.queued:
            return Answer("held", *numbers)
        steps.note(report, now)
        if not seats_in(token) and self._last_workflow(key) <= numbers[0]:
            self._last[key] = numbers[0], now + REMEMBERED_FOR
        if report.mark and event not in ("end", "leave"):
            steps.executions[report.mark.key] = report.execution
        elif report.mark:
            if event == "leave":
                has_copy = entry.has_seen_copy or seats_in(token)
            else:
                has_copy = report.mark.key in steps.met
            if report.mark.is_needed or has_copy:
                self._history.marks[report.mark.key] = now + report.mark.seconds
        first_run_ttl = flow.ttl if is_first_run_on else 0.0
        if self._prolong(key, entry, steps, first_run_ttl, flow.patience):
            steps.active_at = now
            until = entry.expires_at + flow.patience
            steps.until = max(steps.until, until) if steps.stopped else until
            if flow.generation:
                steps.call = (flow.generation, flow.task_name)
            entry.owner_token = token if is_first_run_on else f"{token}+"
            if event != "renew":
                entry.hold = 0.0
            return Answer(steps.stopped or "held", *numbers)
        keep = max(entry.hold, min_hold_left(flow.min_hold, entry.holder.since, now))
        if keep > 0:
            self._hand_over.keep(key, entry, until=now + keep)
        else:
            self._hand_over.free(key, entry)
        return Answer("ended", *numbers)

    def _refuse(self, flow: Workflow, why: State) -> Answer:
        if seats_in(flow.owner_token):  # its seat may have expired, so that another run can have it
            self._hand_over.settle_seats(flow.key)
        return Answer(why)

    def _take_back(self, flow: Workflow, worker: str) -> Entry | None:
        """Give a workflow the lock that it has lost, if it may have that."""
        key = flow.key
        token = flow.owner_token
        entries = self._entries.of(flow.key)
        if not flow.fencing_token or self._admission.find_pause(key):
            return None
        for other in entries:
            if other.is_kept and other.holder.fencing_token == flow.fencing_token:
                other.hold = (
                    0.0  # kept for its minimum hold, or for a retry that was never reported
                )
                return other
        if limit := seats_in(token):
            fits = not entries or self._admission.has_room(key, limit)
        else:
            fits = not entries and self._last_workflow(key) <= flow.fencing_token
        holder = Holder(flow.task_id, worker, os.getpid(), flow.since_us / 1e6, flow.fencing_token)
        entry = Entry(token, self._clock() + flow.ttl, holder, made_for=token)
        return self._entries.add(key, entry) if fits else None

    def _prolong(
        self, key: str, entry: Entry, steps: _Steps, at_least: float, patience: float
    ) -> bool:
        """Let the entry live for as long as its steps need it. False if the workflow is over."""
        now = self._clock()
        last_queued = steps.last_queued()
        until = max([now + at_least, *steps.running.values()])
        if steps.queued:
            until = max(until, last_queued, now + patience)
        if until <= now:
            steps.seen = {}
            steps.active_at = None
            return False
        entry.expires_at = until
        steps.queued_until = until
        self._hand_over.settle_seats(key)
        return True

    def interrupt(self, key: str, task_name: str, generation: int, ttl: float) -> bool:
        """Interrupt the lock's workflow, if it is of this task and older than ``generation``."""
        entry = self._entries.lock(key)
        newest = self._history.newest.get((key, task_name))
        if entry is None or OF_WORKFLOW not in entry.owner_token or self._admission.find_pause(key):
            return False
        steps = self._live_steps(entry.made_for)
        call = steps.call
        if not call and newest and newest[1].fencing_token == entry.holder.fencing_token:
            call = newest[0], task_name  # it has reported nothing yet
        is_older_call = call and call[1] == task_name and call[0] < generation
        if steps.stopped or not is_older_call:
            return False
        steps.stop("interrupted", self._clock())
        first_run_ttl = ttl if entry.owner_token == entry.made_for else 0.0
        if not self._prolong(key, entry, steps, first_run_ttl, 0.0):
            self._hand_over.free(key, entry)
        return True

    def invalidate(self, entry: Entry) -> None:
        """An operator releases the entry. If it is a workflow's, no step may take it back."""
        if OF_WORKFLOW in entry.owner_token:
            steps = self._live_steps(entry.made_for)
            steps.stop("lost", self._clock())
            steps.running.clear()

    def statuses(self, key: str, first: int, count: int) -> list[WorkflowStatus]:
        """The workflows that have this lock, as people see them."""
        entries = (entry for entry in self._entries.of(key) if OF_WORKFLOW in entry.owner_token)
        return [self._status(entry, first, count) for entry in entries]

    def _status(self, entry: Entry, first: int, count: int) -> WorkflowStatus:
        steps = self._live_steps(entry.made_for)
        # These are queued only in case they come again.
        of_running = steps.queued.keys() & {name.rsplit("\t", 2)[0] for name in steps.running}
        shown = (
            heapq.nsmallest(first + count, zip(group.values(), group, strict=True))[first:]
            for group in (steps.running, steps.queued)
        )
        return WorkflowStatus(
            entry.holder.fencing_token,
            entry.owner_token == entry.made_for,
            bool(steps.stopped),
            None if steps.active_at is None else self._clock() - steps.active_at,
            len(steps.running),
            len(steps.queued) - len(of_running),
            *(tuple(step_in(name) for _, name in step if name not in of_running) for step in shown),
        )

    def grow_older(self, seconds: float) -> None:
        """For tests: pretend that time has passed, in which no queued step has come."""
        self._last = {key: (number, at - seconds) for key, (number, at) in self._last.items()}
        entries = (entry for key in list(self._entries.by_key) for entry in self._entries.of(key))
        held = {entry.owner_token: entry for entry in entries}
        for token in list(self._steps):
            steps = self._live_steps(token)
            for name, lost_at in steps.queued.items():
                steps.enqueue(name, lost_at - seconds)
            if not (token in held or steps.running):  # else it counts as renewed meanwhile
                steps.queued_until -= seconds
                steps.until -= seconds
                if entry := held.get(f"{token}+"):
                    entry.expires_at -= seconds

    def sweep(self, now: float) -> int:
        """Delete what has lapsed. Returns how much remains."""
        self._steps = {token: steps for token, steps in self._steps.items() if steps.until > now}
        self._last = {key: last for key, last in self._last.items() if last[1] > now}
        return len(self._steps) + len(self._last)

    def _live_steps(self, token: str) -> _Steps:
        """The steps of the first run with this owner token, without what has lapsed."""
        steps = self._steps.get(token)
        now = self._clock()
        if steps is None or steps.until <= now:
            steps = _Steps()
            self._steps[token] = steps
        if steps.queued_until <= now:
            steps.queued = {}
        steps.running = {name: until for name, until in steps.running.items() if until > now}
        return steps

    def _last_workflow(self, key: str) -> int:
        number, until = self._last.get(key, (0, 0.0))
        return number if until > self._clock() else 0
