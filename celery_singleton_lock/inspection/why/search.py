"""Looks for a run wherever it can be: in the lock store, the results, the workers, the queues."""

from __future__ import annotations

import time
from collections import defaultdict
from typing import Any

from celery import states
from celery.backends.base import DisabledBackend
from celery.backends.rpc import RPCBackend
from celery.exceptions import CeleryCommandException
from celery.platforms import EX_UNAVAILABLE

from ...app.locked_tasks import tasks_that_lock
from ...errors import Holder, KeyDerivationError
from ...locking.keys import is_success_key
from ...options.policies import POLICIES
from ...text.escaping import escape
from ...worker.backlog.survey import waiting_in_backlogs
from .. import Locks
from ..calls import call_entries
from ..descriptions import MOST_NAMED, age, as_data, short
from ..layout import lines, remedy, singleton_command, with_details
from ..liveness import DEAD, SILENT, RunStates, is_alive
from ..queues import Message, Queues
from ..snapshots import LockSnapshot, lock_snapshot, with_limits, with_seats
from ..workflows import workflows_with_step
from .answers import (
    Answer,
    Fetched,
    as_step,
    ended,
    has_lock,
    in_backlog,
    maybe_queued,
    message_is_lost,
    not_found,
    not_in_store,
    queued,
    step_not_found,
    succeeded,
    unfinished,
    with_outlook,
)
from .in_line import LineSearch
from .obstacles import describe_deadlock, describe_holders, how_to_unblock
from .wanted import WantedRun

#: Seconds until a second look. During the first, the run may have been on its way from one place to
#: another, and so in neither.
RECHECK_AFTER = 0.2
#: Characters of an id that are enough to look for it.
SHORTEST = 3
LENGTH_OF_UUID = 36


