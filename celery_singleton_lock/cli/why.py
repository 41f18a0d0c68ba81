"""``why``: where a run is, and what it waits for."""

from __future__ import annotations

import re
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

import click
from celery import states
from celery.backends.base import DisabledBackend
from celery.exceptions import CeleryCommandException

from ..app.task_pauses import TaskPause
from ..errors import Holder, KeyDerivationError, LockHeldError
from ..escaping import bare
from ..inspection import Locks
from ..locking.keys import name_and_digest
from ..locking.stores.base import Waiter
from ..worker.remote_command import COMMAND
from ..worker.startup_warnings import tasks_that_lock
from .common import NO, UNAVAILABLE, Verb, as_json, ask_workers, end_with_no, timeout
from .liveness import DEAD, GONE, SILENT, UNKNOWN, RunStates, is_alive, said_of
from .lookup import MOST_NAMED, lock_name_in, named_in, names_meant, said_of_several
from .obstacles import in_a_circle, print_locks, who_has, why_no_seat
from .output import (
    age,
    as_data,
    counted,
    say,
    say_guess,
    say_json,
    seats_taken,
    short,
    span,
    whom,
)
from .parsing import task_ids
from .queues import Queues
from .views import SeenLock, look_at, look_at_all, statuses_and_pauses, with_seats

#: Seconds until a second look at the store. During the first, the run may have been on its way from
#: one place to another, and so in neither.
LOOK_AGAIN_AFTER = 0.2
#: What the error of a debounced call says, in body/contender.
_DEBOUNCED = " is left to the newer "
#: Characters of an id that are enough to look for it.
SHORTEST, LENGTH_OF_UUID = 3, 36
#: Locks whose lines are read at once.
_LINES = 500
#: What is said of a worker that does not confirm that it holds a run back.
_DOUBTS = {
    SILENT: "That worker does not answer. If it is dead, the broker delivers the message again",
    GONE: "That worker answers, and holds it back no longer. Ask again in a few seconds",
    UNKNOWN: "That worker cannot be asked, because the broker is away or refuses",
}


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


class _Fetched(NamedTuple):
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


@click.command(cls=Verb)
@click.argument("task_id")
@as_json
@timeout
@click.pass_context
def why(ctx: click.Context, /, task_id: str, is_json: bool, timeout: float, **_: Any) -> None:
    """Tell where the run TASK_ID is: it holds a lock, waits for one, was skipped, has ended.

    The first characters of an id are enough, and so is a line of a log that has it. With the name
    of a task, tell of all its runs that have a lock or wait for one.

    Exit code 1 if nobody knows it.
    """
    app, typed = ctx.obj.app, bare(task_id, has_end=True)
    if not typed:
        raise click.UsageError("Give the id of a run, or the name of a task")
    locks, paused, meant = _locks_named(app, task_id)
    if locks or paused:
        print_locks(ctx, locks, paused, is_json, timeout)
        return
    search = _Search(app, task_ids(task_id), timeout)
    answer = search.answer() or search.answer_to_prefix()
    is_known = answer is not None
    if not (is_known or meant) and names_meant(app, typed, (), any_part=True):
        # Only now, because the beginning of a task id may be part of a name too.
        locks, paused, meant = _locks_named(app, task_id, any_part=True)
        if locks or paused:
            say_guess(ctx, typed, ", ".join(meant))
            print_locks(ctx, locks, paused, is_json, timeout)
            return
    if not is_known and meant:
        text = f"No run of {', '.join(meant)} has a lock or waits for one. Ask for a run by its id"
        is_ambiguous = len(set(meant.values())) > 1
        answer = Answer("unknown", said_of_several(typed, meant) if is_ambiguous else text, {})
    answer = answer or search.nowhere()
    if is_json:
        say_json(ctx, {"task_id": search.task_id, "state": answer.state, **answer.more})
    else:
        if is_known:
            say_guess(ctx, task_id, search.task_id)
        say(ctx, answer.text)
    if not is_known:
        ctx.exit(NO)


def _task_names(app: Any) -> list[str]:
    return [each.name for each in tasks_that_lock(app)]


