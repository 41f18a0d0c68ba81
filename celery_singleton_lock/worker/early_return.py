"""With Redis as the broker, the runs that a dead worker held back soon come to another one.

With Redis, a message comes again once it has been unacknowledged for the ``visibility_timeout``, an
hour by default. A plain worker leaves only a few such messages when it dies. A worker that holds
back runs may leave thousands.

So the workers share a list in the broker, beside kombu's own. Each worker enters the messages that
it holds back, and renews its entries every few seconds. After its death nothing renews them. Then
any other worker has kombu put the messages back into their queues, as kombu does after the timeout.

If a worker was not dead, but stood still for as long, its runs are delivered twice. A second copy
does not run if the first one has succeeded, because that has left a mark in the lock store.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection
from itertools import zip_longest
from typing import Any

from ..messages.broker import redis_client
from ..mutexes import Bell
from ..plain_text import logger_of
from .forks import without_forks

logger = logger_of(__name__)

#: Seconds after which an entry that was not renewed counts as that of a dead worker. By then, the
#: worker's locks have expired too, as a rule.
RETURNS_AFTER = 30.0
#: Seconds between two looks at what is held back here, and the number of looks after which this
#: worker renews all its entries.
LOOK_EVERY, RENEW_ALL_EVERY = 1.0, 10
#: How many messages one command names at most, and how many are put back in one go, which blocks
#: the main loop.
NAMED_AT_ONCE, PUT_BACK_AT_ONCE = 1000, 100
#: Seconds until the list expires if no worker uses it any more.
LIST_LIVES = 86400

#: Enters the first ``count`` delivery tags with the time of Redis, and removes the others. If any
#: entries have lapsed, it returns the time up to which they have. The broker allows scripts,
#: because kombu needs one for its own mutex.
_UPDATE = """
local list, lives, returns_after, count = KEYS[1], ARGV[1], ARGV[2], ARGV[3]
local clock = redis.call("TIME")
local now, entries = string.format("%s.%06d", clock[1], clock[2]), {}
for i = 1, count do
  entries[2 * i - 1], entries[2 * i] = now, ARGV[3 + i]
end
if #entries > 0 then
  redis.call("ZADD", list, unpack(entries))
end
if #ARGV > 3 + count then
  redis.call("ZREM", list, unpack(ARGV, 4 + count))
end
redis.call("EXPIRE", list, lives)
local latest = string.format("%.6f", now - returns_after)
return redis.call("ZCOUNT", list, "-inf", latest) > 0 and latest
"""


def list_of(channel: Any) -> str:
    """The Redis key of the sorted set in which all workers list the messages that they hold back.

    It maps a delivery tag to when its worker last renewed the entry, by the clock of Redis.
    """
    return f"{channel.global_keyprefix}{channel.unacked_index_key}:held-back"


class EarlyReturn:
    """Keeps this worker's entries, and puts back the messages of dead workers.

    Each connection to the broker has its own.

    Args:
        consumer: Celery's consumer, which is connected.
        held_back: Returns the delivery tags of the messages that this worker holds back.
    """

    def __init__(self, consumer: Any, held_back: Callable[[], Collection[str]]) -> None:
        self._consumer, self._channel = consumer, consumer.task_consumer.channel
        self._held_back = held_back
        self._list = list_of(self._channel)
        #: The delivery tags that this worker has entered in the list.
        self._known: set[str] = set()
        self._is_over, self._end = False, Bell()
        # Not Celery's timer: in the solo pool that stands still while a body runs, and the other
        # workers would take this one for dead.
        threading.Thread(target=self._go_on, name="singleton-early-return", daemon=True).start()

    @staticmethod
    def is_needed(consumer: Any) -> bool:
        """Whether the broker is Redis, and kombu alone would put messages back much later."""
        if consumer.connection.transport.driver_type != "redis":
            return False
        channel = consumer.task_consumer.channel
        return bool(channel.ack_emulation and channel.visibility_timeout > 2 * RETURNS_AFTER)

    def _go_on(self) -> None:
        """The thread's loop: keep this worker's entries in the broker up to date, until closed."""
        looks = 0
        while not self._is_over:
            try:
                with without_forks():
                    self._look(renews_all=looks % RENEW_ALL_EVERY == 0)
                looks += 1
            except Exception as error:  # whatever the broker's client raises
                logger.debug("What is held back was not noted in the broker: %r", error)
            self._end.wait(LOOK_EVERY)

    def _look(self, renews_all: bool) -> None:
        """Update the broker's list of held-back messages with what has come and gone here.

        With ``renews_all``, also renew all entries of this worker, and have the main loop requeue
        the messages whose entries have lapsed, because their worker is dead.
        """
        tags = set(self._held_back())
        new, gone = tags if renews_all else tags - self._known, self._known - tags
        if not (new or gone or renews_all):
            return
        update = redis_client(self._channel).register_script(_UPDATE)
        # In one call as a rule. The last call's answer counts, because all is renewed by then.
        parts = zip_longest(_in_parts(new) or [[]], _in_parts(gone), fillvalue=())
        for entered, removed in parts:
            args: list[Any] = [LIST_LIVES, RETURNS_AFTER, len(entered), *entered, *removed]
            lapsed_until: Any = update([self._list], args)
        self._known = tags
        if renews_all and lapsed_until:
            self._consumer.call_soon(self._put_back, float(lapsed_until))

    def _put_back(self, latest: float) -> None:
        """Put back the messages of dead workers: those whose entries are no newer than ``latest``.

        Runs in the main loop, because nothing else may use the channel.
        """
        if self._is_over:
            return
        try:
            client = redis_client(self._channel)
            lapsed: Any = client.zrangebyscore(self._list, "-inf", latest, 0, PUT_BACK_AT_ONCE)
            with client.pipeline(transaction=False) as pipe:
                for tag in lapsed:
                    pipe.zrem(self._list, tag)
                is_ours = pipe.execute()  # another worker may have been quicker
            for tag, is_removed in zip(lapsed, is_ours, strict=True):
                if is_removed:
                    self._channel.qos.restore_by_tag(_text(tag))
        except Exception as error:
            logger.debug("What a dead worker held back comes later: %r", error)
            return
        if len(lapsed) == PUT_BACK_AT_ONCE:
            self._consumer.timer.call_after(LOOK_EVERY / 10, self._put_back, (latest,))

    def close(self, is_worker_stopping: bool) -> None:
        """End the thread, because the worker stops or the connection is gone.

        A worker that stops also requeues at once the messages that it holds back. Kombu would do so
        only after the last body has ended, which can take long.
        """
        self._is_over = True
        self._end.ring()
        if not is_worker_stopping:
            return
        try:
            tags = self._held_back()
            for tag in tags:
                self._channel.basic_reject(tag, requeue=True)
            for batch in _in_parts(tags):
                redis_client(self._channel).zrem(self._list, *batch)
        except Exception as error:
            logger.debug("What is held back comes again when it is due: %r", error)


def _in_parts(tags: Collection[str]) -> list[list[str]]:
    """Split delivery tags into batches, one for each Redis command."""
    left = list(tags)
    return [left[first : first + NAMED_AT_ONCE] for first in range(0, len(left), NAMED_AT_ONCE)]


def _text(tag: Any) -> str:
    return tag.decode() if isinstance(tag, bytes) else str(tag)
