"""The steps of workflows, as in step.lua."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import islice

from ....errors import Holder
from ..terms import seats_in
from ..workflows import (
    OF_WORKFLOW,
    REMEMBERED_FOR,
    Answer,
    Report,
    Workflow,
    WorkflowStatus,
    step_in,
)
from .admission import Admission
from .entries import Entries, Entry, left_of
from .hand_over import HandOver
from .history import History


@dataclass
class _Steps:
    """The steps of one workflow. They are forgotten with its entry."""

    #: Execution → when its lease ends.
    running: dict[str, float] = field(default_factory=dict)
    #: Step → when it counts as lost.
    queued: dict[str, float] = field(default_factory=dict)
    #: The latest of these times. It may be that of a step which has left since.
    queued_until: float = 0.0
    #: Step that has started → whether it has ended for good.
    seen: dict[str, bool] = field(default_factory=dict)
    active_at: float | None = None

    def enqueue(self, step: str, until: float) -> None:
        self.queued[step], self.queued_until = until, max(until, self.queued_until)

    def dequeue(self, step: str, horizon: float) -> None:
        """Forget a queued step. Times up to ``horizon`` need not be exact: they do not count."""
        if self.queued.pop(step, 0.0) == self.queued_until > horizon:
            self.queued_until = max(self.queued.values(), default=0.0)


@dataclass
class Workflows:
    """Counts the steps of workflows, and releases their locks."""

    _clock: Callable[[], float]
    _entries: Entries
    _admission: Admission
    _history: History
    _hand_over: HandOver

    def report(self, report: Report) -> Answer:
        """Note what has become of a step, and release the lock after the last one."""
        flow, event, now = report.workflow, report.event, self._clock()
        key, token = flow.key, flow.owner_token
        stopped = self._recall("stopped", token)
        if event == "start" and stopped:
            return Answer("interrupted" if stopped == "interrupted" else "lost")
        entry = self._entries.held_by(key, token) or self._entries.held_by(key, f"{token}+")
        is_first_run_on = entry is not None and entry.owner_token == token and event != "leave"
        if entry is None and event == "start":
            entry = self._take_back(flow, report.worker)
        if entry is None:
            return Answer("lost")
        steps, numbers = _steps_of(entry), (entry.holder.fencing_token, _since_us(entry))
        steps.running = {name: until for name, until in steps.running.items() if until > now}
        if event == "renew" and report.execution and report.execution not in steps.running:
            return Answer("lost")
        if event == "wait" and not steps.queued:
            return Answer("held", *numbers)
        self._note(steps, report, is_stopped=bool(stopped))
        if not seats_in(token) and int(self._recall("last", key) or 0) <= numbers[0]:
            self._history.notes["last", key] = str(numbers[0]), now + REMEMBERED_FOR
        if report.mark and (report.mark.is_needed or entry.has_seen_copy or seats_in(token)):
            self._history.marks[report.mark.key] = now + report.mark.seconds
        if self._prolong(key, entry, flow.ttl * is_first_run_on, flow.patience):
            steps.active_at = now
            if not is_first_run_on:
                entry.owner_token = f"{token}+"
            if not is_first_run_on or event == "start":
                entry.hold = 0.0
            return Answer("interrupted" if stopped else "held", *numbers)
        keep = max(entry.hold, left_of(flow.min_hold, entry.holder.since, now))
        if keep > 0:
            self._hand_over.keep(key, entry, until=now + keep)
        else:
            self._hand_over.free(key, entry)
        return Answer("ended", *numbers)

    def _note(self, steps: _Steps, report: Report, is_stopped: bool) -> None:
        flow, event, step, now = report.workflow, report.event, report.step, self._clock()
        if event not in ("start", "renew"):
            steps.running.pop(report.execution, None)
        elif report.execution:
            steps.running[report.execution] = now + flow.ttl
        if is_stopped:
            return
        if step:
            has_ended = event == "end" or (event == "put_off" and steps.seen.get(step, False))
            steps.seen[step] = has_ended
            steps.dequeue(step, now + flow.patience)
            if report.again_for and not has_ended:
                steps.enqueue(step, now + report.again_for)
        for name, due_in in report.published:
            if name not in steps.seen:
                steps.enqueue(name, now + due_in + flow.patience)

    def _take_back(self, flow: Workflow, worker: str) -> Entry | None:
        """Give a workflow the lock that it has lost, if it may have that."""
        key, token, entries = flow.key, flow.owner_token, self._entries.of(flow.key)
        if not flow.fencing_token or self._admission.pause_of(key):
            return None
        for each in entries:
            if each.is_kept and not each.hold and each.holder.fencing_token == flow.fencing_token:
                return each  # its own minimum hold
        if limit := seats_in(token):
            fits = not entries or self._admission.has_room(key, limit)
        else:
            fits = not entries and int(self._recall("last", key) or 0) <= flow.fencing_token
        holder = Holder(flow.task_id, worker, os.getpid(), flow.since_us / 1e6, flow.fencing_token)
        entry = Entry(token, self._clock() + flow.ttl, holder, made_for=token)
        return self._entries.add(key, entry) if fits else None

    def _prolong(self, key: str, entry: Entry, at_least: float, patience: float) -> bool:
        """Let the entry live for as long as its steps need it. False if the workflow is over."""
        steps, now = _steps_of(entry), self._clock()
        until = max([now + at_least, *steps.running.values()])
        if steps.queued:
            until = max(until, steps.queued_until, now + patience)
        if until <= now:
            entry.steps = None
            return False
        entry.expires_at = until
        self._hand_over.settle_seats(key)
        return True

    def interrupt(self, key: str, task_name: str, generation: int, ttl: float) -> bool:
        """Interrupt the lock's workflow, if it is of this task and older than ``generation``."""
        entry, newest = self._entries.lock(key), self._history.newest.get((key, task_name))
        if entry is None or newest is None or self._recall("stopped", entry.made_for):
            return False
        is_older = newest[1].fencing_token == entry.holder.fencing_token and newest[0] < generation
        if not (is_older and self.stop(entry, "interrupted")):
            return False
        if not self._prolong(key, entry, ttl * (entry.owner_token == entry.made_for), 0.0):
            self._hand_over.free(key, entry)
        return True

    def stop(self, entry: Entry, why: str) -> bool:
        """Let no further step start. False if the entry is not held by a workflow."""
        if OF_WORKFLOW not in entry.owner_token:
            return False
        steps = _steps_of(entry)
        until = max(self._clock(), steps.queued_until) + REMEMBERED_FOR
        self._history.notes["stopped", entry.made_for] = why, until
        steps.queued.clear()
        return True

    def statuses(self, key: str, first: int, count: int) -> list[WorkflowStatus]:
        """The workflows that have this lock, as people see them."""
        entries = (each for each in self._entries.of(key) if OF_WORKFLOW in each.owner_token)
        return [self._status(each, first, count) for each in entries]

    def _status(self, entry: Entry, first: int, count: int) -> WorkflowStatus:
        steps, now = _steps_of(entry), self._clock()
        running = {name: until for name, until in steps.running.items() if until > now}
        shown = (
            tuple(map(step_in, islice(sorted(each, key=each.__getitem__), first, first + count)))
            for each in (running, steps.queued)
        )
        return WorkflowStatus(
            entry.holder.fencing_token,
            entry.owner_token == entry.made_for,
            bool(self._recall("stopped", entry.made_for)),
            None if steps.active_at is None else now - steps.active_at,
            len(running),
            len(steps.queued),
            *shown,
        )

    def grow_older(self, seconds: float) -> None:
        """For tests: pretend that time has passed, in which no queued step has come."""
        for key in list(self._entries.by_key):
            for entry in self._entries.of(key):
                if (steps := entry.steps) and entry.owner_token != entry.made_for:
                    steps.queued = {name: at - seconds for name, at in steps.queued.items()}
                    steps.queued_until -= seconds
                    entry.expires_at = max([entry.expires_at - seconds, *steps.running.values()])

    def _recall(self, kind: str, name: str) -> str:
        value, until = self._history.notes.get((kind, name), ("", 0.0))
        return value if until > self._clock() else ""


def _steps_of(entry: Entry) -> _Steps:
    steps: _Steps = entry.steps or _Steps()
    entry.steps = steps
    return steps


def _since_us(entry: Entry) -> int:
    return round(entry.holder.since * 1_000_000)