def _locks_named(
    app: Any, text: str, any_part: bool = False
) -> tuple[list[SeenLock], TaskPause | None, dict[str, str]]:
    """The locks to report on, if the user asks about a task or a lock and not about a run.

    Also returns the pause of their whole task, and the names that the text may mean.
    """
    typed = bare(text, has_end=True)
    is_run = re.search(r"\[|\btask |[0-9a-f]{8}-", text)  # "name[id]", "task id", or a UUID
    if is_run and not names_meant(app, typed, ()):
        return [], None, {}
    locks = Locks(app)
    found, pauses = statuses_and_pauses(locks)
    in_use = {name_and_digest(each.key)[0] for each in found} | {each.lock_name for each in pauses}
    meant = names_meant(app, typed, in_use, any_part)
    names = set(meant.values())
    name = names.pop() if len(names) == 1 else lock_name_in(app, text) if pauses else None
    paused = next((each for each in pauses if each.lock_name == name), None)
    if name:
        named = [each for each in found if name_and_digest(each.key)[0] == name]
    else:
        named = named_in(text, found, locks.key_prefix)
    return with_seats(locks, named), paused, meant


def _parked(task_id: str, answers: dict[str, Any]) -> dict[str, Waiter]:
    """Lock key → the run's place, if one of the workers has answered that it holds the run back."""
    # The number in line is the time of arrival in µs. The reply has no pid, so 0.
    return {
        reply["key"]: Waiter(task_id, worker, 0, reply["number"] / 1_000_000, "parked")
        for worker, reply in answers.items()
        if reply.get("key")
    }


