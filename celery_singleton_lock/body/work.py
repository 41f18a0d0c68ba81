"""Keep an interrupted run's lock until the work that its body has handed out has ended.

An error ends only the frame that waits. The coroutine or thread that it waits for would keep
writing after the lock is released. So a loop that the body runs itself cancels its coroutines
first. During any other such wait, the error is held back, and ``lease.check()`` raises it.

Futures in the body's local variables are cancelled, or waited for if they have begun. Jobs of a
``multiprocessing`` pool cannot be cancelled, so the run waits for all that the pool has. A body
that goes from one wait straight to the next may need ``lease.check()``: if each wait ends with an
error, if it has further threads to join, or if a profiler uses ``sys.setprofile()``.
"""

from __future__ import annotations

import asyncio
import dis
import gc
import inspect
import sys
import threading
import time
from collections import deque
from collections.abc import Iterator
from concurrent.futures import Future, as_completed
from contextlib import contextmanager, suppress
from itertools import chain, dropwhile, takewhile
from traceback import walk_stack
from types import FrameType
from typing import Any, NamedTuple, Protocol

from celery import current_task

from ..app.context import RUN
from ..callers.results import Interrupted
from ..errors import LeaseLostError
from ..locking.store_lease import StoreLease
from ..text.loggers import get_logger
from .coroutines import PAUSE, Coroutines, instances, module_name

logger = get_logger(__name__)

#: Seconds that cancelled coroutines may take before the error counts as held back.
_PATIENCE = 1.0
_POOLS = ("multiprocessing.pool", "billiard.pool")
_POOL_AND_JOBS = ("Pool", "ApplyResult", "IMapIterator")
_WAITING_PACKAGES = ("asgiref.", "concurrent.futures.", "trio.", *_POOLS)
_JOIN = threading.Thread.join.__name__
#: The functions that wait. Others, such as ``submit``, return work that an error would lose.
WAIT_NAMES = {
    *("__call__", "run", "run_until_complete"),  # for coroutines
    *(_JOIN, "__exit__", "shutdown"),  # for threads
    *("result", "_result_or_cancel", "exception", "wait"),  # for futures
    *("apply", "get", "map", "starmap", "next"),  # for the jobs of a pool
}
_COLLECTIONS = (list, tuple, set, dict, deque)


class Wait(NamedTuple):
    """The frames of a wait from the outside in, and those of the body from the inside out."""

    frames: list[FrameType]
    callers: list[FrameType]

    def awaited(self) -> object:
        """The object whose method waits. Ask early, because ``Future.result()`` clears ``self``."""
        variables = self.frames[0].f_locals
        return variables.setdefault("__singleton_awaited__", variables.get("self"))


class _RunWithWork(Protocol):
    """What this module needs of a ``Run``."""

    work: Work | None

    @property
    def log_fields(self) -> dict[str, Any]: ...


