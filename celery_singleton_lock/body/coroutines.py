"""Cancel the asyncio tasks of one run, and no others, on a loop that other runs may share.

They include the background tasks of a client that the run has connected. If an ``asyncio.Runner``
has tasks of earlier calls, they look like the run's own, so the error is held back. The same goes
for a uvloop loop from before a ``gc.freeze()``, which the garbage collector no longer lists.
"""

from __future__ import annotations

import asyncio
import gc
import inspect
import sys
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from contextvars import Context, ContextVar
from types import FrameType
from typing import Any

from ..callers.results import Interrupted

PAUSE = 0.01
#: Seconds without an ``await`` after which a coroutine gets the error where it stands.
_BLOCKED_AFTER = 0.25
#: How many futures may lie between a task and ``run_until_complete``. Each takes a round to end.
_NESTED_FUTURES = 8
#: An asyncio task inherits this from the code that creates it, which tells whose task it is.
_owners: ContextVar[tuple[Coroutines, ...]] = ContextVar("owners", default=())


class _LeaveLoop(Interrupted, KeyboardInterrupt):
    """An event loop logs other errors of its callbacks, but lets ``KeyboardInterrupt`` through."""


class Coroutines:
    """The asyncio tasks that the current thread or greenlet creates from now on, and theirs.

    Args:
        errors: Gets the error that the loop raises in the body when they have ended.
    """

    def __init__(self, errors: list[Interrupted]) -> None:
        self._errors = errors
        self._thread = threading.get_ident()
        self._is_over = False
        self._cancelled: set[asyncio.Task[Any]] = set()
        #: Those that were to get the error where they stood. They may have moved on before it came.
        self._blocking: set[asyncio.Task[Any]] = set()
        self._cancelling: asyncio.Task[None] | None = None
        #: The loops that were asked to cancel, and since when an answer is due, if one is.
        self._asked: dict[Any, float | None] = {}
        self._other_loops: set[Any] = set()
        #: A loop that has no tasks of other runs.
        self._unshared: Any = None
        _owners.set((*(owner for owner in _owners.get() if not owner._is_over), self))

    def interrupt(self, frames: Sequence[FrameType]) -> bool:
        """If the body runs a loop, have that stop it. Returns whether to hold the error back."""
        inside = [frame for frame in frames if module_name(frame).startswith("asyncio.")]
        loops = [loop for loop in list(self._asked) if loop.is_running()]
        loops = loops or [f.f_locals["self"] for f in inside if f.f_code.co_name == "run_forever"]
        if not loops and "uvloop" in sys.modules:  # it has no frames, and does not name its thread
            loops = instances(sys.modules["uvloop"].Loop)
            loops = [loop for loop in loops if loop.is_running() and loop not in self._other_loops]
        for loop in loops:
            if (asked_at := self._asked.get(loop)) is None:
                self._asked[loop] = time.monotonic()
                with suppress(RuntimeError):  # it has just been closed
                    loop.call_soon_threadsafe(self._begin, loop)
            elif time.monotonic() > asked_at + _BLOCKED_AFTER and frames[0] not in inside:
                task = asyncio.current_task(loop)
                is_here = task and getattr(task.get_coro(), "cr_frame", None) in frames
                if is_here and not self._cancelling and task in self._own_tasks(loop):
                    self._blocking.add(task)
                    return False
        return bool(loops or inside)

    def _begin(self, loop: Any) -> None:
        """In the loop: if it is the body's, start to cancel."""
        self._asked[loop] = None
        if self._is_over or threading.get_ident() != self._thread:
            self._other_loops.add(loop)
            del self._asked[loop]
            return
        if not self._cancelling and self._own_tasks(loop):
            loop.stop = lambda: None  # or the loop would end with its main task, before the others
            self._cancelling = loop.create_task(self._cancel())
            self._cancelling.add_done_callback(self._leave_loop)

    def _own_tasks(self, loop: Any) -> set[asyncio.Task[Any]]:
        """The run's tasks on the loop that its body runs; none if they cannot be told apart."""
        tasks = asyncio.all_tasks(loop)
        main = next(filter(_is_main, tasks), None)
        if main and not self._owns(main):
            # An asyncio.Runner uses one context for all its calls, so only age is left to go by.
            if main is not min(tasks, key=_serial_number):
                return set()
            self._unshared = loop
        return set(filter(self._owns, tasks))

    async def _cancel(self) -> None:
        """Cancel the run's tasks on this loop. Wait for them, and for their calls in threads.

        The main task goes first, and the rest after it, because a task group passes a cancellation
        on, and a second one would cut a ``finally`` short. Python 3.10 does not say which tasks
        have got one, so there all go at once, parents first.
        """
        # The error takes the place of their cancellation.
        self._cancelled.update(filter(_has_got_the_error, list(self._blocking)))
        while tasks := set(filter(self._owns, asyncio.all_tasks() - {asyncio.current_task()})):
            if not (self._cancelled and any(map(self._is_cleaning_up, tasks))):
                main = set(filter(_is_main, tasks)) if sys.version_info >= (3, 11) else None
                for task in main or sorted(tasks, key=_serial_number):
                    self._cancelled.add(task)
                    task.cancel()
            await asyncio.sleep(PAUSE)
        calls = self._abandoned_calls(asyncio.get_running_loop())
        while any(is_running() for is_running in calls):
            await asyncio.sleep(PAUSE)
        # The end of a gather() has yet to reach the callback that stops the loop. If that callback
        # were left in the loop's queue, it would stop the next run_until_complete() instead.
        for _ in range(_NESTED_FUTURES):
            await asyncio.sleep(0)

    def _leave_loop(self, cancelling: asyncio.Task[None]) -> None:
        if not self._is_over:
            del cancelling.get_loop().stop
            self._unshared = None
            self._errors.append(_LeaveLoop())
            raise self._errors[-1]

    def cancel_the_rest(self, waits: bool) -> None:
        """After the body: cancel the tasks that it has left on any loop."""
        # An eager run must not wait for the loop that it blocks. Under gevent, another greenlet's
        # loop counts as running here too.
        here = asyncio._get_running_loop()
        blocked = {here} if getattr(here, "_thread_id", self._thread) == self._thread else set()
        for loop in set(instances(asyncio.AbstractEventLoop)) - blocked:
            if any(map(self._owns, asyncio.all_tasks(loop))) and not loop.is_closed():
                done = Context().run(asyncio.run_coroutine_threadsafe, self._cancel(), loop)
                while waits and not done.done() and loop.is_running():
                    time.sleep(PAUSE)
                if waits and not done.done():
                    with suppress(RuntimeError):  # another thread or greenlet has taken it over
                        loop.run_until_complete(asyncio.wrap_future(done, loop=loop))

    def close(self) -> None:
        """Leave the loop as it was, even if a time limit has ended the body meanwhile."""
        if self._cancelling and not self._is_over:
            vars(self._cancelling.get_loop()).pop("stop", None)
        self._is_over = True
        self._unshared = None
        for error in self._errors:
            error.__class__ = Interrupted  # a KeyboardInterrupt as its result would stop the worker

    def _owns(self, task: asyncio.Task[Any]) -> bool:
        # Task.get_context() is new in Python 3.12. Before that, a task refers to its context first.
        context = task.get_context() if hasattr(task, "get_context") else gc.get_referents(task)[0]
        is_marked = type(context) is Context and self in context.get(_owners, ())
        return is_marked or task.get_loop() is self._unshared

    def _is_cleaning_up(self, task: asyncio.Task[Any]) -> bool:
        if task in self._cancelled:
            return True
        return hasattr(task, "cancelling") and task.cancelling() > 0  # new in Python 3.11

    def _abandoned_calls(self, loop: Any) -> list[Callable[[], bool]]:
        """For each call in a thread whose caller was cancelled: a test of whether it still runs.

        Neither asyncio nor AnyIO offers these. If their names change, none is found.
        """
        calls = [
            thread.is_alive
            for thread in threading.enumerate()
            if getattr(thread, "root_task", None) in self._cancelled
        ]
        for future in instances(Future):
            for callback in filter(inspect.isfunction, getattr(future, "_done_callbacks", ())):
                caller = inspect.getclosurevars(callback).nonlocals.get("destination")
                if asyncio.isfuture(caller) and caller.cancelled() and caller.get_loop() is loop:
                    calls.append(future.running)
        return calls


