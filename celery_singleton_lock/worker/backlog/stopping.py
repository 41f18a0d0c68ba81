"""What becomes of waiting calls in a warm shutdown, and after ``cancel_consumer``.

They keep their order, and a queue that has a backlog is not left empty. Otherwise, an autoscaler
that has stopped the last worker would not see that there is work left. A worker that stops says how
many calls stay in backlogs, because no worker without this package would find them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from functools import partial

from ...text.loggers import get_logger
from ..brokers.base import Backlog, Broker, Call, fetched_from
from .mover import Mover

logger = get_logger(__name__)

#: A worker that stops puts backlogs of up to so many calls in all back into their queue. The next
#: worker could not keep more in their order.
RETURNED_AT_STOP = 1000
#: About how many bytes those calls may have.
BYTES_RETURNED_AT_STOP = 5_000_000
#: Seconds that it waits for the broker.
STOPS_WITHIN = 2.0


def hand_back_all(mover: Mover, parked: Callable[[], list[Call]], command: str) -> None:
    """Return all waiting calls to the broker. The worker's main loop has ended.

    Args:
        mover: The worker's moves.
        parked: Takes the parked calls out of their lines, and returns them in order.
        command: How the user would run ``celery singleton requeue``.
    """
    broker = mover.broker
    empty: list[str] = []
    mover.jobs.stop_within(STOPS_WITHIN)
    broker.stop_consuming()
    mover.hurry()
    if mover.has_backlogs:
        mover.if_empty(mover.queues(), empty.extend)  # which also waits for the last move
    _hand_back(mover, parked(), empty)
    if mover.knows_backlogs:
        mover.jobs.stop_within(2 * STOPS_WITHIN)  # the moves above may still be under way
        mover.ask(partial(broker.counts, mover.queues()), partial(_log_left, command))


def _log_left(command: str, counts: dict[Backlog, int] | None) -> None:
    if left := {backlog: count for backlog, count in (counts or {}).items() if count}:
        logger.warning(
            "%d waiting calls remain in backlogs of queue %s. Only workers with "
            "celery-singleton-lock run them. If you are removing that package, stop all workers, "
            "and then run: %s",
            sum(left.values()),
            ", ".join(sorted({backlog.queue for backlog in left})),
            command,
        )


def leave_queue(mover: Mover, queue: str, calls: Sequence[Call]) -> None:
    """Return the calls of a queue that the worker does not consume any more, in their order."""
    has_backlogs = any(backlog.queue == queue for backlog in mover.backlogs)
    mover.leave_queue(queue)
    if calls or has_backlogs:
        mover.if_empty([queue] if mover.has_backlogs else [], partial(_hand_back, mover, calls))


def _hand_back(mover: Mover, calls: Sequence[Call], empty: Collection[str]) -> None:
    """Return calls to the broker, and leave work in those of their queues that are ``empty``."""
    broker = mover.broker
    sent: list[Call] = []
    handed_back: list[Call] = []
    for call in calls:
        # A new message has the call's place, and is in its queue. But it takes longer to send, and
        # goes to the end of that queue.
        is_worth_it = len(calls) <= RETURNED_AT_STOP or fetched_from(call.message)
        is_sent = broker.hands_back_as_it_came and is_worth_it and call.backlog.queue in empty
        if is_sent:
            sent.append(call)
        else:
            handed_back.append(call)
    broker.hand_back(handed_back)
    mover.move(sent, "queue")
    if mover.jobs.is_stopping:
        broker.wait_for_acks()  # until then, a quorum queue still counts this worker as attending
    if empty:
        not_empty = {call.backlog.queue for call in calls}
        # After a stop, the next worker may lack this package or a task that waits, and not look for
        # backlogs. Otherwise calls stay where `singleton discard` reaches them.
        most = RETURNED_AT_STOP if mover.jobs.is_stopping else 0
        mover.ask(
            partial(_fill, broker, empty, not_empty, most, dict(mover.fetcher.sizes)),
            lambda _: None,
        )


def _fill(
    broker: Broker,
    queues: Collection[str],
    not_empty: set[str],
    most: int,
    sizes: dict[Backlog, int],
) -> None:
    """Put backlogs back into their empty queues, or one call if they have more than ``most``."""
    counts = {backlog: count for backlog, count in broker.counts(queues).items() if count}
    size = sum(count * sizes.get(backlog, 0) for backlog, count in counts.items())
    is_small = sum(counts.values()) <= most and size <= BYTES_RETURNED_AT_STOP
    for backlog in counts:
        if is_small and not broker.is_attended(backlog):
            sum(broker.requeue_all({backlog: counts[backlog]}))
        elif backlog.queue not in not_empty and broker.requeue(backlog, 1):
            not_empty.add(backlog.queue)
