"""Describes locks and their holders: in sentences, or as data for JSON."""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Sequence
from dataclasses import asdict
from typing import Any

from ..app.task_pauses import TaskPause
from ..errors import Holder
from ..locking.keys import is_queued_key, lock_name_of, name_and_digest
from ..locking.stores.limits import Override, kind_of
from ..locking.stores.terms import UNLIMITED, Rate
from ..locking.stores.workflows import Step, WorkflowStatus
from ..text.escaping import escape, shorten
from .layout import plural, suggest, with_details
from .snapshots import LockSnapshot

#: Characters of a digest that are shown: enough to distinguish ten thousand locks, as a rule.
SHOWN = 8
#: How many locks, holders or task ids a message lists at most.
MOST_NAMED = 10
#: How many of a workflow's running steps a sentence names, and of its queued ones.
MOST_STEPS_NAMED = 3
_UNITS = {"d": 86400, "h": 3600, "m": 60, "s": 1}


def short(key: str) -> str:
    """A lock as people see and type it: the lock name, and the first characters of the digest."""
    name, digest = name_and_digest(key)
    return f"{'queued:' if is_queued_key(key) else ''}{shorten(name)}:{digest[:SHOWN]}"


def span(seconds: float) -> str:
    """A span of time in its two largest units: ``3m 20s``."""
    left = max(0, round(seconds))
    parts: list[str] = []
    for unit, length in _UNITS.items():
        if left >= length:
            parts.append(f"{left // length}{unit}")
            left %= length
    return " ".join(parts[:2]) or "0s"


def precise_span(seconds: float) -> str:
    """A span of time that may be as short as a rate's: ``0.2 s``, ``3 s``, ``3m 20s``."""
    if seconds < 0.9:
        return f"{math.ceil(seconds * 10) / 10:g} s"
    return f"{math.ceil(seconds)} s" if seconds < 120 else span(seconds)


def until(seconds: float) -> str:
    """The end of a span that begins now: ``until 2026-05-04 14:30 UTC (2h from now)``."""
    end = time.strftime("%Y-%m-%d %H:%M %Z", time.localtime(time.time() + seconds))
    return f"until {end} ({span(seconds)} from now)"


def age(since: float) -> float:
    """Seconds since a Unix timestamp; never negative."""
    return max(0.0, time.time() - since)


def describe_waiting_count(waiting: int) -> str:
    """The sentence ``2 tasks are waiting``."""
    few = {0: "No tasks are waiting", 1: "1 task is waiting"}
    return few.get(waiting, f"{waiting} tasks are waiting")


def describe_no_worker(seconds: float) -> str:
    """The sentence for workers that have all been silent for so long."""
    return f"No worker is running, or none responded within {seconds:g} s"


def holder_name(holder: Holder) -> str:
    """Its task id. Holders of manual locks have none, and may share a process, but no lease."""
    return escape(holder.task_id) or f"lease:{holder.fencing_token}"


def describe_holder(holder: Holder) -> str:
    """The holder as part of a sentence: ``task 42 on celery@host (pid 7)``."""
    subject = f"task {holder.task_id}" if holder.task_id else "a manual lock"
    if holder.state == "reserved":
        return f"{subject} (published by {holder.worker})"
    return f"{subject} on {holder.worker} (pid {holder.pid})"


def describe_tenure(holder: Holder, flow: WorkflowStatus | None = None) -> str:
    """The words that follow "The lock has been": ``held by task … for 3m``."""
    if holder.state == "reserved":
        since = span(age(holder.since))
        return f"reserved for task {holder.task_id} (published by {holder.worker} {since} ago)"
    return f"{describe_ownership(holder, flow)} for {span(age(holder.since))}"


def describe_ownership(holder: Holder, flow: WorkflowStatus | None = None) -> str:
    """The words that follow "The lock is": ``held by task …``. ``flow`` is its workflow."""
    if flow:  # its worker and its pid are those of the first run, which may be long over
        return f"held by the workflow of task {holder.task_id}"
    state = (holder.state or "held").replace("_", " ")
    preposition = {"held": "by", "handed over": "to"}.get(state, "for")
    return f"{state} {preposition} {describe_holder(holder)}"


def describe_steps(flow: WorkflowStatus) -> str:
    """How many steps of a workflow run and are queued, with the first few of each."""

    def some(count: int, state: str, steps: Sequence[Step]) -> str:
        names = [
            f"{name}[{id_}]{f' on {at}' if at else ''}"
            for name, id_, at in steps[:MOST_STEPS_NAMED]
        ]
        more = ", \u2026" if count > len(names) else ""
        return f"{count} {state}" + (f" ({', '.join(names)}{more})" if names else "")

    running = some(flow.running, "running", flow.running_steps)
    return f"Steps: {running}, {some(flow.queued, 'queued', flow.queued_steps)}"


