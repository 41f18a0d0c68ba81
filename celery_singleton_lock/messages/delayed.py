"""Under ``"debounce"``: what a message with a countdown or an eta says of its call.

The worker that receives such a message notes it in the store. The caller does not, because it
cannot know whether the broker has taken the message. When the call is due, its run asks the store
whether it gives way to a newer one.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any

from celery.utils.time import maybe_iso8601, maybe_make_aware

from ..locking.stores.base import Claimant, DelayedCall
from ..options.lock_options import LONGEST
from .headers import Waiting, generation_in


def delayed_call(
    task: Any, key: str, claimant: Claimant, headers: Mapping[str, Any]
) -> DelayedCall | None:
    """The call of a message with these headers; ``None`` if it is not debounced.

    It is not if it has no delay, if it is a retry, or if it has no publish time, which
    ``send_task`` does not add. A run that was requeued has no countdown left, so it gives way only
    to a call that is about due. That thins out the calls that a pause has held up.
    """
    generation, waiting = generation_in(headers), Waiting.from_headers(headers)
    if not (generation and headers.get("eta")) or headers.get("retries") or waiting.is_redelivered:
        return None
    if waiting.requeues:
        return DelayedCall(key, task.name, generation, claimant, countdown=0.0)
    try:
        due_at = maybe_make_aware(maybe_iso8601(headers["eta"]), task.app.timezone).timestamp()
    except (ValueError, OverflowError):  # a year that has no timestamp
        return None
    countdown, due_in = due_at - generation / 1_000_000, max(0.0, due_at - time.time())
    if not 0 < countdown <= LONGEST or due_in > LONGEST:
        return None
    return DelayedCall(key, task.name, generation, claimant, countdown, due_in)
