"""What ``why`` says about a run. Nothing here asks the store, the broker or a worker."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from typing import Any, NamedTuple

from celery import states
from celery.exceptions import TaskRevokedError

from ...app.commands import celery_command
from ...callers.outcomes import DISCARDED
from ...errors import Holder, LeaseLostError, LockHeldError
from ...locking.keys import lock_of_call
from ...locking.stores.base import Waiter
from ...locking.stores.workflows import Step
from ...text.phrases import (
    INTERRUPTED_BY,
    ITS_WORKFLOW,
    LEFT_TO_NEWER,
    WANTED_BY_NEWER,
    WORKFLOW_INTERRUPTED,
)
from ..descriptions import (
    MOST_NAMED,
    age,
    as_data,
    describe_holder,
    describe_overrides,
    describe_waiting_count,
    seats_taken,
    short,
    span,
)
from ..layout import lines, plural, remedy, suggest, with_details
from ..liveness import GONE, SILENT, UNKNOWN
from ..queues import Message
from ..snapshots import LockSnapshot
from ..waits import expected_wait

#: What is said of a worker that does not confirm that it has parked a run.
DOUBTS = {
    SILENT: "That worker is not responding. If it has crashed, the broker will redeliver the task",
    GONE: "That worker responds, but no longer has this task. Try again in a few seconds",
    UNKNOWN: "Could not ask that worker, because the broker is unreachable or returned an error",
}
#: In place of a promise to redeliver a task, because only a running worker does that.
UNTIL_A_WORKER_STARTS = "If that worker has crashed, the task waits until you start a worker"
NOT_FOUND = "Task not found"
_NO_TRACE = "It may have finished without storing a result, or was never published to this broker"
_WHOLE_ID = "To find a task that has finished, pass its full id"
_HOW_TO_RUN_ALL = 'If every call has to run, set on_conflict="wait" without a lock_wait_timeout'
#: The reason in the error of a step that was late, or whose workflow was interrupted.
_OF_STEP = re.compile(f"((?:{WORKFLOW_INTERRUPTED} )?{ITS_WORKFLOW} .*)")
#: Words in the error of a task whose work a newer call does → what is said of that task.
_REPLACED = {
    LEFT_TO_NEWER: "{outcome} because it was debounced: the newer task {newer} replaced it",
    WANTED_BY_NEWER: "{outcome} because the newer task {newer} replaced it",
    INTERRUPTED_BY: "The task was interrupted by the newer task {newer}",  # it has run
}
#: The text of a ``TaskRevokedError`` → why the task was revoked.
_REVOKED = {
    DISCARDED: "'singleton discard' removed it, or an earlier step of its chain, from a line",
    "expired": "it expired before it could start",
    "terminated": "it was terminated",
}


class Answer(NamedTuple):
    """What became of a run, or who has some locks.

    Attributes:
        state: In one word, for programs.
        text: For people: a line that answers, then indented details, then any commands to paste.
            Users' text in it is escaped. Extend it with ``with_details``.
        more: Further facts, for programs.
        guess: The task id or name that the question was taken for, if that is not what was typed.
    """

    state: str
    text: str
    more: dict[str, Any]
    guess: str = ""


class Fetched(NamedTuple):
    """A message that a worker has fetched, as Celery's remote commands show it."""

    worker: str
    state: str
    about: dict[str, Any]
    eta: str = ""

    @property
    def text(self) -> str:
        """A sentence that says which worker has the message, and whether its run has started."""
        eta = re.sub(r"\.\d+", "", self.eta).replace("T", " ")
        due = f" ({eta})" if eta else ""
        return {
            "active": f"The task is running on {self.worker}",
            "reserved": f"The task is waiting for a free worker process on {self.worker}",
            "scheduled": f"The task is waiting on {self.worker} for its ETA{due}",
        }.get(self.state, f"The task has been fetched by {self.worker}")

    @property
    def more(self) -> dict[str, Any]:
        """The fields about this message in the JSON output."""
        return {"worker": self.worker, "how": self.state, "task": self.about.get("name")}


