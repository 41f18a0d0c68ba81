"""A thread in which the worker's main process uses the store, so that its loop does not wait."""

from __future__ import annotations

import atexit
import os
import queue
import threading
import time
from collections.abc import Callable

from ..errors import StoreError
from ..locking.stores.refusals import Refusals
from ..text.loggers import get_logger
from ..thread_safety.mutexes import SignalSafeEvent, new_mutex

logger = get_logger(__name__)

#: Seconds that the main process waits at most for a job that has to be done first. For example,
#: it releases a dead run's lock before the run's message is requeued.
BRIEF_WAIT = 0.1
#: Seconds that a process waits at its end for the jobs that are left.
LONGEST_WAIT_AT_EXIT = 2.0

Job = Callable[[], object]


class BackgroundJobs:
    """Runs jobs one after the other, in a daemon thread of this process.

    The thread starts with the first job. What a job raises is logged.
    """

    def __init__(self) -> None:
        self._jobs: queue.SimpleQueue[tuple[Job, SignalSafeEvent]] = queue.SimpleQueue()
        self._starting = new_mutex()
        self._pid: int | None = None
        self._is_prompt = True  # whether jobs end fast enough for run_and_wait_briefly() to wait
        self._refusals = Refusals(
            "the lock of a revoked or crashed task may stay locked until it expires"
        )

    def run(self, job: Job) -> SignalSafeEvent:
        """Queue ``job`` for the background thread. The returned event is set once it has run."""
        done = SignalSafeEvent()
        self._jobs.put((job, done))
        with self._starting:
            if self._pid is None:
                threading.Thread(
                    target=self._run_all, name="singleton-background", daemon=True
                ).start()
                self._pid = os.getpid()  # not before: a signal may keep the thread from starting
                atexit.register(self.finish)
        return done

    def run_and_wait_briefly(self, job: Job) -> None:
        """Have ``job`` run, and wait until it has, for :data:`BRIEF_WAIT` seconds at most.

        After one wait that timed out, later calls do not wait until the store answers in time
        again. While it hangs, many such waits would add up and block the main loop.
        """
        done = self.run(job)
        if self._is_prompt:
            self._is_prompt = done.wait(BRIEF_WAIT)

    def finish(self) -> None:
        """Wait until all jobs are done, for :data:`LONGEST_WAIT_AT_EXIT` seconds at most."""
        if self._pid == os.getpid():
            self.run(lambda: None).wait(LONGEST_WAIT_AT_EXIT)

    def _run_all(self) -> None:
        """The thread's loop. After a fast job, callers are willing to wait for jobs again."""
        while True:
            job, done = self._jobs.get()
            began = time.monotonic()
            try:
                job()
                self._refusals.note_success(job_name(job))
            except StoreError as error:
                if error.is_refused:
                    self._refusals.log(error, job_name(job))
                else:  # at once, because no job is tried again
                    logger.warning(
                        "%s. Could not record the task's outcome in the lock store", error
                    )
            except Exception:
                logger.exception("Could not record the task's outcome in the lock store")
            done.set()
            if time.monotonic() - began < BRIEF_WAIT:
                self._is_prompt = True


def job_name(job: Job) -> str:
    """Tells one kind of job from another, because the store may refuse only some."""
    return getattr(getattr(job, "func", job), "__qualname__", "")
