"""What ``why`` says about a run. Nothing here asks the store, the broker or a worker."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from typing import Any, NamedTuple

from celery import states

from ...errors import Holder, LeaseLostError, LockHeldError
from ...locking.stores.base import Waiter
from ...locking.stores.workflows import Step
from ...options.policies import POLICIES
from ..liveness import GONE, SILENT, UNKNOWN
from ..lookup import MOST_NAMED
from ..output import age, as_data, counted, said_of_overrides, seats_taken, short, span, whom
from ..queues import Message
from ..views import SeenLock
from ..waits import expected_wait

#: What is said of a worker that does not confirm that it has parked a run.
DOUBTS = {
    SILENT: "That worker does not answer. If it is dead, the broker delivers the message again",
    GONE: "That worker answers, and holds it back no longer. Ask again in a few seconds",
    UNKNOWN: "That worker cannot be asked, because the broker is away or refuses",
}
#: The reason in the error of a step that was late, or whose workflow was interrupted.
_OF_STEP = re.compile(r"((?:a newer call has interrupted )?its workflow .*)")


class Answer(NamedTuple):
    """What became of a run.

    Attributes:
        state: In one word, for programs.
        text: In a sentence, for people.
        more: Further facts, for programs.
    """

    state: str
    text: str
    more: dict[str, Any]


class Fetched(NamedTuple):
    """A message that a worker has fetched, as Celery's remote commands show it."""

    worker: str
    state: str
    about: dict[str, Any]
    eta: str = ""

    @property
    def text(self) -> str:
        """A sentence that says which worker has the message, and whether its run has started."""
        due = f", {self.eta[:19]}" if self.eta else ""
        return self.worker + {
            "active": " runs it",
            "reserved": " has fetched it, and it waits for a slot",
            "scheduled": f" has fetched it, and it waits for its time{due}",
        }.get(self.state, " has fetched it")

    @property
    def more(self) -> dict[str, Any]:
        """The fields about this message in the JSON output."""
        return {"worker": self.worker, "how": self.state, "task": self.about.get("name")}


def has_lock(status: SeenLock, who: Holder, seconds: float, finding: str) -> str:
    """About a run whose lock has been held, handed over, reserved or kept for ``seconds``.

    ``finding`` says what became of a run that holds it.
    """
    lock, since, left = short(status.key), span(seconds), span(who.ttl_left or 0.0)
    if who.state == "held":
        text = f"It has held {lock} for {since} on {who.worker} (pid {who.pid}). "
        if status.workflow:
            text = f"Its workflow has held {lock} for {since}. "
        for remark in filter(None, (finding, seats_taken(status))):
            text += f"{remark}. "
        text += f"{counted(status.waiting)} behind it"
    elif who.state == "handed_over":
        text = f"It is about to start on {who.worker}: {lock} was just handed to it"
    elif who.state == "reserved":
        text = f"It was published {since} ago. {lock} is reserved for it for another {left}"
    else:
        text = "A seat of " if status.is_shared else ""
        text += f"{lock} is kept after its run for another {left}: for its retry, or as long "
        text += "as lock_min_hold_from_start says"
    if status.pause:
        text += f". The lock is paused by {status.pause.worker}"
    return text


def as_step(answer: Answer, workflows: Sequence[tuple[SeenLock, str]]) -> Answer:
    """Add the workflows that the run is a step of, each with what became of it."""
    text = answer.text
    for status, finding in workflows:
        if who := status.holder:
            text += f". It is a step of the workflow of task {who.task_id}, which has held "
            text += f"{short(status.key)} for {span(age(who.since))}. {finding}"
    more = {**answer.more, "step_of": [as_data(status) for status, _ in workflows]}
    return Answer(answer.state, text, more)


def step_not_found(step: Step, can_read_queues: bool, can_ask: bool) -> Answer:
    """The answer for a run that only the store knows, as a step."""
    if not can_ask:
        text = f"It has started on {step.worker}" if step.worker else "It was published"
    elif step.worker:
        text = f"It has started on {step.worker}, which does not confirm that it still runs"
    elif can_read_queues:
        text = "It was published, but no queue and no worker that answers has its message"
    else:
        text = "It was published, and no worker that answers has it. It may wait in the broker"
    return Answer("step", text, {"task": step.task_name, "worker": step.worker or None})


def message_is_lost(status: SeenLock) -> str:
    """About a run for which a lock is reserved, and whose message is nowhere."""
    return (
        "But no queue and no worker has its message, so it is lost. Call it again after "
        f"'singleton release {short(status.key)}'"
    )


def place_in_line(status: SeenLock, waiter: Waiter, number: int) -> str:
    """About a run that waits: for which lock, at which position, and where."""
    how = {
        "parked": f"held back by {waiter.worker}, where it fills no slot",
        "awake": f"in a slot of {waiter.worker}",
        "queued": f"in its queue, from where it asks again; last seen by {waiter.worker}",
    }[waiter.state]
    return (
        f"It waits for {short(status.key)}, number {number} of {max(number, status.waiting)} "
        f"in line, for {span(age(waiter.since))}: {how}. "
    )


