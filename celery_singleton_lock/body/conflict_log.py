"""Logs what happens to a run that finds its lock held, and sends ``lock_refused``."""

from __future__ import annotations

from ..app.events import LONG_WAIT, emit, warn_of_deadlock
from ..escaping import escape, get_logger, shorten, task_id_str
from ..messages.headers import AFTER
from ..options.policies import Conflict, Outcome, Policy
from ..signals import lock_refused
from .run import Run

logger = get_logger(__name__)


def log_conflict(run: Run, policy: Policy, conflict: Conflict, outcome: Outcome) -> str:
    """Log the outcome, and return the logged text.

    A new outcome is logged at INFO, sent as ``lock_refused``, and noted in ``run.waiting``. A
    repeated one is logged at DEBUG. After a long wait for its own parent or root task, the run
    warns once of a possible deadlock.
    """
    line = outcome.log_line
    holder = conflict.holder
    whom = escape(f"task {holder.task_id}") if conflict.is_superseded else holder.how_held()
    log_args = (run.task.name, run.id, shorten(run.key), whom)
    last_logged = run.waiting.logged
    if last_logged.startswith(outcome.name):
        logger.debug(line, *log_args, extra=run.fields)
        is_first_long_wait = last_logged == outcome.name and conflict.waited > LONG_WAIT
        harmless = {"", run.id, task_id_str(run.headers.get(AFTER))}
        if is_first_long_wait and holder.task_id in {*map(task_id_str, run.parents)} - harmless:
            warn_of_deadlock(run.task.name, run.id, run.key, holder)
            run.waiting = run.waiting.with_logged(f"{outcome.name}, in a circle")
        return line % log_args
    logger.info(line, *log_args, extra=run.fields)
    run.waiting = run.waiting.with_logged(outcome.name)
    if lock_refused.receivers:
        what = {"policy": policy.name, "holder": holder, "outcome": outcome.name}
        how_long = {"waited": conflict.waited, "requeues": conflict.requeues}
        emit(lock_refused, run.task, run.options, run.id, run.key, **what, **how_long)
    return line % log_args
