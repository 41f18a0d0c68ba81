"""Keeps spare copies from slowing down a task with Celery's ``rate_limit``.

A slower queue would make more calls overdue, and so more copies, until it does little else.

A worker has a token bucket for each task with that option. The bucket holds one start at most, and
messages wait in it. Each of them costs two things, which this module takes back:

- A start. That a message is spare shows only in its slot, so the start is given back afterwards.
- A timer. Celery sets one more for each message that arrives, and they all repeat until the bucket
  is empty. Its event loop sleeps for a second whenever ten are due together. So the bucket of a
  task whose calls can be sent again is served here, with one timer.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from functools import partial
from typing import Any

from ..celery_glue.internals import serve_buckets_with, start_from_bucket
from ..celery_glue.required_names import missing
from ..options.names import DEDUPLICATING_SCOPES


class TokenBuckets:
    """The buckets of a consumer, during one connection to the broker.

    Args:
        consumer: Celery's consumer.
        in_loop: Has a function called in the main loop, if there is one. Any thread may use it.
    """

    def __init__(self, consumer: Any, in_loop: Callable[[Callable[[], None]], None]) -> None:
        self._consumer = consumer
        self._in_loop = in_loop
        #: Task name → the request that has got the last start.
        self._last: dict[str, weakref.ref[Any]] = {}
        #: The buckets for which a timer is set.
        self._timed: set[Any] = set()
        if not missing("spare copies"):
            self._serve_as_celery = serve_buckets_with(consumer, self._serve)

    def _serve(self, bucket: Any) -> None:
        """Send as many of the bucket's requests to the pool as its rate allows now."""
        while True:
            try:
                request, tokens = bucket.pop()  # without a loop, another thread may take the last
            except IndexError:
                return
            is_ours = _may_have_copies(request)
            if not (is_ours and bucket.can_consume(tokens)):
                break
            self._last[request.name] = weakref.ref(request)
            self._set_timer(bucket)  # first, so that an error here does not strand the others
            start_from_bucket(self._consumer, request)
        bucket.contents.appendleft((request, tokens))
        if is_ours:
            self._set_timer(bucket)
        else:
            self._serve_as_celery(bucket)

    def _set_timer(self, bucket: Any) -> None:
        if bucket not in self._timed:
            self._timed.add(bucket)
            self._consumer.timer.call_after(bucket.expected_time(), self._on_due, (bucket,))

    def _on_due(self, bucket: Any) -> None:
        if bucket in self._timed:  # else the connection is gone
            self._timed.discard(bucket)
            self._serve(bucket)

    def close(self) -> None:
        """Leave the buckets to the next connection. Celery empties them."""
        self._timed.clear()

    def give_back(self, request: Any) -> None:
        """Let the next message have the start that this one has used. Any thread may call this."""
        if request.name in self._last:
            self._in_loop(partial(self._fill, request))

    def _fill(self, request: Any) -> None:
        bucket = self._consumer.task_buckets.get(request.name)
        # If another message has had a start since, the next one would follow that too soon. This
        # one has then waited for a slot, so the pool was the limit, and not the rate.
        if bucket and self._last[request.name]() is request:
            # Not by adding a token. An older kombu lets a full bucket save up time for another one.
            bucket.timestamp -= bucket.capacity / bucket.fill_rate
            # Not from here: without a loop, this may be in the only slot, and the pool would block.
            self._consumer.timer.call_after(0, self._serve, (bucket,))


def _may_have_copies(request: Any) -> bool:
    options = getattr(request, "lock_options", None)
    return options is not None and options.lock_scope in DEDUPLICATING_SCOPES
