"""``on_conflict="rerun"``: of the calls that come during a run, only the newest runs after it.

Each message says when it was published: its generation. If a run finds the lock held, the store
compares that time with the newest one of its task. Only the newest run is requeued, and the release
keeps the lock for it. The store also remembers the newest run that has had the lock, so an older
one that comes late is skipped even if the lock is free.

If the holder's worker dies, the store forgets which run is the newest, and the requeued runs
compare their generations again. That comparison has to be atomic with the grant, so it is part of
``acquire``: see ``LockRequest.generation``.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, cast

from ..app.locks import AppLocks
from ..body.run import Run, RunHooks
from ..locking.keys import key_digest
from ..locking.stores.base import Generation, LockRequest
from ..messages.headers import (
    ARGUMENTS_DIGEST,
    CALLERS_KEY,
    CONTINUED_AT,
    GENERATION,
    REPLACES,
    read_callers_key,
    read_generation,
)
from ..options.policies import SHORTEST_DELAY, Conflict, Outcome, Policy, Requeue, Skip
from ..options.registry import Feature
from ..publishing.calls import Call
from ..publishing.publish import PublishHooks

if TYPE_CHECKING:
    from ..worker.base_request import BaseRequest


class Rerun(Feature, Policy, PublishHooks, RunHooks):
    """One further run is enough, with the newest arguments: the others end at once."""

    name = "rerun"
    key_kinds: tuple[str, ...] = ("newest",)
    latest_wins = True

    def on_publish(self, call: Call, headers: dict[str, Any]) -> None:
        headers.setdefault(GENERATION, time.time_ns() // 1000)  # a retry has its first attempt's

    def lock_request(self, run: Run, request: LockRequest) -> LockRequest:
        generation = Generation(run.task.name, read_generation(run.headers), run.may_expire)
        return request._replace(generation=generation)

    def decide(self, conflict: Conflict) -> Outcome:
        return Requeue(conflict.delay) if conflict.is_newest else Skip()

    def delay_during_hold(self, delay: float, left: float, min_hold: float) -> float:
        # The store forgets the newest run when the lock expires. So come once before that: an
        # outdated run is skipped then, and does not race with the newest one.
        return min(delay, left - SHORTEST_DELAY if left > 2 * SHORTEST_DELAY else left)


def send_callers_key(call: Call, headers: dict[str, Any]) -> None:
    """Have :func:`key_in_main_process` find the lock key of this call."""
    headers.pop(ARGUMENTS_DIGEST, None)  # a retry has the headers of its first attempt
    if callable(call.options.lock_args) and call.key:
        headers[CALLERS_KEY] = call.key
    elif callable(call.options.lock_args):
        headers[ARGUMENTS_DIGEST] = key_digest(call.arguments_key)


def key_in_main_process(request: BaseRequest) -> str | None:
    """The lock key of a call that a worker has received; ``None`` if only its run can derive it."""
    delivery = request.delivery
    options = request.lock_options
    if delivery.key or options is None:
        return delivery.key
    values = options.header_values(request.message.headers)
    callers_key = read_callers_key(delivery.headers, options.lock_name, values)
    return callers_key and AppLocks.of(request.app).address.key_prefix + callers_key


def continue_run(headers: dict[str, Any], generations: Any, key: str | None) -> None:
    """If a call has the lock of the run that sent it, give it the generation of that run.

    ``generations`` has that for each lock key, or its digest. :mod:`.interrupt` explains why.
    """
    if key and isinstance(generations, Mapping) and CONTINUED_AT not in headers:
        digest = key_digest(key)
        found = [generations[name] for name in generations if key_digest(str(name)) == digest]
        if found and found[0]:
            published_at = read_generation(headers) or time.time_ns() // 1000
            headers.update({CONTINUED_AT: published_at, GENERATION: found[0]})


def continue_on_arrival(request: BaseRequest) -> None:
    """Do that in the main process, if the caller could not, because it did not know the key."""
    if generations := request.request_dict.get(REPLACES):
        for headers in (request.request_dict, cast(dict[str, Any], request.delivery.headers)):
            continue_run(headers, generations, key_in_main_process(request))
