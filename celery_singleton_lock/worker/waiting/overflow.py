"""Which waiting runs a worker does not keep, and where they go. :mod:`..backlog` moves them.

- The end of a long line goes to its backlog. So does each new run whose lock has a backlog.
- With priorities, all of that holds for each priority, because each has its own backlog.
- So does a flood that wants more slots than the worker has, or it would block its queue.
- If the worker is full and there is no backlog, the last run of a line goes round its queue.
- If its runs are too large, even the only run of a line leaves, in one of these two ways.
- Runs that wait only because this worker has no slot go back to their queue, for other workers.
- A run that has been here for a third of the broker's timeout is renewed, or sent anew.

Runs that poll for their lock get no backlog. A message of Celery's protocol 1 gets one only when
the worker is full, because it has no room for our headers.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from itertools import count, islice
from typing import Any, Concatenate, ParamSpec, Protocol, TypeVar

from celery.worker import state

from ...app.hooks import app_hooks, lock_keys
from ...app.locks import AppLocks
from ...errors import SingletonError
from ...locking.keys import is_queued_key, lock_of_call
from ...locking.stores.base import Place
from ...locking.stores.terms import HEAD_START, urgency_in
from ...messages.delivery import Delivery, publish_time, read_message_id, read_urgency
from ...messages.headers import Waiting, read_pinned_key, read_reserved_keys, read_retries
from ...options.lock_options import LockOptions
from ...text.loggers import get_logger
from ..backlog.mover import Mover, Way
from ..base_request import BaseRequest
from ..brokers.base import Backlog, Call, fetched_from
from ..brokers.redis_restore import allow_restore
from .lines import WorkerLines
from .requests import request_of
from .runs import MOST_BYTES, MOST_BYTES_IN_LINE, State, TrackedRun, TrackedRuns, in_order

logger = get_logger(__name__)

#: How many runs of one lock a worker takes from a queue before the others go to a backlog. No other
#: worker can start these, so they are few.
LONGEST_LINE = 50
#: The same for runs that have waited before, if they would lose their turn at the end of a backlog.
LONGEST_LINE_TO_KEEP_ORDER = 1000


P = ParamSpec("P")
T = TypeVar("T")


class Decide(Protocol):
    """Calls a function with the state machine: see ``Parking._decide``."""

    def __call__(
        self, event: Callable[Concatenate[WorkerLines, P], T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Returns what the function returns."""