def module_name(frame: FrameType) -> str:
    """The module whose code runs in this frame."""
    return str(frame.f_globals.get("__name__"))


def _is_main(task: asyncio.Task[Any]) -> bool:
    """Whether ``run_until_complete`` waits for this task. Only ``repr`` shows its callbacks."""
    return "run_until_complete" in repr(task)


def _has_got_the_error(task: asyncio.Task[Any]) -> bool:
    """Whether this task has ended, or awaits something while it handles an interruption."""
    coroutine: Any = task.get_coro()
    while coroutine is not None:
        if any(issubclass(type(held), Interrupted) for held in gc.get_referents(coroutine)):
            return True
        coroutine = getattr(coroutine, "cr_await", None)
    return task.done()


def _serial_number(task: asyncio.Task[Any]) -> int:
    """The number in a name like ``Task-7``. A task with another name counts as the oldest."""
    number = task.get_name().removeprefix("Task-")
    return int(number) if number.isdecimal() else 0


def instances(kind: type) -> list[Any]:
    """All objects of a class. This avoids ``isinstance``, which would evaluate lazy proxies."""
    kinds = [kind]
    for known in kinds:
        kinds += known.__subclasses__()  # which the loop then visits too
    return [found for found in gc.get_referrers(*kinds) if issubclass(type(found), kind)]