class Work:
    """The coroutines, futures and threads of one run.

    Args:
        fields: The run's fields for the log.
    """

    def __init__(self, fields: dict[str, Any]) -> None:
        self._fields = fields
        self._thread = threading.get_ident()
        #: The errors that ``check()`` or the body's loop has raised.
        self._errors: list[Interrupted] = []
        self._coroutines = Coroutines(self._errors)
        self._futures: set[Future[Any]] = set()
        self._threads: set[threading.Thread] = set()
        #: Futures and threads that the body may wait for next, but that may be another run's.
        self._nearby: set[Future[Any] | threading.Thread] = set()
        #: For each pool of multiprocessing or billiard, its own dict of unfinished jobs, by id().
        self._pool_jobs: dict[int, dict[int, Any]] = {}
        self._has_waited = False
        self._interrupted_at = 0.0
        self._is_held_back = False
        self._has_ended = False

    @classmethod
    def for_current_run(cls) -> Work:
        """The work of the run in this thread or greenlet, which all its aborts share."""
        request = current_task.request if current_task else None
        run: _RunWithWork | None = getattr(request, RUN, None)
        if run is None:
            return cls({})
        run.work = run.work or cls(run.log_fields)
        return run.work

    def holds_back(self, top: FrameType) -> bool:
        """Start to interrupt a body that is at ``top``. Returns whether the error has to wait."""
        frames = _body_frames(top)
        self._interrupted_at = self._interrupted_at or time.monotonic()
        is_waiting = any(map(_waits_for_work, frames))
        self._collect(frames)
        if not (is_waiting or self._coroutines.interrupt(frames)):
            # If one of our errors has reached the body, a second would cut its clean-up short.
            tracebacks = [error.__traceback__ for error in self._errors]
            return any(reached and reached.tb_frame in frames for reached in tracebacks)
        is_slow = time.monotonic() > self._interrupted_at + _PATIENCE
        is_held_back = is_waiting or is_slow
        if is_held_back and not self._is_held_back:
            self._is_held_back = True
            logger.warning(
                "Task %s[%s] cannot be interrupted yet, because it is waiting for a coroutine or "
                "thread that would keep running. The newer call waits for it. To stop it sooner, "
                "pass self.lease of a SingletonTask to that code, and call lease.check() there",
                self._fields.get("task_name"),
                self._fields.get("task_id"),
                extra=self._fields,
            )
        # Under gevent, as_completed() calls nothing whose return could raise the error. It need not
        # wait for one, because all its futures are noted.
        is_nested = find_wait(top.f_back) is not None
        return is_nested or top.f_code is not as_completed.__code__

    def may_stop_after(self, wait: Wait) -> bool:
        """Whether this wait, which is ending, should raise the error. Notes the work it leaves."""
        frame = wait.frames[0]
        if not dis.opname[frame.f_code.co_code[frame.f_lasti]].startswith("RETURN"):
            return False  # it is raising another error, such as that of a time limit
        if not self._has_waited:  # only once, because a loop in C, such as map(), does not show
            self._has_waited = True
            if all(map(_has_nothing_left, wait.callers)):
                return False
        self._collect(_body_frames(frame))
        awaited = wait.awaited()
        if awaited is None and "self" in frame.f_locals:
            return False  # without its future, the ones beside it cannot be found
        if isinstance(awaited, (Future, threading.Thread)) and not self._has_work_left():
            nearby = [awaited, *_kept_beside(awaited)]
            self._nearby.update(_only((Future,), nearby))
            if isinstance(awaited, threading.Thread):
                nearby += chain.from_iterable(map(_own_variables, wait.callers))
                self._nearby.update(_only((threading.Thread,), nearby))
        return not self._has_work_left()

    def _has_work_left(self) -> bool:
        """Whether work runs that we cannot cancel. The body's next line may be what ends it."""
        work = (self._threads | self._nearby) - self._futures - {threading.current_thread()}
        return any(not w.done() if isinstance(w, Future) else w.is_alive() for w in work)

    def _collect(self, frames: list[FrameType]) -> None:
        """Note the futures and pool jobs in the body's variables, and the threads that it joins.

        Other threads may never end unless the body tells them to. What an event loop is running is
        left out. It may be another run's code, or ours, which looks at every future of the process,
        even at the one in which a thread pool runs this task.
        """
        frames = list(takewhile(_is_outside_loop, reversed(frames)))
        # A future that is still being made has no state to ask for.
        frames = [frame for frame in frames if frame.f_code is not Future.__init__.__code__]
        is_joining = any(map(_is_join, frames))
        kinds = (Future, *_pool_classes(*_POOL_AND_JOBS))
        for value in chain.from_iterable(map(_own_variables, frames)):
            items = value if type(value) in _COLLECTIONS else [value]
            kind = type(next(iter(items), None))  # only the first, because lists can be long
            if issubclass(kind, kinds):
                self._note(list(items))
            elif is_joining and issubclass(kind, threading.Thread):
                threads = [item for item in list(items) if not getattr(item, "daemon", True)]
                self._threads.update(threads)

    def _note(self, items: list[Any]) -> None:
        for item in _only(_pool_classes(*_POOL_AND_JOBS), items):
            # All unfinished jobs of its pool, because the body may have them in no variable.
            unfinished = getattr(item, "_cache", {})
            self._pool_jobs[id(unfinished)] = unfinished
        for item in _only((Future,), items):
            if item not in self._futures and not item.done():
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
        is_interrupted_elsewhere = self._interrupted_at and is_elsewhere
        if self._is_held_back or is_interrupted_elsewhere:
            error = Interrupted()
            self._errors.append(error)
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
            waits = issubclass(error, Interrupted)
            self._has_ended = True
            futures = list(self._futures) if waits else []
            threads = self._threads - {threading.current_thread()} if waits else set()
            for future in futures:
                future.cancel()
            self._coroutines.cancel_the_rest(waits)
            while any(not f.done() for f in futures) or any(t.is_alive() for t in threads):
                time.sleep(PAUSE)
            if waits and self._pool_jobs:
                jobs = (unfinished.copy().values() for unfinished in [*self._pool_jobs.values()])
                _wait_for_pools(set(chain.from_iterable(jobs)))
        self._errors.clear()  # their tracebacks keep the body's variables alive


