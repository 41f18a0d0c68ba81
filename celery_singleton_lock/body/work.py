"""Keep an interrupted run's lock until the work that its body has handed out has ended.

An error ends only the frame that waits. The coroutine or thread that it waits for would keep
writing after the lock is released. So a loop that the body runs itself cancels its coroutines
first. During any other such wait, the error is held back, and ``lease.check()`` raises it.
"""

from __future__ import annotations

import asyncio
import inspect
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from itertools import chain, takewhile
from traceback import walk_stack
from types import FrameType
from typing import Any

from celery import current_task

from ..app.context import RUN
from ..callers.results import Interrupted
from ..errors import LeaseLostError
from ..escaping import get_logger
from ..locking.store_lease import StoreLease
from .coroutines import PAUSE, Coroutines, module_name

logger = get_logger(__name__)

#: Seconds that cancelled coroutines may take before the error counts as held back.
_PATIENCE = 1.0
_WAITING_PACKAGES = ("asgiref.", "concurrent.futures.", "trio.")


class Work:
    """The coroutines, futures and threads of one run.

    Args:
        fields: The run's fields for the log.
    """

    def __init__(self, fields: dict[str, Any]) -> None:
        self._fields, self._thread = fields, threading.get_ident()
        #: The errors that ``check()`` or the body's loop has raised.
        self._errors: list[Interrupted] = []
        self._coroutines = Coroutines(self._errors)
        self._futures: set[Future[Any]] = set()
        self._threads: set[threading.Thread] = set()
        self._interrupted_at = 0.0
        self._is_held_back = self._has_ended = False

    @classmethod
    def for_current_run(cls) -> Work:
        """The work of the run in this thread or greenlet, which all its aborts share."""
        run = getattr(current_task.request, RUN, None) if current_task else None
        if run is None:
            return cls({})
        run.work = run.work or cls(run.fields)
        return run.work  # type: ignore[no-any-return]

    def holds_back(self, top: FrameType) -> bool:
        """Start to interrupt a body that is at ``top``. Returns whether the error has to wait."""
        stack = (frame for frame, _ in walk_stack(top))
        frames = list(takewhile(lambda frame: module_name(frame) != "celery.app.trace", stack))
        self._interrupted_at = self._interrupted_at or time.monotonic()
        is_waiting = any(map(_waits_for_work, frames))
        self._collect(frames)
        if not (is_waiting or self._coroutines.interrupt(frames)):
            # If one of our errors has reached the body, a second would cut its clean-up short.
            tracebacks = [error.__traceback__ for error in self._errors]
            return any(reached and reached.tb_frame in frames for reached in tracebacks)
        is_slow = time.monotonic() > self._interrupted_at + _PATIENCE
        if (is_waiting or is_slow) and not self._is_held_back:
            self._is_held_back = True
            logger.warning(
                "Task %s[%s] cannot be interrupted yet, because it is waiting for a coroutine or "
                "thread that would keep running. The newer call waits for it. To stop it sooner, "
                "pass self.lease of a SingletonTask to that code, and call lease.check() there",
                self._fields.get("task_name"),
                self._fields.get("task_id"),
                extra=self._fields,
            )
        return True

    def _collect(self, frames: list[FrameType]) -> None:
        """Note the futures in the body's variables, and its threads if it is joining them.

        Other threads may never end unless the body tells them to. What an event loop is running is
        left out. It may be another run's code, or ours, which looks at every future of the process,
        even at the one in which a thread pool runs this task.
        """
        frames = list(takewhile(_is_outside_loop, reversed(frames)))
        is_joining = any(map(_is_join, frames))
        for value in chain.from_iterable(map(_own_variables, frames)):
            items = value if type(value) in (list, tuple, set, dict) else [value]
            kind = type(next(iter(items), None))  # only the first, because lists can be long
            if issubclass(kind, Future):
                self._note(list(items))
            elif is_joining and issubclass(kind, threading.Thread):
                threads = [item for item in list(items) if not getattr(item, "daemon", True)]
                self._threads.update(threads)

    def _note(self, items: list[Any]) -> None:
        for item in items:
            if isinstance(item, Future) and item not in self._futures and not item.done():
                self._futures.add(item)
                item.add_done_callback(self._futures.discard)

    def check(self) -> None:
        """Raise the interruption in code that it cannot reach otherwise."""
        is_elsewhere = threading.get_ident() != self._thread
        if is_elsewhere and not asyncio._get_running_loop():
            # The body may have this thread's future in no variable.
            for frame, _ in walk_stack(inspect.currentframe()):
                if module_name(frame) == "concurrent.futures.thread":
                    self._note([getattr(frame.f_locals.get("self"), "future", None)])
        if self._is_held_back or (self._interrupted_at and is_elsewhere):
            self._errors.append(error := Interrupted())
            raise error

    @contextmanager
    def around_body(self, lease: object) -> Iterator[None]:
        """Let ``lease.check()`` end the run, even if a thread swallows or wraps its error."""
        if isinstance(lease, StoreLease):
            lease.before_check = self.check
        try:
            yield
        except Exception as error:
            is_lost = isinstance(error, LeaseLostError) and not isinstance(error, Interrupted)
            if is_lost or not self._errors:
                self.end(type(error))
                raise
        if self._errors:
            self.end(Interrupted)
            raise Interrupted

    def end(self, error: type[Exception] | None) -> None:
        """After the body: if this error has stopped it, cancel what it has left behind.

        Only an interrupted run waits for that. A lost lease has no lock to keep, and its error may
        have ended an ``async_to_sync`` that the coroutine needs for its clean-up.
        """
        self._coroutines.close()
        error = error or (Interrupted if self._errors else None)
        if error and issubclass(error, LeaseLostError) and not self._has_ended:
            self._has_ended, waits = True, issubclass(error, Interrupted)
            futures = list(self._futures) if waits else []
            threads = self._threads - {threading.current_thread()} if waits else set()
            for future in futures:
                future.cancel()
            self._coroutines.cancel_the_rest(waits)
            while any(not f.done() for f in futures) or any(t.is_alive() for t in threads):
                time.sleep(PAUSE)
        self._errors.clear()  # their tracebacks keep the body's variables alive


def _own_variables(frame: FrameType) -> list[Any]:
    """The values of a frame's variables, without those of a closure, which may outlive the run."""
    variables = dict(frame.f_locals).items()
    return [value for name, value in variables if name not in frame.f_code.co_freevars]


def _is_outside_loop(frame: FrameType) -> bool:
    is_coroutine = frame.f_code.co_flags & inspect.CO_COROUTINE  # uvloop has no frames of its own
    return not (is_coroutine or module_name(frame).startswith("asyncio."))


def _waits_for_work(frame: FrameType) -> bool:
    return module_name(frame).startswith(_WAITING_PACKAGES) or _is_join(frame)


def _is_join(frame: FrameType) -> bool:
    package = module_name(frame).partition(".")[0]
    is_named_so = frame.f_code.co_name == threading.Thread.join.__name__
    return is_named_so and package in ("threading", "queue", "gevent")
