"""``back_off()``: after an HTTP 429, pause the lock for as long as ``Retry-After`` says."""

from __future__ import annotations

import math
import os
import re
import time
from contextlib import suppress
from datetime import datetime, timedelta, timezone
from email.utils import parsedate_to_datetime
from numbers import Real
from typing import Any

from ..app.hooks import outer_key
from ..errors import ConfigurationError, StoreError
from ..escaping import get_logger
from ..locking.stores.limits import ChangesLimits
from ..options.lock_options import parse_seconds
from .run import Run

logger = get_logger(__name__)

#: Seconds that a back-off takes at most, by default. A wrong header must not stop a task for days.
LONGEST_BACK_OFF = 3600.0

_DURATION, _UNITS = r"([0-9]+(?:\.[0-9]+)?)(ms|s|m|h)", {"ms": 0.001, "s": 1, "m": 60, "h": 3600}

RetryAfter = float | str | bytes | timedelta | datetime | None


def back_off(task: Any, retry_after: RetryAfter, max_wait: float | timedelta) -> float:
    """Pause the lock of the task's current run. Returns the seconds until its retry."""
    longest = parse_seconds(max_wait, "max_wait of back_off()", may_be_zero=True) or 0.0
    asked, log_args = _retry_after_seconds(retry_after), (task.name, task.request.id)
    if asked is None:
        asked = float(task.default_retry_delay or 0)
        logger.warning(
            "Task %s[%s] called back_off() with a missing or invalid Retry-After value, so it "
            "uses default_retry_delay instead",
            *log_args,
        )
    seconds = min(max(0.0, asked), longest)
    if asked > longest:
        logger.warning(
            "Task %s[%s] was asked to back off for %g s, but is limited by its max_wait of %g s",
            *log_args,
            asked,
            longest,
        )
    run = None if task.request.called_directly else Run.of(task)
    if seconds and run and run.key:
        _pause(run, seconds)
    return seconds


def _pause(run: Run, seconds: float) -> None:
    store = run.locks.store
    if not isinstance(store, ChangesLimits):
        raise ConfigurationError(
            f"back_off() needs a lock store with knows_overrides = True, and {store} does not "
            "have that. Set singleton_store_url to a Redis URL"
        )
    paused_by = f"{run.claimant().worker}: task {run.id} called back_off()"
    key = outer_key(run.task.app, run.key)  # the retry of a first run has an inner lock
    try:
        store.back_off(key, paused_by, os.getpid(), seconds)
    except StoreError as error:  # retry anyway, or the call would be lost
        logger.warning(
            "%s. Could not pause %s, so other tasks that use this lock will not back off",
            error,
            key,
            extra=run.fields,
        )
    else:
        logger.info(
            "Task %s[%s] is backing off: %s is paused for %g s",
            run.task.name,
            run.id,
            key,
            seconds,
            extra=run.fields,
        )


def _retry_after_seconds(retry_after: Any) -> float | None:
    """Seconds from now; ``None`` for a header that is missing or makes no sense.

    The remote server wrote that header, so it is no reason to fail the run.
    """
    if isinstance(retry_after, (str, bytes)):
        retry_after = _parsed(retry_after)
    if retry_after is None:
        return None
    if isinstance(retry_after, timedelta):
        return retry_after.total_seconds()
    if isinstance(retry_after, datetime):  # as for Celery's eta, a naive one is in UTC
        aware = retry_after.replace(tzinfo=retry_after.tzinfo or timezone.utc)
        return aware.timestamp() - time.time()
    if isinstance(retry_after, Real) and not isinstance(retry_after, bool):
        return None if math.isnan(seconds := float(retry_after)) else seconds
    raise ConfigurationError(
        "back_off() takes a number of seconds or the value of a Retry-After header, not a "
        f'{type(retry_after).__name__}. Use self.back_off(response.headers.get("Retry-After"))'
    )


def _parsed(header: str | bytes) -> float | datetime | None:
    """The seconds or the date in a header. RFC 9110 has whole seconds and HTTP dates."""
    text = (header.decode("latin-1") if isinstance(header, bytes) else header).strip()
    # HTTP clients join a header that was sent twice with a comma.
    if re.fullmatch(r"-?[0-9]+(\.[0-9]*)?(\s*,\s+[0-9]+)*", text):
        return max(map(float, text.split(",")))
    # Some APIs send a duration in a custom header, such as "1m30s" or "250ms".
    if re.fullmatch(f"(?:{_DURATION})+", text):
        return sum(float(n) * _UNITS[unit] for n, unit in re.findall(_DURATION, text))
    with suppress(ValueError, OverflowError):
        return parsedate_to_datetime(text)
    with suppress(ValueError):
        return datetime.fromisoformat(text.replace("Z", "+00:00"))
    return None