def with_outlook(answer: Answer, status: SeenLock, ahead: int | None = None) -> Answer:
    """Add the lock's overrides and, given how many runs are ahead, how long the wait will be."""
    wait = None if ahead is None else expected_wait(status, ahead)
    parts = answer.text, f"Expected wait: {wait}" if wait else "", *said_of_overrides([status])
    more = {**answer.more, "expected_wait": wait and wait._asdict()}
    return Answer(answer.state, ". ".join(filter(None, parts)), more)


def ended(state: str, value: Any) -> Answer:
    """The answer for a run whose result has this final state and this value."""
    is_ours = isinstance(value, (LockHeldError, LeaseLostError))
    if is_ours and (step := _OF_STEP.search(str(value))):
        if state == states.REVOKED:
            return Answer("skipped", f"It was dropped, because {step[1]}", {"holder": None})
        return Answer("ended", f"It has failed, because {step[1]}", {"result": state})
    if isinstance(value, LockHeldError):
        outcome = "It was skipped" if state == states.REVOKED else "It has failed"
        why = f", because {whom(value.holder)} had its lock" if value.holder else ""
        if value.holder and value.holder.state == "rate_limited":
            why = f", because its rate limit was reached ({value.holder.worker})"
        for policy in POLICIES.values():
            if because := policy.explain_ending(value):
                why = f", because {because}"
        if why.startswith(", because it was interrupted"):  # its body has run, unlike a skipped one
            outcome, why = "It", why.removeprefix(", because it")
        reason = re.search(r" \(([^()]*)\)$", value.message)  # "... (the policy's reason)"
        why += f": {reason[1]}" if reason else ""
        more = {"holder": value.holder and vars(value.holder)}
        return Answer("skipped" if state == states.REVOKED else "failed", outcome + why, more)
    raised = f" with {type(value).__name__}" if state == states.FAILURE else ""
    return Answer("ended", f"It has ended: {state}{raised}", {"result": state})


def queued(message: Message, read_by: list[str] | None) -> Answer:
    """The answer for a run whose message is in the broker.

    ``read_by`` are the workers that consume its queue; ``None`` if no worker can be asked.
    """
    more = {**message._asdict(), "read_by": read_by or []}
    if message.due_in is not None:
        fact = "has not acknowledged it" if read_by is None else "none that answers knows it"
        return Answer(
            "unacknowledged",
            f"A worker has fetched its message, and {fact}. If that one is "
            f"dead, the broker delivers the message again in {span(message.due_in)}",
            more,
        )
    ahead = message.ahead or "no"
    text = f"It waits in the queue {message.queue}, behind {ahead} other messages"
    if read_by:
        text += f". {', '.join(read_by)} will fetch it"
    elif read_by is not None:
        text += f". No worker consumes that queue. Start one with --queues {message.queue}"
    return Answer("queued", text, more)


def in_backlog(
    message: Message, status: SeenLock, who_has: str, read_by: list[str] | None
) -> Answer:
    """The answer for a run in a backlog. ``who_has`` says who holds its lock, or has paused it."""
    queue, ahead = message.queue, message.ahead or 0
    text = (
        f"It waits for {short(status.key)} in a backlog of the queue {queue}, behind "
        f"{ahead or 'no'} other calls there. {counted(status.waiting)} in all"
    )
    text += f". {who_has}" if who_has else ""
    if read_by == []:
        text += f". No worker consumes that queue. Start one with --queues {queue}"
    more = {"queue": queue, "ahead": ahead, "read_by": read_by or [], "lock": as_data(status)}
    return Answer("backlog", text, more)


def not_found(is_whole_id: bool) -> Answer:
    """The answer for a run that is nowhere, not even in a queue."""
    text = (
        "No lock, line, result, queue or worker knows it. Either it has ended and left no "
        "result, or it was lost with its worker, or nobody has published it under this id "
        "to this broker"
    )
    if not is_whole_id:
        text += ". Of a run that has ended, the whole id is needed"
    return Answer("unknown", text, {})


def not_in_store(can_read_queues: bool, is_whole_id: bool) -> Answer:
    """The answer for a run that was not found, if no worker can be asked."""
    if can_read_queues:
        text = "No lock, line, result or queue knows it. It may run without a lock"
    else:
        text = (
            "No lock, line or result knows it. It may wait in the broker, or on a worker: for a "
            "slot, for its time, or far back in a line. It may also run without a lock"
        )
    text += ", have ended without a result, or was never published"
    return Answer("unknown", text if is_whole_id else f"{text}. Try its whole id", {})


def maybe_queued(unread: dict[str, Any], backlogs: Counter[str]) -> Answer:
    """The answer for a run that was not found, if the broker does not show its messages.

    ``unread`` has the number of messages in each queue that no worker consumes, and ``backlogs``
    the number of calls in the backlogs of each lock.
    """
    waiting = ", ".join(f"{name} ({count})" for name, count in unread.items() if count)
    text = "No lock, line, result or worker knows it. "
    text += (
        f"It may wait in a queue that no worker consumes: {waiting}"
        if waiting
        else "It may wait in its queue, have ended without a result, or was never published"
    )
    if backlogs:
        longest = (f"{short(key)} ({count})" for key, count in backlogs.most_common(MOST_NAMED))
        text += f". It may also wait in a backlog: {', '.join(longest)}"
    return Answer("unknown", text, {"unread": unread, "backlogs": backlogs})