class Search:
    """Looks for one run."""

    def __init__(self, app: Any, run: WantedRun) -> None:
        self._app = app
        self._locks = Locks(app)
        self._run = run
        self._in_line = LineSearch(app, run, self.in_results)
        #: The run's messages in the broker; ``None`` until that has been read.
        self._messages: list[Message] | None = None
        #: The locks that the last look at the store has found.
        self._found: list[LockSnapshot] = []
        #: The task id, the state and the value of a stored result that is not final.
        self._unfinished: tuple[str, str, Any] | None = None

    def answer(self) -> Answer | None:
        """What became of the run; ``None`` if it is nowhere to be found."""
        self._messages = None
        answer = self._search()
        if self._has_left_its_queue():
            # It may have done so only after the workers and the store were asked. The broker is not
            # read again, so that all other answers are newer than its answer.
            time.sleep(RECHECK_AFTER)
            answer = self._search()
        return self._with_workflows(answer or self._in_call_entries() or self._as_unfinished())

    def _in_call_entries(self) -> Answer | None:
        """The answer for a run that is known only by its own reservation, or by its success."""
        for status in call_entries(self._app):
            (who,) = status.holders
            self._run.ids_in_store.append(who.task_id)
            if not self._run.is_meant(who.task_id):
                continue
            return succeeded(who) if is_success_key(status.key) else self._as_holder(status, who)
        return None

    def _as_unfinished(self) -> Answer | None:
        """The answer for a run that has started, by the result backend, and is nowhere now."""
        if self._unfinished is None:
            return None
        if ending := self.in_results():  # it has ended while the workers were asked
            return ending
        self._run.task_id, state, value = self._unfinished
        return unfinished(state, value, self._run.workers, self._can_read_queues())

    def _with_workflows(self, answer: Answer | None) -> Answer | None:
        """Add the workflows that the run is a step of. The store also knows a step that is lost."""
        steps = workflows_with_step(self._locks, self._found, self._run.is_meant)
        # The last step of self.replace() has the id of the first run, and so has a retry.
        steps = [
            (status, step)
            for status, step in steps
            if status.holder and status.holder.task_id != self._run.task_id
        ]
        if not steps:
            return answer
        _, first_step = steps[0]
        answer = answer or step_not_found(first_step, self._can_read_queues(), self._run.can_ask)
        run_states = RunStates(self._app, [status for status, _ in steps], self._run.seconds)
        return as_step(answer, [(status, run_states.describe(status)) for status, _ in steps])

    def _search(self) -> Answer | None:
        return self.in_store() or self.in_results() or self.at_workers() or self.in_queue()

    def _has_left_its_queue(self) -> bool:
        """Whether the broker was read, and has shown the message in no queue and no backlog."""
        return self._messages is not None and all(m.due_in is not None for m in self._messages)

    def answer_to_prefix(self) -> Answer | None:
        """What became of the run whose id begins with the typed text; ``None`` if there is none.

        Call it after :meth:`answer` has found nothing, and so has read all holders and lines. From
        then on, this search looks for that run's whole id.

        Raises:
            CeleryCommandException: There are several such runs.
        """
        prefix = self._run.ids[-1]
        is_prefix = SHORTEST <= len(prefix) < LENGTH_OF_UUID
        matches = self._ids_like(prefix) if is_prefix else []
        if len(matches) > 1:
            listed = ", ".join(matches[:MOST_NAMED])
            message = f"{prefix} matches {len(matches)} task ids: {listed}"
            raise CeleryCommandException(escape(message), exit_code=1)
        if not matches:
            return None
        self._run.ids = matches
        return self.answer()

    def _ids_like(self, begin: str) -> list[str]:
        """The task ids that begin with ``begin``, or match it if it is cut like ``0d5f…8a21``.

        Looks at holders, waiting runs and workers, and at the queues only if that finds none.
        """
        seen_ids = [*self._run.ids_in_store]
        for command in ("active", "reserved", "scheduled"):
            for requests in self._run.ask_all(command).values():
                seen_ids += [request.get("request", request)["id"] for request in requests]
        first, _, last = begin.replace("...", "\u2026").partition("\u2026")  # cut in the middle

        def is_like(task_id: Any) -> bool:
            return str(task_id).startswith(first) and str(task_id).endswith(last)

        matches = list(dict.fromkeys(filter(is_like, seen_ids)))
        if not matches:
            _, names = self._queues()
            messages = Queues(self._app).find(is_like, [first], names)
            matches = list(dict.fromkeys(message.task_id for message in messages))
        return sorted(matches)

    def nowhere(self) -> Answer:
        """The answer if the run was not found: where it is not, and what may have become of it."""
        is_whole_id = len(self._run.ids[-1]) >= LENGTH_OF_UUID
        if not self._run.can_ask:
            return not_in_store(self._can_read_queues(), is_whole_id)
        readers, names = self._queues()
        if self._can_read_queues():
            return not_found(is_whole_id)
        queues = Queues(self._app)
        unread = {name: queues.count(name) for name in names if name not in readers}
        return maybe_queued(unread, waiting_in_backlogs(self._app, names))

    # --- in the lock store ---

    def in_store(self) -> Answer | None:
        """Look for the run in the lock store: it may hold a lock, or wait in line."""
        found = with_seats(self._locks, self._locks)
        self._found = found
        self._run.ids_in_store = [holder.task_id for status in found for holder in status.holders]
        by_state = {
            holder.state: (status.about(holder), holder)
            # A first run's retry has an inner lock too, but its workflow says more.
            for status in sorted(found, key=lambda status: bool(status.workflows))
            for holder in status.holders
            if self._run.is_meant(holder.task_id)
        }
        # A run that holds a lock or waits for one may also have a reservation, for its retry. The
        # answer is about the held lock first, then the place in line, then the reservation.
        if "held" in by_state:
            return self._as_holder(*by_state["held"])
        waiting = self._in_line.answer(found)
        return waiting or next((self._as_holder(*entry) for entry in by_state.values()), None)

    def _as_holder(self, status: LockSnapshot, who: Holder) -> Answer:
        """The answer for a run that has a lock: held, handed over, reserved or kept for it."""
        seconds = age(who.since)  # before the workers take their time to answer
        (status,) = with_limits(self._locks, [status])
        run_states = RunStates(self._app, [status], self._run.seconds)
        run_state = run_states.of(status)
        flow = status.workflow
        text = has_lock(status, who, seconds, run_states.describe(status))
        is_expected = who.state in ("reserved", "kept")
        may_be_redelivered = run_state in (DEAD, SILENT) and not flow
        fetched = self._fetched() if is_expected else None
        if fetched:
            if parked := self._if_parked(fetched):
                return parked
            text = with_details(text, fetched.text)
        elif is_expected or may_be_redelivered:
            text = with_details(text, self._on_message(status))
        # Only this holder's worker was asked, so nothing is known about the other seats.
        own_seat = status._replace(seats=[seat for seat in status.seats if seat.holder == who])
        text = with_details(text, how_to_unblock(own_seat, run_states))
        more = {
            "lock": as_data(status),
            "message": fetched.more if fetched else None,
            "is_alive": is_alive(run_state),
        }
        return with_outlook(Answer(who.state or "", text, more), status)

    def _on_message(self, status: LockSnapshot) -> str:
        """What to add about the run's message: where it is, or that it is lost; else empty."""
        message = self.in_queue()
        is_held = status.holder is not None and status.holder.state == "held"
        # The message of a dead holder may have come again, to a worker that was not asked yet.
        if message and is_held and self._has_left_its_queue() and (fetched := self._fetched()):
            return (self._if_parked(fetched) or fetched).text
        if message:
            return message.text
        is_awaited = status.holder is not None and status.holder.state == "reserved"
        return message_is_lost(status) if is_awaited and self._can_read_queues() else ""

    # --- in the result backend ---

    def in_results(self) -> Answer | None:
        """Look for a stored result of the run."""
        # rpc:// sends a result only to its caller, and a look for it would declare a queue.
        if isinstance(self._app.backend, (DisabledBackend, RPCBackend)):
            return None
        for task_id in self._run.ids:
            answer = self._in_result(task_id)
            if answer:
                self._run.task_id = task_id
                return answer
        return None

    def _in_result(self, task_id: str) -> Answer | None:
        """How the run has ended, by the result backend; ``None`` if that has no final state."""
        result = self._app.AsyncResult(task_id)
        try:
            state = result.state
            value = result.result
        except Exception as error:
            message = f"Could not read from the result backend: {error}"
            raise CeleryCommandException(message, exit_code=EX_UNAVAILABLE) from error
        if state not in (states.PENDING, states.RECEIVED):
            self._unfinished = task_id, state, value
        return ended(state, value) if state in states.READY_STATES else None

    # --- at the workers ---

    def at_workers(self) -> Answer | None:
        """Look for the run among the messages that workers have fetched."""
        message = self._fetched()
        if message is None:
            return None
        if parked := self._if_parked(message):
            return parked
        status = None if message.state == "active" else self._needed_lock(message.about)
        text = lines(message.text)
        task = self._app.tasks.get(message.about.get("name"))
        policy = POLICIES.get(str(getattr(task, "on_conflict", None)))
        if message.state == "scheduled" and policy and policy.remark_on_delay:
            text = with_details(text, policy.remark_on_delay)
        # in_store() has not found the run, so it has no lock in the store that we ask.
        if message.state == "active" and task in tasks_that_lock(self._app):
            check = remedy("To see where its worker stores locks", singleton_command("doctor"))
            text = with_details(text, "It holds no lock in this lock store", check)
        if status and status.is_blocked:
            is_led = self._run.has_ancestor_in(status.holders, message.worker)
            text = with_details(
                text,
                f"It needs the lock {short(status.key)}",
                describe_holders(status),
                describe_deadlock(status) if is_led else "",
                how_to_unblock(status),
            )
        return Answer("at worker", text, {**message.more, "lock": status and as_data(status)})

    def _if_parked(self, message: Fetched) -> Answer | None:
        """The answer if the run is parked, although the store has not shown it in line.

        Its worker may have reported it only since. To Celery, it looks like a run with an eta.
        """
        return self._in_line.at([message.worker]) if message.state == "scheduled" else None

    def _fetched(self) -> Fetched | None:
        """Ask the workers for the run's message; ``None`` if none that answers has it."""
        answers = self._run.ask_all("query_task", ids=list(self._run.ids))
        found = [
            Fetched(worker, *by_id[task_id])
            for worker, by_id in answers.items()
            for task_id in filter(self._run.is_meant, by_id)
        ]
        if found and found[0].state != "scheduled":
            return found[0]
        # Celery may not find a run by its id while its message waits for its eta. Before 5.7 it
        # never does. Later releases do not if the run was requeued before: they forget
        # the id when the earlier delivery ends.
        answers = self._run.ask_all("scheduled")
        for worker, messages in answers.items():
            for message in messages:
                if self._run.is_meant(message["request"]["id"]):
                    return Fetched(
                        worker, "scheduled", message["request"], message.get("eta") or ""
                    )
        return found[0] if found else None

    def _needed_lock(self, about: dict[str, Any]) -> LockSnapshot | None:
        """The status of the lock that a message needs.

        ``None`` if the task takes no lock, or if the arguments make no lock key: Celery does not
        show all of them here as they were, and it shows no headers.
        """
        task = self._app.tasks.get(about["name"])
        options = getattr(task, "_singleton_declared_options", None)
        if options is None or options.lock_headers:
            return None
        try:
            key = task.lock(*about["args"], **about["kwargs"]).key
        except (TypeError, KeyDerivationError):
            return None
        return lock_snapshot(self._locks, key)

    # --- in the queues ---

    def in_queue(self) -> Answer | None:
        """Look for the run's message in queues and backlogs, and among those of dead workers."""
        readers, names = self._queues()
        if self._messages is None:
            self._messages = Queues(self._app).find(self._run.is_meant, self._run.ids, names)
        message = next(iter(self._messages), None)
        if message is None:
            return None
        read_by = readers.get(message.queue, []) if self._run.can_ask else None
        if message.backlog_of:
            status = lock_snapshot(self._locks, message.backlog_of)
            answer = in_backlog(
                message, status, lines(describe_holders(status), how_to_unblock(status)), read_by
            )
            ahead = (message.ahead or 0) + sum(1 + w.behind for w in self._locks.line(status.key))
            return with_outlook(answer, status, None if read_by == [] else ahead)
        return queued(message, read_by, self._run.has_no_workers)

    def _queues(self) -> tuple[dict[str, list[str]], list[str]]:
        """Queue → the workers that consume it; and all queues that are known."""
        readers = defaultdict(list)
        for worker, queues in self._run.ask_all("active_queues").items():
            for queue in queues or ():
                readers[queue["name"]].append(worker)
        return readers, list(dict.fromkeys([*Queues(self._app).names(), *readers]))

    def _can_read_queues(self) -> bool:
        """Whether the broker shows its messages. If not, nobody knows whether one is lost."""
        return Queues(self._app).can_be_read()
