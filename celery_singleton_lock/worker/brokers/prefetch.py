"""Has RabbitMQ continue to deliver messages while others wait in the worker.

This is for a RabbitMQ that counts for each consumer by itself: a consumer tag may have only so many
unacknowledged messages, its quota. Messages that wait in Celery for their eta count, and so do
those that are parked for their lock. Once the whole quota of a tag is here while a slot is free,
the queue gets a new tag, which has a quota of its own. The old tag is cancelled, and its messages
stay in the worker.

On a queue with a single active consumer, that would hand the queue to another worker. So runs are
not parked there, and poll instead.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from amqp import spec
from celery import signals
from celery.worker import state

from ...celery_glue.internals import consumer_tags, queue_named, restart_consuming
from ...messages.broker import has_one_active_consumer, has_quorum_queues, server_version
from ...messages.routing import old_consumer_tags
from ...text.loggers import get_logger
from .base import BYTES_AT_ONCE, body_size
from .limits import BROKER_LIMITS

logger = get_logger(__name__)

#: Seconds between two looks for a free slot, where Celery has no event loop.
POLL_INTERVAL = 1.0
#: The quota while a flood passes through to a backlog. A larger one would be faster, but each
#: worker can put so many calls there later than the others.
FLOOD_QUOTA = 48


def pool_size(consumer: Any) -> int:
    """How many runs the worker's pool takes at a time."""
    pool = consumer.pool
    try:
        return int(pool.num_processes if pool.uses_semaphore else pool.limit)
    except AttributeError:  # a cold shutdown stops the pool while the main loop is still at work
        return 0


def raise_prefetch_count(qos: Any) -> bool:
    """Allow one more message. False if ``worker_eta_task_limit`` does not, or there is no limit."""
    before = qos.value
    return bool(qos.increment_eventually() != before)


def set_quota(channel: Any, quota: int) -> None:
    """Set the prefetch limit for the next consumer tags of a channel, and wait for no answer."""
    channel.send_method(spec.Basic.Qos, "lBb", (0, quota, False))


def counts_per_consumer(consumer: Any) -> bool:
    """Whether the broker applies the prefetch limit to each consumer tag, not the whole worker."""
    connection = consumer.connection
    if connection.transport.driver_type != "amqp" or not consumer.initial_prefetch_count:
        return False
    if connection.qos_semantics_matches_spec or has_quorum_queues(consumer.app):
        return True
    return server_version(connection) >= (4,)  # which older kombu does not know


