"""Keeps workers of the release ``64d00bf`` from hanging in two ways that were fixed after it.

The tests run that release to show that it shares locks, queues and results with the current tree.
Both hangs are races within one worker, which a busy machine sometimes loses, and they would fail
these tests although nothing is wrong with the current tree. Nothing here changes what the release
reads or writes, and no other release is touched.
"""

from __future__ import annotations

import os
import threading
from importlib import import_module
from pathlib import Path

from celery.exceptions import Ignore

import celery_singleton_lock
from celery_singleton_lock import LockHeldError, SingletonTask


def prevent_old_hangs() -> None:
    """Call this before the worker starts its pool."""
    if Path(celery_singleton_lock.__file__).parents[1].name == "64d00bf":
        _fork_between_errands()
        _shorten_tracebacks()


def _fork_between_errands() -> None:
    """Do not replace a killed process while a background thread is in kombu's code.

    The new process would inherit a locked mutex, hang when it stores its first result, and keep
    its lock for ever. ``forks.py`` prevents that in the current tree.
    """
    errands = import_module("celery_singleton_lock.app.errands").Errands
    run, mutex = errands.run, threading.Lock()

    def run_between_forks(self, errand):
        def guarded():
            with mutex:
                errand()

        return run(self, guarded)

    errands.run = run_between_forks
    os.register_at_fork(
        before=mutex.acquire, after_in_parent=mutex.release, after_in_child=mutex.release
    )


def _shorten_tracebacks() -> None:
    """Send a short traceback to the main process when a run does not get its lock.

    On Python 3.14 the long one fills the pipe. A worker that is stopping may not read it, and then
    waits for its child for ever. ``SingletonTask.before_start`` does the same in the current tree.
    """
    before_start = SingletonTask.before_start

    def before_start_with_a_short_traceback(self, task_id, args, kwargs):
        try:
            before_start(self, task_id, args, kwargs)
        except (Ignore, LockHeldError) as ending:
            raise ending.with_traceback(None)  # noqa: B904 -- it is the same error

    SingletonTask.before_start = before_start_with_a_short_traceback
