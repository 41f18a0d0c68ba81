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
from .headers import HEADER, generation_in


def delayed_call(
    task: Any, key: str, claimant: Claimant, headers: Mapping[str, Any]
) -> DelayedCall | None:
    """The call of a message with these headers; ``None`` if it is not debounced.

    It is not if its caller has not delayed it: the delay of a retry, or of a run that went back to
    its queue, is no new call. Nor is it without a publish time, which ``send_task`` does not add.
    """
    generation = generation_in(headers)
    if not (generation and headers.get("eta")) or headers.get("retries") or headers.get(HEADER):
        return None
    try:
        due_at = maybe_make_aware(maybe_iso8601(headers["eta"]), task.app.timezone).timestamp()
    except (ValueError, OverflowError):  # a year that has no timestamp
        return None
    countdown, due_in = due_at - generation / 1_000_000, max(0.0, due_at - time.time())
    if not 0 < countdown <= LONGEST or due_in > LONGEST:
        return None
    return DelayedCall(key, task.name, generation, claimant, countdown, due_in)