class _Search:
    """Looks for one run.

    Args:
        app: The app.
        ids: Spellings of its task id. The first one that is found counts.
        seconds: How long workers have to answer.
    """

    def __init__(self, app: Any, ids: Sequence[str], seconds: float) -> None:
        self._app, self._ids, self._seconds = app, ids, seconds
        self._locks = Locks(app)
        #: The spelling that was found. Until then, the one that is most likely the id.
        self.task_id = ids[-1]
        #: The workers that have answered; ``None`` before all were asked.
        self._workers: list[str] | None = None
        #: The task ids of holders and waiting runs that the last look at the store came across.
        self._ids_in_store: list[str] = []

    def _is_meant(self, task_id: str) -> bool:
        """Whether this is one of the ids searched for. If so, also store it in ``self.task_id``."""
        if task_id in self._ids:
            self.task_id = task_id
            return True
        return False

    def _ask_all(self, command: str, **arguments: Any) -> dict[str, Any]:
        """Send a remote command to all workers, and return their answers by node name.

        The first call waits for the whole timeout and remembers which workers have answered. Later
        calls ask only those, and return as soon as all have answered.
        """
        answers = ask_workers(self._app, command, self._seconds, self._workers, **arguments)
        if self._workers is None:
            self._workers = list(answers)
        return answers

    def answer(self) -> Answer | None:
        """What became of the run; ``None`` if it is nowhere to be found."""
        answer = self.in_store() or self.in_results() or self.at_workers() or self.in_queue()
        if answer is None:
            time.sleep(LOOK_AGAIN_AFTER)
            answer = self.in_store() or self.in_results()
        return answer

    def answer_to_prefix(self) -> Answer | None:
        """What became of the run whose id begins with the typed text; ``None`` if there is none.

        Call it after :meth:`answer` has found nothing, and so has read all holders and lines. From
        then on, this search looks for that run's whole id.

        Raises:
            CeleryCommandException: There are several such runs.
        """
        prefix = self._ids[-1]
        is_prefix = SHORTEST <= len(prefix) < LENGTH_OF_UUID
        matches = self._ids_like(prefix) if is_prefix else []
        if len(matches) > 1:
            listed = ", ".join(matches[:MOST_NAMED])
            raise end_with_no(f"{prefix} is the beginning of {len(matches)} task ids: {listed}")
        if not matches:
            return None
        self._ids = matches
        return self.answer()

    def _ids_like(self, begin: str) -> list[str]:
        """The task ids that begin with ``begin``, or match it if it is cut like ``0d5f…8a21``.

        Looks at holders, waiting runs and workers, and at the queues only if that finds none.
        """
        seen_ids = [*self._ids_in_store]
        for command in ("active", "reserved", "scheduled"):
            for requests in self._ask_all(command).values():
                seen_ids += [each.get("request", each)["id"] for each in requests]
        first, _, last = begin.replace("...", "\u2026").partition("\u2026")  # cut in the middle

        def is_like(task_id: Any) -> bool:
            return str(task_id).startswith(first) and str(task_id).endswith(last)

        matches = list(dict.fromkeys(filter(is_like, seen_ids)))
        if not matches:
            _, names = self._queues()
            messages = Queues(self._app).find(is_like, names)
            matches = list(dict.fromkeys(each.task_id for each in messages or ()))
        return sorted(matches)

    # --- the lock store ---

    def in_store(self) -> Answer | None:
        """Look for the run in the lock store: it may hold a lock, or wait in line."""
        found = look_at_all(self._locks)
        self._ids_in_store = [holder.task_id for each in found for holder in each.holders]
        by_state = {
            holder.state: (each.about(holder), holder)
            for each in found
            for holder in each.holders
            if self._is_meant(holder.task_id)
        }
        # A run that holds a lock or waits for one may also have a reservation, for its retry. The
        # answer is about the held lock first, then the place in line, then the reservation.
        if "held" in by_state:
            return self._as_holder(*by_state["held"])
        waiting = self._in_line(found)
        return waiting or next((self._as_holder(*each) for each in by_state.values()), None)

    def _as_holder(self, status: SeenLock, who: Holder) -> Answer:
        """The answer for a run that has a lock: held, handed over, reserved or kept for it."""
        lock, since, left = short(status.key), span(age(who.since)), span(who.ttl_left or 0.0)
        run_state = RunStates(self._app, [status], self._seconds).of(status)
        if who.state == "held":
            text = f"It has held {lock} for {since} on {who.worker} (pid {who.pid}). "
            for remark in filter(None, (said_of(run_state, status), seats_taken(status))):
                text += f"{remark}. "
            text += f"{counted(status.waiting)} behind it"
        elif who.state == "handed_over":
            text = f"It is about to start on {who.worker}: {lock} was just handed to it"
        elif who.state == "reserved":
            text = f"It was published {since} ago. {lock} is reserved for it for another {left}"
        else:
            text = "A seat of " if status.limit > 1 else ""
            text += f"{lock} is kept after its run for another {left}: for its retry, or as long "
            text += "as lock_min_hold_from_start says"
        if status.pause:
            text += f". The lock is paused by {status.pause.worker}"
        fetched = self._fetched() if who.state in ("reserved", "kept") else None
        if fetched:
            text += f". {fetched.text}"
        elif who.state in ("reserved", "kept") or run_state in (DEAD, SILENT):
            text += self._on_message(status)
        more = {
            "lock": as_data(status),
            "message": fetched.more if fetched else None,
            "is_alive": is_alive(run_state),
        }
        return Answer(who.state or "", text, more)

    def _on_message(self, status: SeenLock) -> str:
        """What to add about the run's message: where it is, or that it is lost; else empty."""
        message = self.in_queue()
        if message:
            return f". {message.text}"
        # find() returns None if the broker does not show messages. Then nobody knows of a loss.
        is_awaited = status.holder is not None and status.holder.state == "reserved"
        if is_awaited and Queues(self._app).find(lambda _: False, ()) is not None:
            return (
                ". But no queue and no worker has its message, so it is lost. Call it again after "
                f"'singleton release {short(status.key)}'"
            )
        return ""

    def _in_line(self, found: Sequence[SeenLock]) -> Answer | None:
        """Look for the run among those that wait for these locks; ``None`` if it is not there.

        The store lists only the first runs that a worker holds back. If it does not list this run,
        ask the workers that hold back more.
        """
        waited_for = {each.key: each for each in found if each.waiting}
        if not waited_for:
            return None
        parking_workers: set[str] = set()
        for key, line in self._lines(list(waited_for)):
            self._ids_in_store += [waiter.task_id for waiter in line]
            if places := [waiter for waiter in line if self._is_meant(waiter.task_id)]:
                return self._as_listed(waited_for[key], line, places)
            parking_workers.update(waiter.worker for waiter in line if waiter.behind)
        for task_id in self._ids:
            answers = ask_workers(
                self._app, COMMAND, self._seconds, list(parking_workers), task_id=task_id
            )
            for key, waiter in _parked(task_id, answers).items():
                self.task_id = task_id
                return self._as_waiter(look_at(self._locks, key), self._locks.line(key), waiter)
        return None

    def _as_listed(self, status: SeenLock, line: list[Waiter], places: list[Waiter]) -> Answer:
        """The answer for a run that has these places in line, checked with the workers.

        The place of a dozing worker outlives it by many seconds. Meanwhile, the broker may deliver
        the run again, which then has a second place. So a worker's word goes before the store's.
        """
        parked = [each for each in places if each.state == "parked"]
        if not parked:
            return self._as_waiter(status, line, places[0])
        ask = partial(ask_workers, self._app, COMMAND, self._seconds, task_id=self.task_id)
        listed = [each.worker for each in parked]
        with_more = [each.worker for each in line if each.behind and each.worker not in listed]
        try:
            answers = ask(listed)
            found = _parked(self.task_id, answers) or _parked(self.task_id, ask(with_more))
        except CeleryCommandException:  # without the broker, the store still shows the line
            return self._as_waiter(status, line, places[-1], _DOUBTS[UNKNOWN])
        elsewhere = next((each for each in places if each not in parked), None)
        if waiter := found.get(status.key, elsewhere):
            return self._as_waiter(status, line, waiter)
        doubt = _DOUBTS[GONE if parked[-1].worker in answers else SILENT]
        with suppress(CeleryCommandException):  # the result backend is away
            if ended := self.in_results():  # no proof: an earlier call may have had the same id
                doubt += f". But its id has a result. {ended.text}"
        return self._as_waiter(status, line, parked[-1], doubt)

    def _lines(self, keys: list[str]) -> Iterator[tuple[str, list[Waiter]]]:
        """Yield each lock key with the runs that wait for it, read from the store in batches."""
        for first in range(0, len(keys), _LINES):
            batch = keys[first : first + _LINES]
            yield from zip(batch, self._locks.lines(batch), strict=True)

    def _as_waiter(
        self, status: SeenLock, line: Sequence[Waiter], waiter: Waiter, doubt: str = ""
    ) -> Answer:
        """The answer for a run that waits in line: its position, and who has the lock.

        ``doubt`` says why the run may have that place no longer.
        """
        number = 1 + self._ahead(status.key, line, waiter)
        how = {
            "parked": f"held back by {waiter.worker}, where it fills no slot",
            "awake": f"in a slot of {waiter.worker}",
            "queued": f"in its queue, from where it asks again; last seen by {waiter.worker}",
        }[waiter.state]
        text = (
            f"It waits for {short(status.key)}, number {number} of {max(number, status.waiting)} "
            f"in line, for {span(age(waiter.since))}: {how}. "
        )
        text += f"{doubt}. " if doubt else ""
        run_states = RunStates.of_all_holders(self._app, [status], self._seconds)
        text += who_has(status, run_states) or "The lock is free, and goes to the next in line"
        first = line[0] if line else waiter
        if reason := why_no_seat(self._app, status, first, self.task_id, self._seconds):
            text += f". {reason}"
        is_led_by_holder = not doubt and self._is_led_by(status.holders, waiter.worker)
        text += f". {in_a_circle(status)}" if is_led_by_holder else ""
        more = {"number": number, "at": waiter.worker, "how": waiter.state, "since": waiter.since}
        more.update(is_led_by_holder=is_led_by_holder, is_in_doubt=bool(doubt))
        return Answer("waiting", text, {**more, "lock": as_data(status)})

    def _is_led_by(self, holders: Sequence[Holder], worker: str) -> bool:
        """Whether a holder has published the waiting run, directly or through other runs.

        Follows the chain of parent ids, and asks ``worker``, where the run waits, first.
        """
        workers: list[str] | None = [worker]
        task_id = self.task_id
        holders = [each for each in holders if each.task_id != task_id]
        manual = {(each.worker, each.pid) for each in holders if not each.task_id}
        while holders and task_id:
            answers = ask_workers(self._app, COMMAND, self._seconds, workers, task_id=task_id)
            reply = next((each for each in answers.values() if each.get("parents")), None)
            if reply is None:
                return False
            if any(each.task_id in (*reply["parents"], reply["root"]) for each in holders):
                return True
            # "bodies" are the pids of the parents that run on the answering worker.
            if any((reply["host"], pid) in manual for pid in reply["bodies"]):
                return True
            # This worker does not know who has published the last parent, so ask all (None).
            # The chain ends at the root.
            last = reply["parents"][-1]
            task_id, workers = last if last != reply["root"] else "", None
        return False

    def _ahead(self, key: str, line: Sequence[Waiter], waiter: Waiter) -> int:
        """How many runs stand before this one in line.

        The store knows only the first runs that a worker holds back, so the workers count theirs.
        """
        before = [each for each in line if each.since < waiter.since]
        asked = {each.worker for each in before if each.behind}
        number = round(waiter.since * 1_000_000)  # a number in line is the arrival in µs
        answers = ask_workers(
            self._app, COMMAND, self._seconds, list(asked), key=key, number=number
        )
        ahead_by_worker: dict[str, int] = {
            worker: each["ahead"] for worker, each in answers.items() if "ahead" in each
        }
        others = [
            each for each in before if each.state != "parked" or each.worker not in ahead_by_worker
        ]
        # A run that was delivered again may still have its old place.
        others = [each for each in others if each.task_id != waiter.task_id]
        return len(others) + sum(ahead_by_worker.values())

    # --- elsewhere ---

    def in_results(self) -> Answer | None:
        """Look for a stored result of the run."""
        if isinstance(self._app.backend, DisabledBackend):
            return None
        for task_id in self._ids:
            answer = self._in_result(task_id)
            if answer:
                self.task_id = task_id
                return answer
        return None

    def _in_result(self, task_id: str) -> Answer | None:
        """How the run has ended, by the result backend; ``None`` if that has no final state."""
        result = self._app.AsyncResult(task_id)
        try:
            state, value = result.state, result.result
        except Exception as error:
            message = f"The result backend did not answer: {error}"
            raise CeleryCommandException(message, exit_code=UNAVAILABLE) from error
        if state not in states.READY_STATES:
            return None
        if isinstance(value, LockHeldError):
            outcome = "It was skipped" if state == states.REVOKED else "It has failed"
            why = f", because {whom(value.holder)} had its lock" if value.holder else ""
            if value.holder and _DEBOUNCED in value.message:
                why = f", because it was debounced: it gave way to task {value.holder.task_id}"
            reason = re.search(r" \(([^()]*)\)$", value.message)  # "... (the policy's reason)"
            why += f": {reason[1]}" if reason else ""
            more = {"holder": value.holder and vars(value.holder)}
            return Answer("skipped" if state == states.REVOKED else "failed", outcome + why, more)
        raised = f" with {type(value).__name__}" if state == states.FAILURE else ""
        return Answer("ended", f"It has ended: {state}{raised}", {"result": state})

    def at_workers(self) -> Answer | None:
        """Look for the run among the messages that workers have fetched."""
        message = self._fetched()
        if message is None:
            return None
        status = None if message.state == "active" else self._lock_needed_by(message.about)
        text, task = message.text, self._app.tasks.get(message.about.get("name"))
        if message.state == "scheduled" and getattr(task, "on_conflict", None) == "debounce":
            text += ". It is debounced, so it may give way to a newer call"
        # in_store() has not found the run, so it has no lock in the store that we ask.
        if message.state == "active" and message.about.get("name") in _task_names(self._app):
            text += ", and has no lock here. 'singleton doctor' tells where its worker keeps locks"
        if status and (status.holder or status.pause):
            text += f". It needs {short(status.key)}. {who_has(status)}"
            if self._is_led_by(status.holders, message.worker):
                text += f". {in_a_circle(status)}"
        return Answer("at worker", text, {**message.more, "lock": status and as_data(status)})

    def _fetched(self) -> _Fetched | None:
        """Ask the workers for the run's message; ``None`` if none that answers has it."""
        answers = self._ask_all("query_task", ids=list(self._ids))
        found = [
            _Fetched(worker, *by_id[task_id])
            for worker, by_id in answers.items()
            for task_id in filter(self._is_meant, by_id)
        ]
        if found and found[0].state != "scheduled":
            return found[0]
        # Celery may not find a run by its id while its message waits for its eta. Before 5.7 it
        # never does. Later releases do not if the run went back to its queue before: they forget
        # the id when the earlier delivery ends.
        answers = self._ask_all("scheduled")
        for worker, messages in answers.items():
            for each in messages:
                if self._is_meant(each["request"]["id"]):
                    return _Fetched(worker, "scheduled", each["request"], each.get("eta") or "")
        return found[0] if found else None

    def _queues(self) -> tuple[dict[str, list[str]], list[str]]:
        """Queue → the workers that consume it; and all queues that are known."""
        readers = defaultdict(list)
        for worker, queues in self._ask_all("active_queues").items():
            for each in queues or ():
                readers[each["name"]].append(worker)
        return readers, list(dict.fromkeys([*Queues(self._app).names(), *readers]))

    def in_queue(self) -> Answer | None:
        """Look for the run's message in the queues, and among those that dead workers had."""
        readers, names = self._queues()
        message = next(iter(Queues(self._app).find(self._is_meant, names) or ()), None)
        if message is None:
            return None
        more = {**message._asdict(), "read_by": readers.get(message.queue, [])}
        if message.due_in is not None:
            return Answer(
                "unacknowledged",
                "A worker has fetched its message, and none that answers knows it. If that one is "
                f"dead, the broker delivers the message again in {span(message.due_in)}",
                more,
            )
        ahead = message.ahead or "no"
        text = f"It waits in the queue {message.queue}, behind {ahead} other messages"
        if readers.get(message.queue):
            text += f". {', '.join(readers[message.queue])} will fetch it"
        else:
            text += f". No worker consumes that queue. Start one with --queues {message.queue}"
        return Answer("queued", text, more)

    def nowhere(self) -> Answer:
        """The answer if the run was not found: where it is not, and what may have become of it."""
        readers, names = self._queues()
        queues = Queues(self._app)
        # find() returns None unless the broker shows messages, so that the queues were searched.
        if queues.find(lambda _: False, ()) is not None:
            text = (
                "No lock, line, result, queue or worker knows it. Either it has ended and left no "
                "result, or it was lost with its worker, or nobody has published it under this id "
                "to this broker"
            )
            if len(self._ids[-1]) < LENGTH_OF_UUID:
                text += ". Of a run that has ended, the whole id is needed"
            return Answer("unknown", text, {})
        unread = {each: queues.count(each) for each in names if each not in readers}
        waiting = ", ".join(f"{name} ({count})" for name, count in unread.items() if count)
        text = "No lock, line, result or worker knows it. "
        text += (
            f"It may wait in a queue that no worker consumes: {waiting}"
            if waiting
            else "It may wait in its queue, have ended without a result, or was never published"
        )
        return Answer("unknown", text, {"unread": unread})

    def _lock_needed_by(self, about: dict[str, Any]) -> SeenLock | None:
        """The status of the lock that a message needs.

        ``None`` if the task takes no lock, or if the arguments make no lock key: Celery does not
        show all of them here as they were.
        """
        task = self._app.tasks.get(about["name"])
        if getattr(task, "_singleton_own_options", None) is None:
            return None
        try:
            key = task.lock(*about["args"], **about["kwargs"]).key
        except (TypeError, KeyDerivationError):
            return None
        return look_at(self._locks, key)
