"""Keeps a worker running after RabbitMQ has waited too long for an acknowledgement.

After its ``consumer_timeout``, half an hour by default, RabbitMQ closes the channel. Celery's own
worker ends then, and this one connects again. No client can ask RabbitMQ for that timeout, but the
error names it. From then on, the worker parks messages for less than that.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import wraps
from typing import Any

from ...state import consumer_state

#: Seconds; RabbitMQ's own default.
DEFAULT = 1800.0
#: The texts of RabbitMQ's error, one for each way in which it counts. A long name in the text may
#: cut off its end, and the number with it.
_ABOUT_IT = re.compile(
    "acknowledgement.{0,255} timed out|timed out waiting for .{0,255}acknowledgement"
)
#: Is in the name of each queue that is a backlog. If somebody deletes one just as this worker
#: begins to consume it, RabbitMQ closes that channel too.
BACKLOG = ".singleton-backlog"
_MILLISECONDS = re.compile(r"used: (\d+) ms")


def reconnect_after_timeouts(consumer: Any) -> None:
    """Have Celery's consumer connect again after an acknowledgement has timed out."""
    if not hasattr(consumer.loop, "singleton_own"):  # not wrapped yet
        consumer.loop = _connecting_again(consumer, consumer.loop)


def known_ack_timeout(consumer: Any) -> float:
    """Seconds for which a message may stay unacknowledged, as far as is known."""
    return consumer_state(consumer).ack_timeout or DEFAULT


def _connecting_again(consumer: Any, loop: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap the consumer's loop, so that RabbitMQ's ack timeout causes a reconnect, not an exit.

    The wrapper also saves the timeout that the error names on the consumer. If the error's text is
    cut off before the number, it halves the timeout that was assumed so far.
    """

    @wraps(loop)
    def loop_and_connect_again(*args: Any) -> Any:
        try:
            return loop(*args)
        except consumer.channel_errors as error:
            if _ABOUT_IT.search(str(error)):
                match, assumed = _MILLISECONDS.search(str(error)), known_ack_timeout(consumer)
                seconds = int(match[1]) / 1000 if match else assumed / 2
                consumer_state(consumer).ack_timeout = seconds
            elif BACKLOG not in str(error):
                raise
            raise ConnectionResetError(str(error)) from error  # Celery connects again after these

    loop_and_connect_again.singleton_own = loop  # type: ignore[attr-defined]
    return loop_and_connect_again