@dataclass
class Overflow:
    """Sends runs from one worker's lines to the broker.

    Its choices depend on what the broker takes at the moment, so they are not in the state machine.
    Its methods that get ``lines`` are events for that machine, and do not block.
    """

    _consumer: Any
    _locks: AppLocks
    _decide: Decide
    _mover: Mover
    #: How many runs the worker parks at most.
    most: int
    #: Whether the worker was full when it last parked a run.
    _has_overflown: bool = False
    _asked_at: float = 0.0
    #: Whether the broker has yet to answer which queues are empty.
    _is_asking: bool = False
    #: Queue → the last new call from there that was to go to a backlog.
    _last_moved: dict[str, Any] = field(default_factory=dict)

    # --- a line is too long ---

    def divert(self, message: Any) -> bool:
        """Move a message that Celery has not read yet, if its run would only be moved later."""
        if not (self._mover.backlogs or self._has_overflown):
            return False  # spares most messages a second look at their arguments
        with self._mover.jobs.undisturbed:
            # One reading of the clock for all calls that are moved together. Otherwise the last
            # ones would get their places after calls that another worker has read meanwhile.
            places = count(int((time.time() + self._locks.clock_ahead) * 1_000_000))
            call, way = self._as_overflow(places, message)
            if call and way == "backlog":
                self._mover.move_with_next(call, partial(self._for_known_backlog, places))
            elif call:
                self._mover.move([call], way)
        return call is not None

    def _for_known_backlog(self, places: Iterator[int], message: Any) -> Call | None:
        call, way = self._as_overflow(places, message)
        return call if call and way == "backlog" and call.backlog in self._mover.backlogs else None

    def _as_overflow(self, places: Iterator[int], message: Any) -> tuple[Call | None, Way]:
        """The call of a message and its way, if it is behind all that this worker keeps."""
        backlog = self._message_backlog(message)
        if backlog is None:
            return None, "queue"
        waiting = Waiting.from_headers(message.headers)
        is_new = not waiting.place
        is_redelivered = message.delivery_info.get("redelivered")
        if read_retries(message.headers) and waiting.since is None:
            return None, "queue"  # the lock may be kept for it
        if is_new and is_redelivered and not self._is_from_the_end(message, backlog):
            return None, "queue"  # Parking finds its place, ahead of the backlog
        place = waiting.place or next(places) - backlog.urgency * HEAD_START
        way: Way | None = "backlog"
        if not (is_new and backlog in self._mover.backlogs and self._mover.takes(backlog)):
            way = self._decide(self._way_for_message, backlog, is_new, place)
        if way is None:
            return None, "queue"
        if is_new and not is_redelivered:
            self._last_moved[backlog.queue] = message
        waiting = waiting.at_conflict(Place(place, waiting.served))
        return self._call(message, backlog, waiting), way

    def _way_for_message(
        self, lines: WorkerLines, backlog: Backlog, is_new: bool, place: int
    ) -> Way | None:
        line = lines.runs.line(backlog.key)
        is_last = line and line[-1].number < place
        return self._way_out(lines, backlog, is_new, added=1) if is_last else None

    def _is_from_the_end(self, message: Any, backlog: Backlog) -> bool:
        """Whether a redelivered call was published nearer to its backlog's end than to the front.

        It can only be put at one of the two. Calls that were parked on a dead worker belong at the
        front. But a quorum queue also redelivers what was on its way when a consumer tag was
        replaced, and those calls would pass the whole backlog.
        """
        last = self._last_moved.get(backlog.queue)
        if last is None or backlog not in self._mover.backlogs:
            return False
        run = self._decide(lambda lines: lines.runs.last(backlog.key, backlog.urgency))
        front = _published(request_of(run).message) if run else 0.0
        end = _published(last)
        return 0 < front < end and _published(message) > (front + end) / 2

    def _message_backlog(self, message: Any) -> Backlog | None:
        """The queue and lock of a message, if its run would wait in line as soon as it came."""
        consumer = self._consumer
        name = message.headers.get("task")
        if not isinstance(name, str) or not _asks_for_lock_at_once(message):
            return None
        options = _task_options(consumer.app.tasks.get(name))
        if options is None or options.on_conflict != "wait":
            return None
        has_rate_limit = consumer.task_buckets.get(name) is not None
        if has_rate_limit or options.message_terms(message.headers) is None:
            return None
        key = self._message_key(message, options)
        if key is None:
            return None
        delivery = Delivery.from_message(consumer, message, "", key, can_be_parked=True)
        urgency = read_urgency(consumer, message) if options.lock_order == "priority" else 0
        return Backlog(delivery.queue, key, urgency) if delivery.can_be_parked else None

    def _message_key(self, message: Any, options: LockOptions) -> str | None:
        """The lock key of a message; ``None`` if only its run can derive it, or nobody."""
        prefix = self._locks.address.key_prefix
        pinned = read_pinned_key(message.headers, options.lock_name)
        if not pinned and callable(options.effective_lock_args):
            return None
        try:
            args, kwargs, _ = message.decode()
            if pinned:
                return prefix + pinned
            key = options.key(prefix, args, kwargs, message.headers)
        except Exception as error:  # noqa: BLE001 -- a body can be anything; its run reports that
            logger.debug(
                "Could not read the arguments of task %s: %s",
                message.headers["id"],
                type(error).__name__,
            )
            return None
        return lock_keys(self._consumer.app, key, message).taken

    def _way_out(
        self, lines: WorkerLines, backlog: Backlog, is_new: bool, added: int = 0
    ) -> Way | None:
        """Where the last run of a line has to go, with ``added`` more runs; ``None`` to stay."""
        mover = self._mover
        is_full = lines.runs.parked + added > self.most
        is_late = not is_new and not mover.broker.is_sorted and backlog in mover.backlogs
        longest = LONGEST_LINE_TO_KEEP_ORDER if is_late else LONGEST_LINE
        line = lines.runs.lines[backlog.key]
        is_large = line.size > MOST_BYTES_IN_LINE and not is_late
        is_long = is_large or line.from_queues[backlog.urgency] + added > longest
        is_flood = not added and not is_late and lines.intake.takes_for_flood(backlog.key)
        has_to_leave = is_long or is_full or is_flood
        if has_to_leave and mover.takes(backlog, is_long):
            return "backlog"
        return "round" if is_full and mover.can_send_back else None

    def can_make_room(
        self, lines: WorkerLines, request: BaseRequest, key: str | None, place: int
    ) -> bool:
        """Whether a run can be parked in a full worker, because another one can leave for it."""
        line = lines.runs.line(key or "")
        is_ahead_of_last = line and place < line[-1].number
        if fetched_from(request.message) or is_ahead_of_last:
            return True
        has_spare_run = bool(line or lines.runs.with_spare_runs)
        return has_spare_run and self._mover.can_send_back

    def trim(self, added: TrackedRun, is_new: bool) -> TrackedRun | None:
        """Shorten a line, now that one more run is parked there.

        Returns:
            A run that has to leave but cannot be moved, so it has to poll; else ``None``.
        """
        with self._mover.jobs.undisturbed:
            last, way = self._decide(self._take_last, added, is_new)
            if last and way:
                self._mover.move(self._let_go([last]), way)
            self._shed(added.key)
        return None if way else last

    def _take_last(
        self, lines: WorkerLines, added: TrackedRun, is_new: bool
    ) -> tuple[TrackedRun | None, Way | None]:
        """The run that has to leave, if any. It is taken out if there is a way for it."""
        is_full = lines.runs.parked > self.most
        self._has_overflown = False
        last = _first_to_leave(lines.runs, added, is_full)
        if last is None:
            return None, None
        way = self._way_out(lines, _backlog(last), is_new) if _may_leave(last) else None
        if way:
            self._has_overflown = is_full
            lines.take([last])
            return last, way
        if is_full:
            return last, None
        return None, None

    def _shed(self, key: str) -> None:
        """Move runs until the others fit, if a run of this lock has used up the memory."""
        while found := self._decide(self._take_large, key):
            self._mover.move(self._let_go(found[0]), found[1])

    def _take_large(self, lines: WorkerLines, key: str) -> tuple[list[TrackedRun], Way] | None:
        runs = lines.runs
        if runs.size <= MOST_BYTES:
            return None

        def last_from_queue(key: str) -> TrackedRun | None:
            line = reversed(runs.line(key))
            return next((run for run in line if not run.is_fetched and _may_leave(run)), None)

        if (last := last_from_queue(key)) and self._mover.takes(_backlog(last), False):
            return lines.take([last]), "backlog"
        # Take a run from the oldest line that is not small. If the new run went round the queue
        # instead, it would never stay here for long enough to get its lock.
        large = (
            k for k, line in runs.lines.items() if 2 * line.size * len(runs.lines) >= runs.size
        )
        last = next(filter(None, map(last_from_queue, large)), None)
        return (lines.take([last]), "round") if last and self._mover.can_send_back else None

    def give_back(self, backlog: Backlog) -> None:
        """Return the runs from a backlog to its front, because its turn is over."""
        runs = filter(_may_leave, self._decide(WorkerLines.parked, backlog.key))
        calls = self._take(run for run in runs if _source(run) == backlog)
        if self._mover.broker.is_sorted:
            self._mover.move(calls, "backlog")
        else:
            self._mover.broker.hand_back(calls)

    def _take(self, runs: Iterable[TrackedRun]) -> list[Call]:
        """Take those of these runs out that are still parked, and return their calls in order."""
        return self._let_go(self._decide(WorkerLines.take, runs))

    def _let_go(self, runs: Iterable[TrackedRun]) -> list[Call]:
        return [self._forget(request_of(run)) for run in runs]

    def _forget(self, request: BaseRequest) -> Call:
        """Have Celery forget a run that has not gone to the pool, and return its call."""
        state.task_ready(request)
        request.stop_waiting()
        delivery = request.delivery
        backlog = Backlog(delivery.queue, delivery.key or "", urgency_in(delivery.owner_token))
        return self._call(request.message, backlog, request.waiting)

    def _call(self, message: Any, backlog: Backlog, waiting: Waiting) -> Call:
        """The call of a message that leaves this worker."""
        for hooks in app_hooks(self._consumer.app):
            hooks.on_move(message, *backlog)
        allow_restore(message)  # the move may fail, and a diverted message has had no request
        call = Call(message, backlog, waiting)
        # The broker forgets that it has redelivered a message when that is published again.
        return call.as_redelivered() if message.delivery_info.get("redelivered") else call

    # --- the worker has no slot ---

    def share(self, keys: Collection[str]) -> None:
        """Return runs to their queue whose locks have room, if the worker has far too many.

        Only to an empty queue. Otherwise they would lose their turn, and an idle worker has
        something to take anyway.
        """
        if time.monotonic() < self._asked_at + 0.5 or not self._mover.can_send_back:
            return
        # One thread both asks and sends. If the broker answers slowly, a question per heartbeat
        # would pile up there, and hold up the runs that are leaving for ever longer.
        if self._is_asking or self._mover.leaving:
            return
        if queues := self._decide(self._queues_of_surplus, keys):
            self._asked_at = time.monotonic()
            self._is_asking = True
            self._mover.if_empty(queues, partial(self._send_back, keys))

    def _queues_of_surplus(self, lines: WorkerLines, keys: Collection[str]) -> set[str]:
        """The queues of these locks' runs, if those are more than the worker would prefetch."""
        runs = self._sharable(lines, keys)
        waiting = len(runs) + max(0, -lines.free_slots)
        has_surplus = 0 < self._consumer.initial_prefetch_count < waiting
        if not has_surplus or lines.intake.counted.issuperset(runs):
            return set()
        return {request_of(run).delivery.queue for run in runs}

    def _sharable(self, lines: WorkerLines, keys: Collection[str]) -> list[TrackedRun]:
        """The runs of these locks, without those of which others can fetch more from a backlog."""
        runs = (run for key in dict.fromkeys(keys) for run in lines.runs.line(key))
        backlogs = self._mover.backlogs
        return [run for run in runs if can_move(request_of(run)) and _source(run) not in backlogs]

    def _send_back(self, keys: Collection[str], queues: Collection[str]) -> None:
        self._is_asking = False
        runs = sorted(self._decide(self._sharable, keys), key=in_order)
        runs = [run for run in runs if request_of(run).delivery.queue in queues]
        if not self._mover.has_backlogs:
            # Such a line may have thousands of runs. They leave one by one, and the worker can
            # neither start them nor receive others meanwhile. So it keeps the first ones.
            kept = self._consumer.initial_prefetch_count
            room = LONGEST_LINE - self._mover.leaving
            runs = runs[kept : kept + max(0, room)]
        self._mover.move(self._take(runs), "queue")

    def sends_back_due_run(self, request: BaseRequest) -> bool:
        """Return a run to its queue whose eta has come after an outage, if others wait for a slot.

        In an outage of the store, all runs are requeued with an eta, and so end up in this worker.
        """
        is_after_outage = request.waiting.away_since is not None and request.delivery.can_requeue
        if not (is_after_outage and can_move(request) and self._mover.can_send_back):
            return False
        waiting_for_slots = -self._decide(lambda lines: lines.free_slots)
        if not 0 < self._consumer.initial_prefetch_count <= waiting_for_slots:
            return False
        self._consumer.qos.decrement_eventually()
        self._mover.move([self._forget(request)], "queue")
        return True

    # --- the broker's timeout is near ---

    def republish(self, run: TrackedRun) -> bool:
        """Have a run come again with its place, before the broker delivers it again by itself."""
        has_way_back = run.is_fetched or self._mover.can_send_back
        if not has_way_back or not can_move(request_of(run)):
            return False
        calls = self._take([run])
        logger.debug(
            "Task %s[%s] is being requeued before the broker redelivers it",
            request_of(run).name,
            request_of(run).id,
        )
        if run.is_fetched:
            self._mover.broker.hand_back(calls)  # to the front of its backlog
        else:
            self._mover.move(calls, "queue")
        return True

    # --- the worker gives up ---

    def take_all(self, queue: str | None = None) -> list[Call]:
        """Take the runs of one queue or of all out of their lines, and return their calls."""
        runs = (run for run in self._decide(WorkerLines.parked) if can_move(request_of(run)))
        return self._take(run for run in runs if queue in (None, request_of(run).delivery.queue))


