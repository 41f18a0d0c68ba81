"""Which waiting runs a worker does not keep, and where they go. :mod:`..backlog` moves them.

- The end of a long line goes to its backlog. So does each new run whose lock has a backlog.
- So does a flood that wants more slots than the worker has, or it would block its queue.
- If the worker is full and there is no backlog, the last run of a line goes round its queue.
- If its runs are too large, even the only run of a line leaves, in one of these two ways.
- Runs that wait only because this worker has no slot go back to their queue, for other workers.
- A run that has been here for a third of the broker's timeout is renewed, or sent anew.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Any

from celery.worker import state

from ...app.hooks import app_hooks, lock_keys
from ...app.locks import AppLocks
from ...errors import SingletonError
from ...escaping import get_logger
from ...locking.stores.base import Place
from ...messages.delivery import Delivery, publish_time, read_message_id
from ...messages.headers import RESERVED, Waiting, read_pinned_key
from ..backlog.mover import Mover, Way
from ..brokers.base import Backlog, Call, fetched_from
from .intake import Intake
from .parked_runs import MOST_BYTES, MOST_BYTES_IN_LINE, ParkedRuns, Waiter

logger = get_logger(__name__)

#: How many runs of one lock a worker takes from a queue before the others go to a backlog. No other
#: worker can start these, so they are few.
LONGEST_LINE = 50
#: The same for runs that have waited before, if they would lose their turn at the end of a backlog.
LONGEST_LINE_TO_KEEP_ORDER = 1000


@dataclass
class Overflow:
    """Sends runs from one worker's lines to the broker. Callers must not have the mutex."""

    _consumer: Any
    _locks: AppLocks
    _mutex: AbstractContextManager[Any]
    _parked: ParkedRuns
    _intake: Intake
    _mover: Mover
    #: How many runs the worker parks at most.
    most: int
    #: Takes a run out of its line, not for the pool. The caller has the mutex.
    _remove: Callable[[Waiter], None]
    #: Whether the worker was full when it last parked a run.
    _has_overflown: bool = False
    _asked_at: float = 0.0
    #: Queue → the last new call from there that was to go to a backlog.
    _last_moved: dict[str, Any] = field(default_factory=dict)

    # --- a line is too long ---

    def divert(self, message: Any) -> bool:
        """Move a message that Celery has not read yet, if its run would only be moved later."""
        if not (self._mover.backlogs or self._has_overflown):
            return False  # spares most messages a second look at their arguments
        with self._mover.jobs.undisturbed:
            call, way = self._as_overflow(message)
            if call and way == "backlog":
                self._mover.move_with_next(call, self._for_known_backlog)
            elif call:
                self._mover.move([call], way)
        return call is not None

    def _for_known_backlog(self, message: Any) -> Call | None:
        call, way = self._as_overflow(message)
        return call if call and way == "backlog" and call.backlog in self._mover.backlogs else None

    def _as_overflow(self, message: Any) -> tuple[Call | None, Way]:
        """The call of a message and its way, if it is behind all that this worker keeps."""
        backlog = self._message_backlog(message)
        if backlog is None:
            return None, "queue"
        waiting = Waiting.from_headers(message.headers)
        is_new, is_redelivered = not waiting.place, message.delivery_info.get("redelivered")
        if message.headers.get("retries") and waiting.since is None:
            return None, "queue"  # the lock may be kept for it
        if is_new and is_redelivered and not self._is_from_the_end(message, backlog):
            return None, "queue"  # Parking finds its place, ahead of the backlog
        place = waiting.place or int((time.time() + self._locks.clock_ahead) * 1_000_000)
        way: Way | None = "backlog"
        if not (is_new and backlog in self._mover.backlogs and self._mover.takes(backlog)):
            with self._mutex:
                line = self._parked.waiting_for(backlog.key)
                is_last = line and line[-1].number < place
                way = self._way_out(backlog, is_new, added=1) if is_last else None
        if way is None:
            return None, "queue"
        if is_new and not is_redelivered:
            self._last_moved[backlog.queue] = message
        waiting = waiting.at_conflict(Place(place, waiting.served))
        return self._call(message, backlog, waiting), way

    def _is_from_the_end(self, message: Any, backlog: Backlog) -> bool:
        """Whether a redelivered call was published nearer to its backlog's end than to the front.

        It can only be put at one of the two. Calls that were parked on a dead worker belong at the
        front. But a quorum queue also redelivers what was on its way when a consumer tag was
        replaced, and those calls would pass the whole backlog.
        """
        last = self._last_moved.get(backlog.queue)
        if last is None or backlog not in self._mover.backlogs:
            return False
        with self._mutex:
            line = self._parked.waiting_for(backlog.key)
            front = _published(line[-1].request.message) if line else 0.0
        end = _published(last)
        return 0 < front < end and _published(message) > (front + end) / 2

    def _message_backlog(self, message: Any) -> Backlog | None:
        """The queue and lock of a message, if its run would wait in line as soon as it came."""
        headers, consumer = message.headers, self._consumer
        try:
            name = headers["task"]
            is_plain = not (headers.get("eta") or RESERVED in headers or fetched_from(message))
            if message.acknowledged or not is_plain or headers["id"] in state.revoked:
                return None
            options = consumer.app.tasks[name]._singleton_options
            if options.on_conflict != "wait" or consumer.task_buckets.get(name) is not None:
                return None
            if options.message_terms(headers) is None:
                return None
            prefix, (args, kwargs, _) = self._locks.address.key_prefix, message.decode()
            if pinned := read_pinned_key(headers, options.lock_name):
                key = prefix + pinned
            elif callable(options.lock_args):
                return None
            else:
                key = lock_keys(consumer.app, options.key(prefix, args, kwargs), message).taken
        except Exception:  # another task, or an error that Celery or the run is about to report
            return None
        delivery = Delivery.from_message(consumer, message, "", key, can_be_parked=True)
        return Backlog(delivery.queue, key) if delivery.can_be_parked else None

    def _way_out(self, backlog: Backlog, is_new: bool, added: int = 0) -> Way | None:
        """Where the last run of a line has to go, with ``added`` more runs; ``None`` to stay."""
        mover, is_full = self._mover, len(self._parked) + added > self.most
        is_late = not (is_new or mover.broker.is_sorted) and backlog in mover.backlogs
        longest = LONGEST_LINE_TO_KEEP_ORDER if is_late else LONGEST_LINE
        line = self._parked.lines[backlog.key]
        is_large = line.size > MOST_BYTES_IN_LINE and not is_late
        is_long = is_large or line.from_queues + added > longest
        is_flood = not (added or is_late) and self._intake.takes_for_flood(backlog.key)
        if (is_long or is_full or is_flood) and mover.takes(backlog, is_long):
            return "backlog"
        return "round" if is_full and mover.can_send_back else None

    def can_make_room(self, request: Any, key: str | None) -> bool:
        """Whether a run can be parked in a full worker, because another one can leave for it."""
        is_one_last = key in self._parked.lines or bool(self._parked.long_lines)
        is_fetched = fetched_from(request.message) is not None
        return is_fetched or (is_one_last and self._mover.can_send_back)

    def trim(self, key: str, is_new: bool) -> Any:
        """Shorten a line, now that one more run is parked for this lock.

        Returns:
            A run that has to leave but cannot be moved, so it has to poll; else ``None``.
        """
        with self._mover.jobs.undisturbed:
            has_to_poll = self._trim(key, is_new)
            while self._parked.size > MOST_BYTES and self._shed(key):
                pass
        return has_to_poll

    def _shed(self, key: str) -> bool:
        """Move one run, because a run of this lock has used up the memory. False if none can go."""
        with self._mutex:
            way: Way = "backlog"
            last = self._last_from_queue(key)
            if not (last and self._mover.takes(Backlog(last.request.delivery.queue, key), False)):
                # Take a run from the oldest line that is not small. If the new run went round the
                # queue instead, it would never stay here for long enough to get its lock.
                lines = self._parked.lines
                large = (k for k in lines if 2 * lines[k].size * len(lines) >= self._parked.size)
                way, last = "round", next(filter(None, map(self._last_from_queue, large)), None)
                if not (last and self._mover.can_send_back):
                    return False
            calls = self._take([last])
        self._mover.move(calls, way)
        return True

    def _last_from_queue(self, key: str) -> Waiter | None:
        runs = reversed(self._parked.waiting_for(key))
        return next((run for run in runs if not _source(run) and self._may_leave(run)), None)

    def _may_leave(self, waiter: Waiter) -> bool:
        return can_move(waiter.request) and waiter.owner_token not in self._parked.paused_holders

    def give_back(self, backlog: Backlog) -> None:
        """Return the runs from a backlog to its front, because its turn is over."""
        with self._mutex:
            runs = filter(self._may_leave, self._parked.waiting_for(backlog.key))
            calls = self._take(run for run in runs if _source(run) == backlog)
        if self._mover.broker.is_sorted:
            self._mover.move(calls, "backlog")
        else:
            self._mover.broker.hand_back(calls)

    def _trim(self, key: str, is_new: bool) -> Any:
        with self._mutex:
            is_full, self._has_overflown = len(self._parked) > self.most, False
            keys = [key]
            if is_full and key not in self._parked.long_lines:  # a line keeps its first run
                keys[:0] = islice(self._parked.long_lines, 10)
            # If the last run is from the backlog, all others are ahead of that, and have to stay.
            lasts = (line[-1] for line in map(self._parked.waiting_for, keys) if line)
            last = next((waiter for waiter in lasts if not _source(waiter)), None)
            if last is None:
                return None
            backlog = Backlog(last.request.delivery.queue, last.key)
            way = self._way_out(backlog, is_new) if self._may_leave(last) else None
            if way is None:
                return last.request if is_full else None
            calls, self._has_overflown = self._take([last]), is_full
        self._mover.move(calls, way)
        return None

    def _take(self, waiters: Iterable[Waiter]) -> list[Call]:
        """Take runs out of their lines, and return their calls in order. Needs the mutex."""
        waiters = sorted(waiters)
        for waiter in reversed(waiters):
            self._remove(waiter)
        return [self._let_go(waiter.request) for waiter in waiters]

    def _let_go(self, request: Any) -> Call:
        """Have Celery forget a run that has not gone to the pool, and return its call."""
        state.task_ready(request)
        request.stop_waiting()
        backlog = Backlog(request.delivery.queue, request.delivery.key or "")
        return self._call(request.message, backlog, request.waiting)

    def _call(self, message: Any, backlog: Backlog, waiting: Waiting) -> Call:
        """The call of a message that leaves this worker."""
        for hooks in app_hooks(self._consumer.app):
            hooks.on_move(message, *backlog)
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
        with self._mutex:
            waiters = self._sharable(keys)
            if not self._intake.has_surplus(waiters):
                return
        self._asked_at = time.monotonic()
        queues = {waiter.request.delivery.queue for waiter in waiters}
        self._mover.if_empty(queues, partial(self._send_back, keys))

    def _sharable(self, keys: Collection[str]) -> list[Waiter]:
        """The runs of these locks, without those of which others can fetch more from a backlog."""
        runs = (waiter for key in set(keys) for waiter in self._parked.waiting_for(key))
        backlogs = self._mover.backlogs
        return [w for w in runs if can_move(w.request) and _source(w) not in backlogs]

    def _send_back(self, keys: Collection[str], queues: Collection[str]) -> None:
        with self._mutex:
            waiters = sorted(w for w in self._sharable(keys) if w.request.delivery.queue in queues)
            if not self._mover.has_backlogs:
                # Such a line may have thousands of runs. They leave one by one, and the worker can
                # neither start them nor receive others meanwhile. So it keeps the first ones.
                kept = self._consumer.initial_prefetch_count
                room = LONGEST_LINE - self._mover.leaving
                waiters = waiters[kept : kept + max(0, room)]
            calls = self._take(waiters)
        self._mover.move(calls, "queue")

    def sends_back_due_run(self, request: Any) -> bool:
        """Return a run to its queue whose eta has come after an outage, if others wait for a slot.

        In an outage of the store, all runs are requeued with an eta, and so end up in this worker.
        """
        is_after_outage = request.waiting.away_since is not None and request.delivery.can_requeue
        if not (is_after_outage and can_move(request) and self._mover.can_send_back):
            return False
        with self._mutex:
            if not self._intake.is_full:
                return False
        self._consumer.qos.decrement_eventually()
        self._mover.move([self._let_go(request)], "queue")
        return True

    # --- the broker's timeout is near ---

    def republish(self, waiter: Waiter) -> bool:
        """Have a run come again with its place, before the broker delivers it again by itself."""
        is_fetched = _source(waiter) is not None
        if not (can_move(waiter.request) and (is_fetched or self._mover.can_send_back)):
            return False
        with self._mutex:
            calls = self._take([waiter] if waiter.owner_token in self._parked.by_token else [])
        logger.debug(
            "Task %s[%s] is being requeued before the broker redelivers it",
            waiter.request.name,
            waiter.request.id,
        )
        if is_fetched:
            self._mover.broker.hand_back(calls)  # to the front of its backlog
        else:
            self._mover.move(calls, "queue")
        return True

    # --- the worker gives up ---

    def take_all(self, queue: str | None = None) -> list[Call]:
        """Take the runs of one queue or of all out of their lines, and return their calls."""
        with self._mutex:
            waiters = (w for w in self._parked.by_token.values() if can_move(w.request))
            return self._take(w for w in waiters if queue in (None, w.request.delivery.queue))


def has_waiting_tasks(app: Any) -> bool:
    """Whether the runs of any task of the app may form a long line."""
    for task in app.tasks.values():
        try:
            options = getattr(task, "_singleton_options", None)
        except SingletonError:  # worker_check reports what is wrong
            continue
        if options and (options.on_conflict == "wait" or callable(options.on_conflict)):
            return True
    return False


def can_move(request: Any) -> bool:
    """Whether a run's message is still the broker's, and of protocol 2, which has our headers."""
    return not (request.acknowledged or isinstance(request.delivery.body, tuple))


def _published(message: Any) -> float:
    return publish_time(read_message_id(message.properties))


def _source(waiter: Waiter) -> Backlog | None:
    return fetched_from(waiter.request.message)