def has_lock(status: LockSnapshot, who: Holder, seconds: float, finding: str) -> str:
    """About a run whose lock has been held, handed over, reserved or kept for ``seconds``.

    ``finding`` says what became of a run that holds it.
    """
    lock = short(status.key)
    since = span(seconds)
    left = span(who.ttl_left or 0.0)
    details: tuple[str, ...] = ()
    if who.state == "held":
        head = f"The task has held {lock} for {since} on {who.worker} (pid {who.pid})"
        if status.workflow:
            head = f"The task's workflow has held {lock} for {since}"
        details = (
            finding,
            seats_taken(status),
            f"{describe_waiting_count(status.waiting)} for this lock",
        )
    elif who.state == "handed_over":
        head = f"The task is about to start on {who.worker}"
        details = (f"It has just been handed the lock {lock}",)
    elif who.state == "reserved":
        head = f"The task was published {since} ago and has not started yet"
        details = (f"{lock} is reserved for it for another {left}",)
        if lock_of_call(status.key):
            details = (f"It needs the lock {lock}, and equal calls are dropped for another {left}",)
    else:
        what = f"a seat of {lock}" if status.is_shared else lock
        head = f"The task has run, and {what} stays locked for another {left}"
        details = ("That is either for the task's retry or because of lock_min_hold_from_start",)
    paused = [f"The lock is paused by {pause.worker}" for pause in status.pauses]
    return with_details(head, *details, *paused)


def as_step(answer: Answer, workflows: Sequence[tuple[LockSnapshot, str]]) -> Answer:
    """Add the workflows that the run is a step of, each with what became of it."""
    text = answer.text
    for status, finding in workflows:
        if who := status.holder:
            step = f"It is a step in the workflow of task {who.task_id}, which has held "
            step += f"{short(status.key)} for {span(age(who.since))}"
            text = with_details(text, with_details(step, finding))
    more = {**answer.more, "step_of": [as_data(status) for status, _ in workflows]}
    return Answer(answer.state, text, more)


def step_not_found(step: Step, can_read_queues: bool, can_ask: bool) -> Answer:
    """The answer for a run that only the store knows, as a step."""
    published = "The task was published and has not started yet"
    if not can_ask:
        text = lines(f"The task started on {step.worker}" if step.worker else published)
    elif step.worker:
        doubt = "That worker has not confirmed that it is still running"
        text = with_details(f"The task started on {step.worker}", doubt)
    elif can_read_queues:
        text = with_details(
            published, "Its message is not in any queue or on any responding worker"
        )
    else:
        doubt = "It is not on any responding worker, but it may be waiting in the broker"
        text = with_details(published, doubt)
    return Answer("step", text, {"task": step.task_name, "worker": step.worker or None})


def message_is_lost(status: LockSnapshot) -> str:
    """About a run for which a lock is reserved, and whose message is nowhere."""
    fact = "Its message is lost: it is not in any queue or on any worker"
    if lock_of_call(status.key):
        return lines(fact, _how_to_run_again(status.holders[0]))
    purpose = "To release the lock so that you can call the task again"
    return lines(fact, suggest(purpose, "release", short(status.key)))


def _how_to_run_again(run: Holder) -> str:
    return suggest("To let the next equal call run", "release", run.task_id)


def succeeded(run: Holder) -> Answer:
    """The answer for a run without a stored result, whose success the lock store has recorded."""
    text = with_details(
        f"The task finished with state {states.SUCCESS}",
        "Equal calls within its lock_duplicate_window do not run",
        _how_to_run_again(run),
    )
    return Answer("ended", text, {"result": states.SUCCESS})


def place_in_line(status: LockSnapshot, waiter: Waiter, number: int) -> str:
    """About a run that waits: for which lock, at which position, and where."""
    how = {
        "parked": f"Waiting on {waiter.worker} (not using a worker process)",
        "awake": f"Waiting on {waiter.worker} (using a worker process)",
        "queued": f"Requeued by {waiter.worker}, and will try again when it is next delivered",
    }[waiter.state]
    since = span(age(waiter.since))
    return with_details(
        f"The task is waiting for the lock {short(status.key)}",
        f"Position {number} of {max(number, status.waiting)} in line, joined {since} ago",
        how,
    )