def has_waiting_tasks(app: Any) -> bool:
    """Whether the runs of any task of the app may form a long line."""
    all_options = map(_task_options, app.tasks.values())
    return any(options and options.forms_long_lines for options in all_options)


def _task_options(task: Any) -> LockOptions | None:
    try:
        return getattr(task, "_singleton_options", None)
    except SingletonError:  # worker_check reports what is wrong
        return None


def _asks_for_lock_at_once(message: Any) -> bool:
    """Whether a message from a queue is due, is not revoked, and has no lock kept for it."""
    headers = message.headers
    if message.acknowledged or headers.get("eta") or fetched_from(message):
        return False
    for key in read_reserved_keys(headers):
        if not (lock_of_call(key) or is_queued_key(key)):
            return False
    has_id = "id" in headers and isinstance(headers["id"], Hashable)
    return has_id and headers["id"] not in state.revoked


def can_move(request: BaseRequest) -> bool:
    """Whether a run's message is still the broker's, and of protocol 2, which has our headers."""
    return not (request.acknowledged or isinstance(request.delivery.body, tuple))


def _published(message: Any) -> float:
    return publish_time(read_message_id(message.properties))


def _first_to_leave(runs: TrackedRuns, added: TrackedRun, is_full: bool) -> TrackedRun | None:
    """The run that leaves if one has to, now that ``added`` is parked."""
    candidates: list[TrackedRun] = []
    if is_full:  # the very last run of a line, whatever its priority
        if added.key not in runs.with_spare_runs:  # a line keeps its first run, so try others first
            candidates += [runs.line(key)[-1] for key in islice(runs.with_spare_runs, 10)]
        candidates += runs.line(added.key)[-1:]
    if last_of_its_priority := runs.last(added.key, added.urgency):
        candidates.append(last_of_its_priority)
    # If the last run is from the backlog, all others are ahead of that, and have to stay.
    return next((run for run in candidates if not run.is_fetched), None)


def _may_leave(run: TrackedRun) -> bool:
    return can_move(request_of(run)) and run.state is not State.PAUSED


def _backlog(run: TrackedRun) -> Backlog:
    return Backlog(request_of(run).delivery.queue, run.key, run.urgency)


def _source(run: TrackedRun) -> Backlog | None:
    return fetched_from(request_of(run).message)