class PrefetchRotation:
    """Gives a queue a new consumer tag when the quota of the old one is used up by waiting.

    Args:
        consumer: Celery's consumer, which is connected, and does not consume yet.
        is_busy: Returns whether the worker has enough runs that will need its free slots.
    """

    def __init__(self, consumer: Any, is_busy: Callable[[], bool] = bool) -> None:
        self._consumer = consumer
        self._is_busy = is_busy
        #: Consumer tag → its messages that are here, by delivery tag. Some may be acknowledged.
        self._messages: dict[str, dict[Any, Any]] = {}
        #: Consumer tag → its quota.
        self._quotas: dict[str, int] = {}
        #: Consumer tags whose quota may be used up.
        self._full: set[str] = set()
        #: Consumer tags that were made for a flood, and how many messages in a row have passed.
        self._wide: set[str] = set()
        self._passed = 0
        self._old_tags = old_consumer_tags(consumer)
        #: Whether the next look is scheduled. Only used without an event loop.
        self._is_looking = False
        #: The quota of the next consumer tag.
        self._quota = 0
        # Celery before 5.7 has set a limit for the whole worker, and so has a later release if it
        # did not notice a quorum queue. It would stay in force beside the quotas.
        if getattr(consumer, "qos_global", True):
            # Before the quota is set: a RabbitMQ without such limits takes this 0 for the quota.
            consumer.task_consumer.channel.basic_qos(0, 0, True)  # no global limit
        self._set_prefetch()
        # Celery's own callback would set a higher limit for each message that waits.
        consumer.qos.callback = lambda prefetch_count: self._set_prefetch()  # noqa: ARG005
        signals.task_received.connect(self._note, sender=consumer)
        if consumer.hub:
            consumer.hub.on_tick.add(self._poll)

    @property
    def is_due(self) -> bool:
        """Whether a queue may deliver nothing until a slot is free."""
        return bool(self._full)

    def close(self) -> None:
        """Stop counting messages, because the connection is gone or the worker stops."""
        signals.task_received.disconnect(self._note, sender=self._consumer)
        if self._consumer.hub:
            self._consumer.hub.on_tick.discard(self._poll)
        self._full.clear()

    def _set_prefetch(self) -> None:
        """Set the broker's prefetch limit (quota) for new consumer tags, if it has changed.

        Existing tags keep the old quota, so that is recorded for them first.
        """
        if self._quota != self._consumer.initial_prefetch_count:  # the pool has grown or shrunk
            for tag in consumer_tags(self._consumer.task_consumer).values():
                self._quotas.setdefault(tag, self._quota)  # no message has come to it yet
            self._quota = self._consumer.initial_prefetch_count
            self._consumer.task_consumer.channel.basic_qos(0, self._quota, False)  # not global

    def _note(self, request: Any, **_: Any) -> None:
        """On ``task_received``: count the message against its consumer tag's prefetch quota.

        If the quota may be used up, note the tag as full, for :meth:`_poll` to replace.
        """
        tag = request.message.delivery_info["consumer_tag"]
        if tag not in self._messages:
            tasks = self._consumer.task_consumer
            if tag in tasks.channel.no_ack_consumers or tag not in consumer_tags(tasks).values():
                return  # it has no quota, or is cancelled
            self._messages[tag] = {}
        self._passed = 0
        if tag in self._wide:  # the flood is over
            self._renew(tag)
            return
        quota = self._quotas.setdefault(tag, self._quota)
        messages = self._messages[tag]
        # By delivery tag, because a run that is redelivered locally is received twice.
        messages[request.message.delivery_tag] = request.message
        if len(messages) >= quota:
            self._full.add(tag)
            if len(messages) > 2 * quota:
                self._count(tag)  # forgets what is acknowledged, which piles up without a free slot
            # Without an event loop, nothing calls _poll in each round, so schedule it.
            if not self._consumer.hub and not self._is_looking:
                self._is_looking = True
                self._consumer.call_soon(self._poll)

    def note_passing(self, message: Any) -> None:
        """Note a message that only passes through, and widen the quota for a flood of them.

        Otherwise a flood has only what parked runs leave of the quota, which may be one message.
        """
        tag = message.delivery_info["consumer_tag"]
        self._passed = self._passed + 1
        if body_size(message) * FLOOD_QUOTA > 4 * BYTES_AT_ONCE:  # so many would fill the memory
            self._passed = 0
            if tag in self._wide:
                self._renew(tag)
        elif self._passed >= FLOOD_QUOTA and tag not in self._wide and not self._is_at_eta_limit():
            self._renew(tag, max(self._quota, min(FLOOD_QUOTA, 4 * self._quota)))

    def _count(self, tag: str) -> int:
        """Forget the acknowledged messages of a consumer tag, and return how many are left."""
        messages = {n: held for n, held in self._messages[tag].items() if not held.acknowledged}
        self._messages[tag] = messages
        return len(messages)

    def _poll(self) -> None:
        """Replace the consumer tags whose prefetch quota is used up, if the worker wants messages.

        Called at each round of Celery's event loop, and costs nothing until a quota is used up.
        Without an event loop, it schedules itself again until the worker wants messages.
        """
        if self._full and not self._wants_more():
            if not self._consumer.hub:
                look = self._consumer.call_soon, (self._poll,)
                self._consumer.timer.call_after(POLL_INTERVAL, *look)
            return
        self._is_looking = False
        for tag in tuple(self._full):
            self._full.discard(tag)
            if self._count(tag) >= self._quotas[tag]:
                self._renew(tag)

    def _is_at_eta_limit(self) -> bool:
        most = self._consumer.app.conf.get("worker_eta_task_limit")
        return bool(most and self._consumer.qos.value >= most)  # 1 more for each message that waits

    def _wants_more(self) -> bool:
        """Whether a slot is free, and ``worker_eta_task_limit`` allows another message."""
        consumer = self._consumer
        if self._is_at_eta_limit():
            return False
        # With --autoscale, the pool grows only when more messages come.
        slots = consumer.controller.max_concurrency or pool_size(consumer)
        free = slots - len(state.reserved_requests)
        if free <= 0 or self._is_busy():
            return False
        buckets = filter(None, consumer.task_buckets.values())  # runs with a rate limit wait there
        return free > sum(len(bucket.contents) for bucket in buckets)

    def _renew(self, tag: str, flood_quota: int = 0) -> None:
        """Replace a consumer tag whose prefetch quota is used up, so that its queue delivers again.

        The new tag has a quota of its own. The messages of the old one stay in the worker.
        """
        self._forget(tag)
        task_consumer = self._consumer.task_consumer
        tags = consumer_tags(task_consumer)
        name = next((name for name, consumer_tag in tags.items() if consumer_tag == tag), None)
        if name is None:  # a remote command has cancelled it
            return
        if has_one_active_consumer(queue_named(task_consumer, name)):
            return  # the queue would go to another worker
        # The old tag goes first, because the channel may have no room for one more. But an
        # auto-delete queue is deleted with its last consumer, so another queue has to make room.
        if queue_named(task_consumer, name).auto_delete:
            lender = self._lender()
            if lender:
                self._cancel(lender, tags[lender])
            self._consume(name, flood_quota)
            self._cancel(name, tag)
            if lender:
                self._consume(lender)
        else:
            self._cancel(name, tag)
            self._consume(name, flood_quota)
        logger.debug(
            "Started a new consumer for queue %s, because the messages of consumer %s are waiting",
            name,
            tag,
        )

    def _lender(self) -> str | None:
        """A queue that can do without its consumer for a moment, if the channel may be full."""
        tasks = self._consumer.task_consumer
        names = consumer_tags(tasks)
        if len(names) != BROKER_LIMITS.get(self._consumer).consumers_per_channel:
            return None
        queues = (queue_named(tasks, name) for name in names)
        return next(
            (q.name for q in queues if not (q.auto_delete or has_one_active_consumer(q))), None
        )

    def _forget(self, tag: str) -> None:
        self._messages.pop(tag, None)
        self._quotas.pop(tag, None)
        self._full.discard(tag)
        self._wide.discard(tag)

    # Neither of these waits for an answer: the event loop must not stand still, and during an alarm
    # RabbitMQ does not answer.

    def _consume(self, name: str, flood_quota: int = 0) -> None:
        tasks = self._consumer.task_consumer
        if flood_quota:
            set_quota(tasks.channel, flood_quota)
        restart_consuming(tasks, name)
        if flood_quota:
            set_quota(tasks.channel, self._quota)
            self._wide.add(consumer_tags(tasks)[name])

    def _cancel(self, name: str, tag: str) -> None:
        channel = self._consumer.task_consumer.channel
        self._forget(tag)
        channel.basic_cancel(tag, nowait=True)
        # Keep the callback of the old tag until the next change. If a thread has just acknowledged
        # a message, RabbitMQ may have sent another one to that tag before it was cancelled.
        channel.callbacks.pop(self._old_tags.get(name), None)
        self._old_tags[name] = tag
