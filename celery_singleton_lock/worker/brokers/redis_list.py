"""The list in a Redis broker that says which messages wait in a living worker.

With Redis, a message comes again once it has been unacknowledged for the ``visibility_timeout``, an
hour by default. That is too late for a singleton task, because other calls depend on its message:
older calls were skipped in its favour, or it has a reservation. And a worker that parks runs
may leave thousands.

So the workers share a list in the broker, beside kombu's own. A worker lists each message of a
singleton task from when it receives it until its run starts, whatever it waits for: its lock, its
eta, Celery's ``rate_limit`` or a slot. A run that may start again stays listed until it ends. The
worker renews its entries every few seconds. After its death they lapse, and any other worker
restores the messages: see :mod:`.redis_restore`.

A thread writes the list, so that the consumer never waits for Redis. It does so once a second, by
when most runs have started and need no entry. A message that is reserved or has ``acks_late`` is
urgent, and is listed within 10 ms.

An entry is a delivery tag, which stays the same when the message is delivered again. So an entry
that a worker leaves behind, as after a lost connection, could take the message from the next
worker. To prevent that, whoever receives a redelivered message renews or removes its entry.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Collection
from itertools import zip_longest
from typing import Any

from ...celery_glue.internals import broker_prefix
from ...locking.stores.refusals import Refusals
from ...messages.broker import redis_client
from ...thread_safety.forks import without_forks
from ...thread_safety.mutexes import SignalSafeEvent, new_mutex
from ..base_request import BaseRequest

#: Seconds after which an entry that was not renewed counts as that of a dead worker. By then, the
#: worker's locks have expired too, as a rule. A worker with a shorter ``singleton_lock_ttl`` dates
#: its entries back, so that the others need not know its settings.
RETURNS_AFTER = 30.0
#: The least that it shortens that to, because living workers must have time to renew their entries.
SOONEST_RETURN = 5.0
#: How many times a worker renews all its entries within that time.
ROUNDS = 3
#: Seconds between two looks at which messages have come and gone here.
POLL_INTERVAL = 1.0
#: Seconds from an urgent message to the next look, which serves all that have come meanwhile.
URGENT_WITHIN = 0.01
#: How many messages one command names at most.
NAMED_AT_ONCE = 1000
#: Seconds until the list expires if no worker uses it any more.
LIST_LIVES = 86400

#: Enters the first ``count`` delivery tags with the time of Redis, and removes the others. Returns
#: the time up to which entries have lapsed, if any have, and the seconds until the next one does.
#:
#: ZREM is the first write, because a full Redis allows that one, and then all that follow.
#: Otherwise the entries of living workers would lapse while it is full.
_UPDATE = """
local list, lives, returns_after, dated_back, count = KEYS[1], unpack(ARGV, 1, 4)
local clock = redis.call("TIME")
local now, entries = clock[1] + clock[2] / 1e6, {}
local renewed_at = string.format("%.6f", now - dated_back)
for i = 1, count do
  entries[2 * i - 1], entries[2 * i] = renewed_at, ARGV[4 + i]
end
redis.call("ZREM", list, "", unpack(ARGV, 5 + count))
if #entries > 0 then
  redis.call("ZADD", list, unpack(entries))
end
redis.call("EXPIRE", list, lives)
local latest = string.format("%.6f", now - returns_after)
local _, next_at = unpack(
  redis.call("ZRANGE", list, "(" .. latest, "+inf", "BYSCORE", "LIMIT", 0, 1, "WITHSCORES"))
return {redis.call("ZCOUNT", list, "-inf", latest) > 0 and latest,
  tostring(next_at and next_at - latest or returns_after)}
