"""A run's part in ``lock_duplicate_window``. :mod:`..messages.window` has the rest."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, NoReturn, cast

from ..callers.result_backend import has_succeeded
from ..callers.results import end_succeeded_copy
from ..errors import Holder
from ..locking.keys import success_key
from ..locking.stores.base import Acquisition, Window
from ..locking.stores.calls import KnowsCalls
from ..messages.headers import DUE
from ..messages.window import call_window
from ..options.policies import FailRepeat, SkipRepeat
from .conflict import ConflictHandler
from .run import Run
from .store_access import call_store


def set_window(run: Run, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
    """Give a run that has its lock key its window, before the body can change the arguments."""
    run.window = call_window(run.task, run.named_key, args, kwargs, run.headers, run.delivery)
    if run.window:
        run.headers[DUE] = run.window.due_us  # for its retries
    if run.retries and (digest := run.options.call_digest(args, kwargs)):
        run.retry_record = success_key(run.named_key, digest)


def end_if_repeat(run: Run, window: Window) -> None:
    """Check the window of a run whose lock is held by its caller, or by its workflow.

    For any other run, the store has done that when it granted the lock.
    """
    run.locks.check_store_supports(run.options)
    store = cast(KnowsCalls, run.locks.store)
    if success := call_store(run, partial(store.find_success, window)):
        run.release(has_succeeded=False)  # or a retry would take itself for its last attempt
        end_as_repeat(run, success)


def end_as_repeat(run: Run, success: Holder) -> NoReturn:
    """Skip or fail a run, because the run of an equal call has succeeded."""
    if success.task_id == run.id and _has_its_outcome(run):
        end_succeeded_copy(run.task)  # a skip would overwrite that success
    has_to_fail = run.options.on_conflict == "fail"
    outcome = FailRepeat("its on_conflict is 'fail'") if has_to_fail else SkipRepeat()
    ConflictHandler(run).end_with(Acquisition(False, success), outcome)


def _has_its_outcome(run: Run) -> bool:
    """Whether a run whose task id has succeeded can end silently, with nobody left waiting (R6)."""
    request = run.task.request
    has_next_steps = request.chain or request.chord or request.callbacks
    others_wait_for_it = has_next_steps and not run.waiting.is_redelivered
    if run.is_eager or others_wait_for_it:
        return False
    return run.is_result_ignored or has_succeeded(run.task, run.id)
