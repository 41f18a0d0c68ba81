"""When a message is due and when it expires, by the options of ``apply_async``."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from datetime import datetime, timezone
from typing import Any

from celery.utils.time import maybe_iso8601, maybe_make_aware

from .delivery import publish_time, read_message_id


def seconds_until(app: Any, eta: Any, countdown: Any) -> float:
    """Seconds until a message with these options is due, as Celery reads them."""
    if countdown:  # with a countdown of 0, Celery keeps the eta
        return max(0.0, float(countdown))
    if eta is None:
        return 0.0
    return _seconds_until_moment(app, eta)


def _seconds_until_moment(app: Any, moment: Any) -> float:
    """Seconds from now to a datetime or an ISO 8601 string; 0.0 if that is in the past."""
    if not isinstance(moment, datetime):
        moment = maybe_iso8601(moment)
    moment = maybe_make_aware(moment, app.timezone)
    return max(0.0, float((moment - datetime.now(timezone.utc)).total_seconds()))


def due_time(task: Any, message: Mapping[str, Any]) -> float:
    """When the call of a message with an id is due, in seconds since the epoch."""
    published_at = publish_time(read_message_id(message)) or time.time()
    return published_at + seconds_until(task.app, message.get("eta"), message.get("countdown"))


def seconds_to_expiry(task: Any, message: Mapping[str, Any]) -> float:
    """Seconds until a message with these options expires; infinite if it does not."""
    expires = message.get("expires", task.expires)
    if expires is None:
        return math.inf
    if isinstance(expires, (int, float)):
        return float(expires)
    return _seconds_until_moment(task.app, expires)


def may_expire(task: Any, message: Mapping[str, Any]) -> bool:
    """Whether a message with these options has an expiry."""
    return message.get("expires", task.expires) is not None