def with_outlook(answer: Answer, status: LockSnapshot, ahead: int | None = None) -> Answer:
    """Add the lock's overrides and, given how many runs are ahead, how long the wait will be."""
    wait = None if ahead is None else expected_wait(status, ahead)
    parts = f"Expected wait: {wait}" if wait else "", *describe_overrides([status])
    more = {**answer.more, "expected_wait": wait and wait._asdict()}
    return Answer(answer.state, with_details(answer.text, *parts), more)


def ended(state: str, value: Any) -> Answer:
    """The answer for a run whose result has this final state and this value."""
    is_ours = isinstance(value, (LockHeldError, LeaseLostError))
    if is_ours and (step := _OF_STEP.search(str(value))):
        if state == states.REVOKED:
            text = lines(f"The task was dropped because {step[1]}")
            return Answer("skipped", text, {"holder": None})
        return Answer("ended", lines(f"The task failed because {step[1]}"), {"result": state})
    if isinstance(value, LockHeldError):
        outcome = "The task was skipped" if state == states.REVOKED else "The task failed"
        why = (
            f" because its lock was held by {describe_holder(value.holder)}" if value.holder else ""
        )
        # A failure can also come from a lock in the task's code, where on_conflict does not help.
        advice = _HOW_TO_RUN_ALL if state == states.REVOKED else ""
        if value.holder and value.holder.state == "rate_limited":
            why = f" because its rate limit was reached ({value.holder.worker})"
        if value.holder and value.holder.state == "succeeded":
            why = f" because an equal call had already {value.holder.how_held()}"
            advice = _how_to_run_again(value.holder)
        fact = outcome + why
        for phrase, sentence in _REPLACED.items():
            if value.holder and f" {phrase} " in value.message:
                fact = sentence.format(outcome=outcome, newer=value.holder.task_id)
                advice = ""
        reason = re.search(r" \(([^()]*)\)$", value.message)  # "... (the policy's reason)"
        text = with_details(fact, f"Reason: {reason[1]}" if reason else "", advice)
        more = {"holder": value.holder and vars(value.holder)}
        return Answer("skipped" if state == states.REVOKED else "failed", text, more)
    raised = f" ({type(value).__name__})" if state == states.FAILURE else ""
    cause = _REVOKED.get(str(value)) if isinstance(value, TaskRevokedError) else None
    text = with_details(
        f"The task finished with state {state}{raised}", f"Reason: {cause}" if cause else ""
    )
    return Answer("ended", text, {"result": state})


def unfinished(state: str, value: Any, workers: list[str] | None, can_read_queues: bool) -> Answer:
    """The answer for a run with a stored state that is not final, which was found nowhere else.

    ``workers`` are those that have answered; ``None`` if none can be asked.
    """
    where = value if state == states.STARTED and isinstance(value, dict) else {}
    worker = where.get("hostname")
    pid = where.get("pid")
    more = {"result": state, "worker": worker, "pid": pid}
    started = f"The task started on {worker} (pid {pid})" if worker else "The task has started"
    stored = f"Its stored state is {state}, and it holds no lock"
    elsewhere = "" if can_read_queues else "Its message may be waiting in the broker"
    if workers is None:
        doubt = "It may be running without a lock, or waiting on a worker, or have crashed"
        return Answer("started", with_details(started, stored, doubt, elsewhere), more)
    if worker and worker not in workers:
        head = f"The task has crashed: it started on {worker} (pid {pid}), and that worker is gone"
        doubt = "If the worker is only too busy to respond, try again with a longer --timeout"
        advice = "Otherwise, send the task again, unless it has acks_late"
        return Answer("crashed", with_details(head, stored, elsewhere, doubt, advice), more)
    cause = "It has probably crashed. Celery also leaves that state if a task raises Ignore"
    if state == states.RETRY:
        started = "The task was retried"
        cause = "Its retry may have been lost in a crash"
    head = f"{started}, but no worker that responds has it now"
    return Answer("started", with_details(head, stored, elsewhere, cause), more)


