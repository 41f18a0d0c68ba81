"""Logs what happens to a run that finds its lock held, and sends ``lock_refused``."""

from __future__ import annotations

from ..app.events import LONG_WAIT, emit, warn_of_deadlock
from ..errors import Holder
from ..messages.headers import AFTER
from ..options.policies import Conflict, Outcome, Policy, Skip
from ..signals import lock_refused
from ..text.escaping import escape, shorten, task_id_str
from ..text.loggers import get_logger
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
        logger.debug(line, *log_args, extra=run.log_fields)
        is_first_long_wait = last_logged == outcome.name and conflict.waited > LONG_WAIT
        if is_first_long_wait and _may_be_deadlocked(run, holder):
            warn_of_deadlock(run.task.name, run.id, run.key, holder)
            run.waiting = run.waiting.with_logged(f"{outcome.name}, in a circle")
        return line % log_args
    logger.info(line, *log_args, extra=run.log_fields)
    takes_holders_result = policy.shares_result and conflict.is_same_call
    if isinstance(outcome, Skip) or takes_holders_result:
        _warn_if_sent_by_holder(run, holder)
    run.waiting = run.waiting.with_logged(outcome.name)
    if lock_refused.receivers:
        what = {"policy": policy.name, "holder": holder, "outcome": outcome.name}
        how_long = {"waited": conflict.waited, "requeues": conflict.requeues}
        emit(lock_refused, run.task, run.options, run.id, run.key, **what, **how_long)
    return line % log_args


def _may_be_deadlocked(run: Run, holder: Holder) -> bool:
    """Whether the holder has sent this run, and so may be waiting for its result."""
    ancestor_ids = [task_id_str(task_id) for task_id in run.parents]
    is_ancestor = bool(holder.task_id) and holder.task_id in ancestor_ids
    # Its own earlier attempt, or the workflow that it was sent to follow.
    is_expected_holder = holder.task_id in (run.id, task_id_str(run.headers.get(AFTER)))
    return is_ancestor and not is_expected_holder


def _warn_if_sent_by_holder(run: Run, holder: Holder) -> None:
    """Warn once if a call is dropped for the very run that has sent it.

    It is dropped all the same, because programs rely on that to break a loop: a task saves a row,
    and a signal sends the task for each row that is saved.
    """
    parent_id, _ = run.parents
    if holder.task_id in ("", run.id) or holder.task_id != task_id_str(parent_id):
        return
    if not run.locks.shared.warned.is_new(f"own call {run.task.name}"):
        return
    if window := run.options.lock_duplicate_window:
        remedy = (
            f"and keep it out of the lock_duplicate_window: with countdown={window:.10g}, or with "
            "an argument that makes it another call, such as the number of its batch"
        )
    elif hold := run.options.lock_min_hold_from_start:
        remedy = f"with countdown={hold:.10g} because of lock_min_hold_from_start"
    else:
        remedy = 'or set on_conflict="wait"'
    logger.warning(
        "A call of task %s does not run, because it counts as a duplicate of task %s, which has "
        "sent it. That ends a series of batches. If the call should run, send it as the last "
        "step, %s",
        run.task.name,
        holder.task_id,
        remedy,
        extra=run.log_fields,
    )