def find_wait(top: FrameType | None) -> Wait | None:
    """The outermost wait of a body that is at ``top``, if it is in one."""
    frames = _body_frames(top)[::-1] if top else []
    callers = list(takewhile(lambda f: _is_outside_loop(f) and not _waits_for_work(f), frames))
    # A generator, such as as_completed(), does not return after each wait, but what it calls does.
    inside = list(dropwhile(_is_generator, frames[len(callers) :]))
    if not callers or not inside or inside[0].f_code.co_name not in WAIT_NAMES:
        return None
    if inside[0].f_code.co_name == "map" and module_name(inside[0]) not in _POOLS:
        return None  # that of an executor only submits
    if inside[0].f_code.co_flags & inspect.CO_COROUTINE:
        return None  # on uvloop, which has no frame to return from
    return Wait(inside, callers[::-1])


def _body_frames(top: FrameType) -> list[FrameType]:
    stack = (frame for frame, _ in walk_stack(top))
    return list(takewhile(lambda frame: module_name(frame) != "celery.app.trace", stack))


def _is_generator(frame: FrameType) -> bool:
    return bool(frame.f_code.co_flags & inspect.CO_GENERATOR)


def _has_nothing_left(frame: FrameType) -> bool:
    """Whether this frame returns without a further call or jump, or only wraps the body."""
    if module_name(frame).startswith(("celery.", "celery_singleton_lock.")):
        return True
    rest = (op.opname for op in dis.get_instructions(frame.f_code) if op.offset > frame.f_lasti)
    before_return = takewhile(lambda name: not name.startswith("RETURN"), rest)
    return not any("CALL" in name or "JUMP" in name for name in before_return)


def _kept_beside(awaited: object) -> list[Any]:
    """What else is in the collections that contain this, alone or in a tuple.

    The body may be looping over one of them without having it in a variable.
    """
    holders = _only(_COLLECTIONS, gc.get_referrers(awaited))
    if tuples := _only((tuple,), holders):
        holders += _only(_COLLECTIONS, gc.get_referrers(*tuples))
    items = gc.get_referents(*holders)
    return items + gc.get_referents(*_only((tuple,), items))


def _only(kinds: tuple[type, ...], values: list[Any]) -> list[Any]:
    """The values of these classes. ``isinstance`` would evaluate lazy proxies."""
    return [value for value in values if issubclass(type(value), kinds)]


def _pool_classes(*names: str) -> tuple[type, ...]:
    found = (getattr(sys.modules.get(module), name, None) for module in _POOLS for name in names)
    return tuple(kind for kind in found if isinstance(kind, type))


def _wait_for_pools(jobs: set[Any]) -> None:
    """Wait until each of these jobs is done, or its pool has ended.

    ``terminate()``, which ``with`` calls, drops the jobs, but does not wait for a pool's threads.
    Pools offer none of these names. If they change, nothing is waited for.
    """
    for pool in chain.from_iterable(map(instances, _pool_classes("Pool"))):
        with suppress(AttributeError):
            while not jobs.isdisjoint(pool._cache.copy().values()):
                if not any(worker.is_alive() for worker in [pool._worker_handler, *pool._pool]):
                    break
                time.sleep(PAUSE)


def _own_variables(frame: FrameType) -> list[Any]:
    """The values of a frame's variables, without those of a closure, which may outlive the run."""
    variables = dict(frame.f_locals).items()
    is_map = module_name(frame) == Future.__module__  # Executor.map() has its futures in a closure
    return [value for name, value in variables if is_map or name not in frame.f_code.co_freevars]


def _is_outside_loop(frame: FrameType) -> bool:
    is_coroutine = frame.f_code.co_flags & inspect.CO_COROUTINE  # uvloop has no frames of its own
    return not (is_coroutine or module_name(frame).startswith("asyncio."))


def _waits_for_work(frame: FrameType) -> bool:
    return module_name(frame).startswith(_WAITING_PACKAGES) or _is_join(frame)


def _is_join(frame: FrameType) -> bool:
    package = module_name(frame).partition(".")[0]
    return frame.f_code.co_name == _JOIN and package in ("threading", "queue", "gevent")