def describe_pause(pause: Holder) -> str:
    """The words that follow "The lock is": ``paused for another 5m by ann@host: deploy``."""
    return f"paused for another {span(pause.ttl_left or 0.0)} by {pause.worker}"


def describe_task(paused: TaskPause) -> str:
    """The pause of a whole task, and what to do if the command that set it was interrupted."""
    name = shorten(paused.lock_name)
    if paused.is_complete:
        return f"{name} is {describe_pause(paused.pause)}"
    return with_details(
        f"{name} is only partly paused, because a pause or resume command did not finish",
        f"Some of its locks are {describe_pause(paused.pause)}",
        suggest("To pause all of them", "pause", name),
        suggest("To end the pause", "resume", name),
    )


def task_pause_as_data(paused: TaskPause) -> dict[str, Any]:
    """The pause of a whole task as a dict for the JSON output."""
    return {**paused._asdict(), "pause": _holder_data(paused.pause)}


def seats_taken(status: LockSnapshot) -> str:
    """The sentence ``2 of 3 seats are taken``; empty unless the holders share the lock."""
    count = len(status.seats)
    limit = status.limit
    if not status.is_shared:
        return ""
    if limit == UNLIMITED:
        return f"{plural(count, 'seat')} {'is' if count == 1 else 'are'} taken (no limit)"
    if count > limit:
        return f"{count} seats are taken, but the limit is now {limit}"
    return f"{count} of {limit} seats {'is' if count == 1 else 'are'} taken"


def describe_rate(status: LockSnapshot) -> str:
    """How much of its tightest rate a lock has used, in a sentence; empty if it has none."""
    use = status.tightest_rate
    if use is None:
        return ""
    if use.next_in:
        return f"Rate limit reached ({use.rate}); next start in {precise_span(use.next_in)}"
    return f"Rate limit not reached ({use.rate}); {use.used} started in the last period"


def amount(value: int | tuple[Rate, ...], is_ceiling: bool = False) -> str:
    """A limit or rates: ``20``, ``unlimited``, ``at most 50 per 60 s``."""
    if value == UNLIMITED:
        return "unlimited"
    text = str(value) if isinstance(value, int) else " and ".join(map(str, value)) or "no rate"
    return f"at most {text}" if is_ceiling else text


def describe_overrides(found: Iterable[LockSnapshot], of_task: bool = True) -> list[str]:
    """A sentence for each override of these locks; for that of a whole task, one or none."""
    lines = {}
    for status in found:
        for override in status.overrides:
            what = f"all locks of {shorten(lock_name_of(status.key))}"
            if not override.is_of_task:
                what = short(status.key)
            if of_task or not override.is_of_task:
                lines[what, kind_of(override)] = (
                    f"Override for {what}: {kind_of(override)} "
                    f"{amount(override.value, override.is_ceiling)} "
                    f"{until(override.seconds_left)}, set by {override.set_by}"
                )
    return list(lines.values())


def as_data(status: LockSnapshot) -> dict[str, Any]:
    """A lock's status as a dict for the JSON output."""
    name, _ = name_and_digest(status.key)
    return {
        "key": status.key,
        "lock_name": name,
        "waiting": status.waiting,
        "holder": status.holder and _holder_data(status.holder),
        "holders": [
            {**_holder_data(seat.holder), "limit": _finite(seat.limit)} for seat in status.seats
        ],
        "limit": _finite(status.own_limit),
        "pause": status.pause and _holder_data(status.pause),
        "limit_in_force": _finite(status.limit),
        "rates": [
            {**use.rate._asdict(), "used": use.used, "next_in": use.next_in} for use in status.rates
        ],
        "overrides": [_override(override) for override in status.overrides],
        "workflows": [_workflow(flow) for flow in status.workflows],
    }


def _workflow(flow: WorkflowStatus) -> dict[str, Any]:
    """A workflow as a dict for the JSON output."""
    return {
        **flow._asdict(),
        "running_steps": [step._asdict() for step in flow.running_steps],
        "queued_steps": [step._asdict() for step in flow.queued_steps],
    }


def _finite(limit: int) -> int | None:
    return limit if 0 < limit < UNLIMITED else None


def _override(override: Override) -> dict[str, Any]:
    """An override as a dict for the JSON output."""
    value = override.value
    data = _finite(value) if isinstance(value, int) else [rate._asdict() for rate in value]
    return {"kind": kind_of(override), **override._asdict(), "value": data}


def _holder_data(holder: Holder) -> dict[str, Any]:
    """A holder or a pause as a dict for the JSON output, with its age in seconds."""
    return {**asdict(holder), "age": round(age(holder.since), 3)}
