"""Warns, once for each worker and task, if calls may share a lock or miss each other by mistake."""

from __future__ import annotations

from ..locking.keys import is_reservation_of
from ..messages.headers import read_callers_key, read_reserved_key
from ..text.loggers import get_logger
from .run import Run

logger = get_logger(__name__)


def warn_of_doubtful_key(run: Run) -> None:
    """Check the key that the worker has just derived for this run against its message."""
    options = run.options
    warned = run.locks.shared.warned
    name = run.task.name
    values = options.header_values(run.task.request.headers)
    absent = [header for header in options.lock_headers if header not in values]
    if absent and warned.is_new(f"absent {name}"):
        logger.warning(
            "A call of task %s does not have the header %s, so it shares its lock, but no result, "
            "with the other calls that lack it. If that is not intended, check the spelling in "
            "lock_headers, and set the header wherever the task is sent",
            name,
            ", ".join(absent),
        )
    reserved = read_reserved_key(run.headers) or run.key
    sent = read_callers_key(run.headers, options.lock_name, values) or run.named_key
    is_own = reserved == run.key or is_reservation_of(reserved, run.key)
    is_same_key = is_own and run.named_key.endswith(sent)
    if not is_same_key and warned.is_new(f"different {name}"):
        logger.warning(
            "The caller of task %s derived a different lock key than this worker, so calls may be "
            "dropped as duplicates of unrelated calls. Make lock_args depend only on the task's "
            "arguments, and put a tenant that travels in a header into lock_headers. You can "
            "ignore this during a deploy that changes lock keys",
            name,
        )
