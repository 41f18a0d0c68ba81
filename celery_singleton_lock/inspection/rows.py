"""The rows of the table of locks, which ``list`` and the Django admin both show."""

from __future__ import annotations

from collections.abc import Iterable

from ..app.task_pauses import TaskPause, is_of_task
from ..locking.keys import is_wildcard, wildcard_key
from . import Locks
from .descriptions import age, amount, precise_span, short, span
from .liveness import DEAD, GONE, SILENT, RunStates
from .snapshots import LockSnapshot, shown_keys, survey, with_limits, with_seats
from .workflows import FETCHED

#: What became of the holder's run → the state in the table, and the colour of a row that needs
#: attention.
#: The states from the store, and "dead", derived from workers' answers and missed renewals.
STATES = (
    "held",
    "workflow",
    "handed_over",
    "reserved",
    "kept",
    "paused",
    "free",
    "dead",
    "rate_limited",
    "limited",
)
_SHOWN_STATES = {DEAD: "dead", GONE: "no run", SILENT: "held, silent"}
_WORKFLOW_SUFFIXES = {DEAD: ", dead", GONE: ", dead", SILENT: ", silent", FETCHED: ", silent"}
_COLOURS = {DEAD: "red", GONE: "red", SILENT: "yellow", FETCHED: "yellow"}


def all_locks(locks: Locks) -> tuple[list[LockSnapshot], list[TaskPause]]:
    """All locks, with a ``name:*`` for each paused or limited task; and the incomplete pauses."""
    statuses, paused, limited = survey(locks)
    tasks = {status.key: status for status in limited}
    for task_pause in paused:
        key = wildcard_key(locks.key_prefix, task_pause.lock_name)
        tasks[key] = tasks.get(key, LockSnapshot(key, None))._replace(pause=task_pause.pause)
    keys = shown_keys(statuses)
    snapshots = with_limits(locks, with_seats(locks, statuses))
    found = [*(status._replace(key=keys[status.key]) for status in snapshots), *tasks.values()]
    return found, [task_pause for task_pause in paused if not task_pause.is_complete]


def troubled_first(rows: Iterable[LockSnapshot], states: RunStates) -> list[LockSnapshot]:
    """The same rows, beginning with those whose holder is dead or does not respond."""
    return sorted(rows, key=lambda row: states.of(row) not in _COLOURS)


def oldest_first(status: LockSnapshot) -> tuple[float, int]:
    """The sort key for oldest first: when the lock was taken, or else paused."""
    holder = status.holder or status.pause
    if holder or is_wildcard(status.key):
        return holder.since if holder else 0.0, 0
    return float("inf"), -status.waiting  # free locks come last, the longest line first


def row_cells(status: LockSnapshot, states: RunStates) -> tuple[str, ...]:
    """The cells of one row: lock, state, task id, worker, age, TTL, and how many wait."""
    is_task = is_wildcard(status.key)  # only this row says who has paused the whole task
    holder = status.holder or (status.pause if is_task or not is_of_task(status.pause) else None)
    waiting = "-" if is_task else str(status.waiting)
    holder_cells = ("-", "-", "-", "-")
    if holder:
        holder_cells = (
            holder.task_id or "-",
            # For a reservation, `worker` is only the publisher's host.
            "-" if holder.state == "reserved" else next(iter(status.workers), "-"),
            span(age(holder.since)),
            span(holder.ttl_left or 0.0),
        )
    return (short(status.key), _state_label(status, states), *holder_cells, waiting)


def seats_cell(status: LockSnapshot) -> str:
    """How many of the lock's seats are taken: ``2 of 3``."""
    return f"{len(status.seats)} of {amount(status.limit)}" if status.seats else "-"


def steps_cell(status: LockSnapshot) -> str:
    """How many steps the holder has, if it is a workflow: ``2 running, 5 queued``."""
    flow = status.workflow
    return f"{flow.running} running, {flow.queued} queued" if flow else "-"


def rate_cells(status: LockSnapshot) -> tuple[str, str]:
    """How much of its tightest rate a lock has used, and when that allows the next start."""
    use = status.tightest_rate
    if use is None:
        return "-", "-"
    used = f"{use.used} of {use.rate}"
    if status.pause:
        return used, "-"
    if use.next_in:
        return used, f"in {precise_span(use.next_in)}"
    return used, "-" if status.is_full else "now"


def _state_label(status: LockSnapshot, states: RunStates) -> str:
    """The lock's state in a word, and "paused" as a second one if it has a holder and a pause."""
    if status.holder is None:
        if status.pause:
            return "paused"
        if status.is_rate_limited:
            return "rate limited"
        return "limited" if is_wildcard(status.key) else "free"
    state = _SHOWN_STATES.get(states.of(status)) or (status.holder.state or "").replace("_", " ")
    if status.workflow:
        state = "workflow" + _WORKFLOW_SUFFIXES.get(states.of(status), "")
    return f"{state}, paused" if status.pause else state


def row_colour(status: LockSnapshot, states: RunStates) -> str:
    """The colour of the lock's row; empty if it needs no attention."""
    return _COLOURS.get(states.of(status)) or ("yellow" if status.pause else "")