def queued(message: Message, read_by: list[str] | None, has_no_workers: bool) -> Answer:
    """The answer for a run whose message is in the broker.

    ``read_by`` are the workers that consume its queue; ``None`` if no worker can be asked.
    """
    more = {**message._asdict(), "read_by": read_by or []}
    if message.due_in is not None:
        head = "A worker has fetched the task, but has not acknowledged it"
        if has_no_workers:
            return Answer("unacknowledged", with_details(head, UNTIL_A_WORKER_STARTS), more)
        text = with_details(
            head,
            "" if read_by is None else "None of the workers that responded has it",
            f"If that worker has crashed, the broker will redeliver it in {span(message.due_in)}",
        )
        return Answer("unacknowledged", text, more)
    text = with_details(
        f"The task is waiting in the queue {message.queue}",
        _ahead_of_it(message.ahead or 0, "message"),
        f"That queue is consumed by {', '.join(read_by)}" if read_by else "",
        _no_consumer(message.queue) if read_by == [] else "",
    )
    return Answer("queued", text, more)


def _ahead_of_it(count: int, noun: str) -> str:
    return f"{plural(count, noun)} ahead of it there" if count else "It is first there"


def _no_consumer(queue: str) -> str:
    start = remedy("To start one", celery_command("worker", "--queues", queue))
    return lines("No worker consumes that queue", start)


def in_backlog(
    message: Message, status: LockSnapshot, holders: str, read_by: list[str] | None
) -> Answer:
    """The answer for a run in a backlog. ``holders`` says who holds its lock, or has paused it."""
    queue = message.queue
    ahead = message.ahead or 0
    text = with_details(
        f"The task is waiting for the lock {short(status.key)}",
        f"Waiting in the broker, in a backlog of the queue {queue}",
        _ahead_of_it(ahead, "call"),
        _no_consumer(queue) if read_by == [] else "",
        f"{describe_waiting_count(status.waiting)} for this lock in total",
        holders,
    )
    more = {"queue": queue, "ahead": ahead, "read_by": read_by or [], "lock": as_data(status)}
    return Answer("backlog", text, more)


def not_found(is_whole_id: bool) -> Answer:
    """The answer for a run that is nowhere, not even in a queue."""
    text = with_details(
        NOT_FOUND,
        "Searched the locks and their lines, stored results, the queues and the workers",
        _NO_TRACE,
        "It may also have been lost when a worker crashed",
        "" if is_whole_id else _WHOLE_ID,
    )
    return Answer("unknown", text, {})


def not_in_store(can_read_queues: bool, is_whole_id: bool) -> Answer:
    """The answer for a run that was not found, if no worker can be asked."""
    if can_read_queues:
        searched = "the locks and their lines, stored results and the queues"
        elsewhere = ""
    else:
        searched = "the locks, the front of their lines, and stored results"
        elsewhere = (
            "It may be waiting in the broker, or on a worker: for a free process, for its ETA, or "
            "further back in a line"
        )
    text = with_details(
        NOT_FOUND,
        f"Searched {searched}",
        elsewhere,
        "It may be running without a lock",
        _NO_TRACE,
        "" if is_whole_id else "Try again with the full task id",
    )
    return Answer("unknown", text, {})


def maybe_queued(unread: dict[str, Any], backlogs: Counter[str]) -> Answer:
    """The answer for a run that was not found, if the broker does not show its messages.

    ``unread`` has the number of messages in each queue that no worker consumes, and ``backlogs``
    the number of calls in the backlogs of each lock.
    """
    waiting = ", ".join(f"{name} ({count})" for name, count in unread.items() if count)
    longest = ", ".join(f"{short(key)} ({n})" for key, n in backlogs.most_common(MOST_NAMED))
    if waiting:
        guess = lines(f"It may be waiting in a queue that no worker consumes: {waiting}")
    else:
        guess = lines("It may be waiting in its queue, which this broker cannot list", _NO_TRACE)
    text = with_details(
        NOT_FOUND,
        "Searched the locks and their lines, stored results and the workers",
        guess,
        f"It may also be waiting in a backlog: {longest}" if backlogs else "",
    )
    return Answer("unknown", text, {"unread": unread, "backlogs": backlogs})