"""


def waiting_set_key(channel: Any) -> str:
    """The Redis key of the sorted set in which all workers list their waiting messages.

    It maps a delivery tag to when its worker last renewed the entry, by the clock of Redis.
    """
    return f"{broker_prefix(channel)}{channel.unacked_index_key}:held-back"


class WaitingList:
    """Keeps this worker's entries up to date, and notices when those of other workers lapse.

    It lasts as long as the worker, because runs still start after a lost connection and during a
    warm shutdown, and their entries have to be removed.

    Args:
        on_lapse: Is called in the thread, with the time up to which entries have lapsed.
        refusals: Logs the errors of the broker.
        returns_after: Seconds without a renewal after which this worker's entries lapse.
    """

    def __init__(
        self, on_lapse: Callable[[float], None], refusals: Refusals, returns_after: float
    ) -> None:
        self._dated_back = RETURNS_AFTER - returns_after
        #: Seconds after which this worker renews all its entries.
        self._round = returns_after / ROUNDS
        self._on_lapse = on_lapse
        self._refusals = refusals
        #: Delivery tag → request, for the listed messages, in the order of their arrival.
        self._waiting: dict[str, BaseRequest] = {}
        #: Delivery tags that the next look has to enter in the list, and to remove from it.
        self._new: set[str] = set()
        self._gone: set[str] = set()
        #: Guards these three.
        self._mutex = new_mutex()
        #: Keeps the writes to the list in order.
        self._writing = new_mutex()
        self._renewed_at = time.monotonic()
        self._is_over = False
        self._look_now = SignalSafeEvent()
        # Not Celery's timer: in the solo pool that stands still while a body runs, and the other
        # workers would take this one for dead.
        self._thread = threading.Thread(
            target=self._run, name="singleton-early-return", daemon=True
        )

    def connect(self, channel: Any) -> None:
        """Reach the broker as this channel does. That still works once the channel is closed."""
        self._update_script = redis_client(channel).register_script(_UPDATE)
        self._list = waiting_set_key(channel)

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def close(self) -> None:
        """End the thread after a last look. A broker that does not answer delays that briefly."""
        self._is_over = True
        self._look_now.set()
        if self._thread.is_alive():
            self._thread.join(2 * POLL_INTERVAL)

    def note_received(
        self, request: BaseRequest, is_listed: bool = False, is_urgent: bool = False
    ) -> None:
        """Have the next look enter a message that has just come. It may have an entry already."""
        tag = request.message.delivery_tag
        with self._mutex:
            self._waiting[tag] = request
            self._new.add(tag)
            if is_listed or request.delivery_info.get("redelivered"):
                self._gone.add(tag)
        if is_urgent and not is_listed:
            self._look_now.set()

    def forget(self, request: BaseRequest, is_moved: bool = False) -> None:
        """Have the next look remove the entry of a run that has started, or never will.

        The entry of a message that ``is_moved`` is only no longer renewed. The move removes it, and
        if that fails because the broker is down, the entry has to bring the message back.
        """
        tag = request.message.delivery_tag
        with self._mutex:
            if self._waiting.get(tag, request) is not request:
                return  # the entry is that of a later delivery
            self._waiting.pop(tag, None)
            if is_moved:
                self._new.discard(tag)
                self._gone.discard(tag)
            elif tag in self._new:  # most runs start before a look, and cost the broker nothing
                self._new.remove(tag)
            else:
                self._gone.add(tag)

    def requests(self) -> list[BaseRequest]:
        """The runs whose entries this worker renews, in the order of their arrival."""
        with self._mutex:
            return list(self._waiting.values())

    def _run(self) -> None:
        """The thread's loop: keep this worker's entries in the broker up to date, until closed."""
        # Not at once: the broker may just be back from an outage, and living workers need a look
        # of their own to renew the entries that have lapsed meanwhile.
        renew_at = time.monotonic() + 2 * POLL_INTERVAL
        is_last = False
        while not is_last:
            is_last = self._is_over
            renews_all = time.monotonic() >= renew_at and not is_last
            try:
                with without_forks():
                    if renews_all:
                        seconds = self._renew_all()
                        renew_at = time.monotonic() + seconds
                    else:
                        self.write()
            except Exception as error:  # noqa: BLE001 -- whatever the broker's client raises
                self._refusals.log(error, "list")
            if not is_last:
                self._wait_for_next_look(renew_at)

    def _wait_for_next_look(self, renew_at: float) -> None:
        now = time.monotonic()
        look_at = min(now + POLL_INTERVAL, renew_at if renew_at > now else math.inf)
        while (left := look_at - time.monotonic()) > 0 and self._look_now.wait(left):
            time.sleep(URGENT_WITHIN)
            if self._new or self._is_over:  # else the urgent run has started, and needs no entry
                return

    def _renew_all(self) -> float:
        """Renew this worker's entries, and report if others have lapsed: their worker is dead.

        Returns the seconds until it should do so again.
        """
        for request in self.requests():
            if request.acknowledged:  # Celery has dropped it, as for an eta that is no date
                self.forget(request)
        lapsed_until, next_lapse_in = self.write(renews_all=True)
        last, self._renewed_at = self._renewed_at, time.monotonic()
        # After an outage of the broker, the entries of living workers may have lapsed too. They get
        # one round to renew them.
        follows_outage = self._renewed_at - last > 1.5 * self._round
        if follows_outage:
            return self._round
        if lapsed_until:
            self._on_lapse(float(lapsed_until))
        return min(self._round, max(float(next_lapse_in), POLL_INTERVAL))

    def write(self, renews_all: bool = False) -> Any:
        """Send the changes to the broker. Returns the answer of the script, if that was needed."""
        with self._writing:
            with self._mutex:
                new = set(self._waiting) if renews_all else self._new
                gone = self._gone.difference(self._waiting)
                self._new = set()
                self._gone = set()
            try:
                return self._update(new, gone) if new or gone or renews_all else None
            except Exception:
                with self._mutex:  # for the next look. The broker may have entered the new ones
                    self._new |= new & self._waiting.keys()
                    self._gone |= gone | (new & self._waiting.keys())
                raise

    def _update(self, new: Collection[str], gone: Collection[str]) -> Any:
        # Usually one script call. The last one's answer counts, because all is renewed by then.
        for entered, removed in zip_longest(_in_parts(new) or [[]], _in_parts(gone), fillvalue=()):
            times = LIST_LIVES, RETURNS_AFTER, self._dated_back
            args: list[Any] = [*times, len(entered), *entered, *removed]
            answer = self._update_script([self._list], args)
        self._refusals.note_success("list")
        return answer


def _in_parts(tags: Collection[str]) -> list[list[str]]:
    """Split delivery tags into batches, one for each Redis command."""
    left = list(tags)
    return [left[first : first + NAMED_AT_ONCE] for first in range(0, len(left), NAMED_AT_ONCE)]
