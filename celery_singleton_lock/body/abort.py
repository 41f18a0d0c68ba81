"""Stop a body from outside: because its lease is lost, or a newer call interrupts it.

How far it reaches depends on where the body runs:

========================= ======================================================================
the main thread           SIGUSR1, the signal of Celery's soft time limit: ends a wait (``sleep``,
(prefork, solo)           ``recv``) too
another thread (threads)  an asynchronous exception: raised when the body next executes Python,
                          so not within a call that waits
a greenlet                thrown where the body waits: it does so whenever another one runs
(gevent, eventlet)
========================= ======================================================================

None of them stops a call that holds the GIL. A body that catches the error keeps running. A body
that has already returned is left alone while its result is stored.

The error waits while the body is in a call that would swallow it: see ``_would_swallow``. An
interruption is routine, and the body still has its lock, so it also waits during calls that must
not be cut short: see ``_is_unsafe_to_abort``. And it waits while the body waits for coroutines or
threads that would outlive it: see :mod:`.work`. Such a wait raises the error when it returns: see
``_ReturnHook``.
"""

from __future__ import annotations

import ctypes
import gc
import os
import signal
import sys
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from types import CodeType, FrameType
from typing import Any

from ..errors import LeaseLostError
from ..thread_safety.mutexes import new_mutex
from .coroutines import module_name
from .work import WAIT_NAMES, Wait, Work, find_wait

_SIGNAL = getattr(signal, "SIGUSR1", None)  # Windows has none
#: How many times an interruption is retried here.
_TRIES = 100
#: Seconds between two attempts.
_PAUSE = 0.01
_PACKAGES = {"celery", __name__.partition(".")[0]}
#: Functions of these packages that publish, store states or run tasks.
_UNSAFE_TO_ABORT = {"apply", "apply_async", "replace", "retry", "send_task", "update_state"}
#: The name of a :class:`_Trigger` among a frame's variables.
_TRIGGER = "__singleton_trigger__"


class Abort(ABC):
    """Raises a ``LeaseLostError``, once, in the thread or greenlet that created this object.

    Args:
        body: Its code, to distinguish it from what Celery runs before and after it; ``None`` if
            its code is unknown.
    """

    def __init__(self, body: CodeType | None) -> None:
        self._body = body
        self._work = Work.for_current_run()
        self._thread = threading.get_ident()
        self._error = LeaseLostError
        self._is_over = False
        self._tries_until_over = False
        #: Whether the error was raised in the body, or is about to be.
        self.is_fired = False
        self._mutex = new_mutex()

    @classmethod
    def for_current_thread(cls, body: CodeType | None = None) -> Abort:
        """Make the kind of abort that can reach a body in the current thread or greenlet."""
        schedule = _greenlet_scheduler()
        if schedule is not None:
            return _GreenletAbort(body, schedule)
        is_in_main_thread = threading.current_thread() is threading.main_thread()
        # Use SIGUSR1 only if Celery has set a handler: the default action ends the process.
        if is_in_main_thread and _SIGNAL and callable(signal.getsignal(_SIGNAL)):
            return _SignalAbort(body, _SIGNAL)
        return _ThreadAbort(body)

    def fire(self, error: type[LeaseLostError] = LeaseLostError) -> None:
        """Stop the body, from any thread. If it cannot take the error yet, keep trying."""
        if self._try(error) and not self._tries_until_over:
            self._tries_until_over = error is LeaseLostError
            name = "singleton-stopping"
            threading.Thread(
                target=self._retry_abort, args=(error,), name=name, daemon=True
            ).start()

    def _try(self, error: type[LeaseLostError]) -> bool:
        """Raise the error if the body can take it now. False if there is nothing left to do."""
        with self._mutex:
            if self.is_fired or self._is_over:
                return False
            self._error = error
            # Look first, so that a long wait does not get a signal at each try.
            if error is LeaseLostError or self._may_raise(self._frame()):
                self.is_fired = True
                self._raise_in_body()
            elif wait := find_wait(self._frame()):
                _ReturnHook(self).attach_to(wait)
            return True

    def _retry_abort(self, error: type[LeaseLostError]) -> None:
        """Try often, because a body that logs or publishes in a loop is rarely between two calls.

        The loss of a lease may be reported only once, so that is retried until the body is over.
        """
        tries = count() if error is LeaseLostError else range(_TRIES)
        for _ in tries:
            time.sleep(_PAUSE)
            if self._is_over:
                return
            self._try(error)

    def _raise_after(self, wait: Wait) -> None:
        """In the body, whose wait is returning: raise the error if it can take it now."""
        with self._mutex:
            if self.is_fired or not self._work.may_stop_after(wait):
                return
            if not self._may_raise(wait.callers[0]):
                return
            self.is_fired = True
        if sys.version_info >= (3, 12) and (tracer := sys.gettrace()):
            # It has seen this frame return, and will see it raise too. Coverage keeps a stack.
            tracer(wait.frames[0], "call", None)
        raise self._error

    def disarm(self) -> None:
        """Prevent any later abort. Call this when the body is over, in its thread or greenlet."""
        for _ in range(2):  # an abort that was just fired may raise in this block, but only once
            try:
                self._is_over = True
                with self._mutex:
                    self._cancel()
                break
            except LeaseLostError:
                continue
        self._work.end(self._error if self.is_fired else None)

    def _may_raise(self, frame: FrameType | None) -> bool:
        """Whether to raise the error in ``frame`` now. A lost lease does not wait for any work."""
        if frame is None or not self._is_in_body(frame):
            return False
        return self._error is LeaseLostError or not self._work.holds_back(frame)

    def _is_in_body(self, frame: FrameType | None) -> bool:
        """Whether the error may be raised in ``frame``. Assumed if the body's code is unknown."""
        while self._body is not None and frame is not None and frame.f_code is not self._body:
            if _would_swallow(frame):
                return False
            if self._error is not LeaseLostError and _is_unsafe_to_abort(frame):
                return False
            frame = frame.f_back
        return frame is not None

    def _frame(self) -> FrameType | None:
        """What the body's thread or greenlet is running now."""
        return _thread_frame(self._thread)

    @abstractmethod
    def _raise_in_body(self) -> None: ...

    @abstractmethod
    def _cancel(self) -> None: ...


class _Trigger:
    """Among a frame's variables, this calls a function in that frame's thread when it returns.

    If something else still refers to the frame, the call comes later, and in any thread.
    """

    def __init__(self, function: Callable[[], None]) -> None:
        self._function = function

    def __del__(self) -> None:
        self._function()


class _ReturnHook:
    """A profile function that raises a held-back error as if the body's wait had raised it.

    A body may be between two waits for only microseconds, so no look from outside finds it there.
    Only its own thread can set a profile function, so a :class:`_Trigger` does that when the call
    within the wait returns. A wait that has no such call in Python sets it for the next wait.

    Debuggers and coverage use the trace function, which stays as it is.
    """

    def __init__(self, abort: Abort) -> None:
        self._abort = abort
        self._pid = os.getpid()

    def attach_to(self, wait: Wait) -> None:
        """From any thread: have the body set this function when the wait is about to end."""
        wait.awaited()
        for frame in wait.frames[:2]:
            if _TRIGGER not in frame.f_locals:
                frame.f_locals[_TRIGGER] = _Trigger(self._install)

    def _install(self) -> None:
        """Leave a profiler in place, because it could not be restored once this has raised."""
        if self._is_with_body() and isinstance(sys.getprofile(), _ReturnHook | None):
            sys.setprofile(self)

    def _is_with_body(self) -> bool:
        return threading.get_ident() == self._abort._thread and os.getpid() == self._pid

    def __call__(self, frame: FrameType, event: str, _: object) -> None:
        if self._abort.is_fired or self._abort._is_over:
            sys.setprofile(None)
        elif event in ("call", "return") and frame.f_code.co_name in WAIT_NAMES:
            wait = find_wait(frame)
            if wait and wait.frames[0] is frame and self._is_with_body():
                wait.awaited()
                if event == "return":
                    self._abort._raise_after(wait)


class _SignalAbort(Abort):
    def __init__(self, body: CodeType | None, number: int) -> None:
        super().__init__(body)
        self._number = number
        self._is_pending = False
        self._next_handler: Any = signal.signal(number, self._handle)

    def _raise_in_body(self) -> None:
        """Signal the main thread, where :meth:`_handle` then raises the error."""
        self._is_pending = True
        signal.pthread_kill(threading.main_thread().ident or 0, self._number)

    def _cancel(self) -> None:
        """Restore the previous signal handler. A body may have several aborts, in any order."""
        handler = signal.getsignal(self._number)
        if not isinstance(getattr(handler, "__self__", None), _SignalAbort):
            handler = self._handle
        while isinstance(abort := getattr(handler, "__self__", None), _SignalAbort):
            if not abort._is_over:
                break
            handler = abort._next_handler
        signal.signal(self._number, handler)  # a pending signal is handled first

    def _handle(self, number: int, frame: FrameType | None) -> None:
        """Handle SIGUSR1: abort the body if we sent it, else call Celery's time limit handler."""
        if not self._is_pending:
            self._next_handler(number, frame)
            return
        self._is_pending = False
        self.is_fired = self._may_raise(frame)
        if self.is_fired:
            raise self._error


class _ClearFlag(BaseException):
    """Raised and caught within :meth:`_ThreadAbort._set`."""


class _ThreadAbort(Abort):
    def __init__(self, body: CodeType | None) -> None:
        super().__init__(body)
        self._owner = threading.current_thread()

    def _frame(self) -> FrameType | None:
        return super()._frame() if self._owner.is_alive() else None  # ids of threads are reused

    def _raise_in_body(self) -> None:
        self.is_fired = self._may_raise(self._frame())
        if self.is_fired:
            self._set(ctypes.py_object(self._error))

    def _cancel(self) -> None:
        """Cancel the asynchronous exception, in case the thread has not raised it yet."""
        if self.is_fired:
            self._set(None)

    def _set(self, error: Any) -> None:
        """Have the body's thread raise ``error`` asynchronously; ``None`` cancels that.

        Up to Python 3.12 this sets a flag of the whole interpreter, even for ``None``, and only a
        thread that raises such an exception clears it. While it is set, Python 3.11 spins at the
        start of each function in all threads that are traced or profiled. The body may be blocked
        for long, or have nothing to raise, so the calling thread clears the flag by raising an
        exception of its own. Python sets it again for the body when that thread next gets the GIL.
        """
        set_in_thread = ctypes.pythonapi.PyThreadState_SetAsyncExc
        body = ctypes.c_ulong(self._thread)
        caller = ctypes.c_ulong(threading.get_ident())
        clear_flag = ctypes.py_object(_ClearFlag)
        with suppress(_ClearFlag):
            # Call no Python function between these two: it would spin. If the caller is the body,
            # the first one raises.
            set_in_thread(body, error)
            set_in_thread(caller, clear_flag)


class _GreenletAbort(Abort):
    def __init__(
        self, body: CodeType | None, schedule: Callable[[Callable[[], None]], object]
    ) -> None:
        super().__init__(body)
        self._schedule = schedule
        self._greenlet = _current_greenlet()

    def _frame(self) -> FrameType | None:
        return self._greenlet.gr_frame  # type: ignore[no-any-return]

    def _raise_in_body(self) -> None:
        self._schedule(self._throw)

    def _cancel(self) -> None:
        """Do nothing: a scheduled :meth:`_throw` checks by itself whether the body is over."""

    def _throw(self) -> None:
        """Raise the error in the greenlet if it is still in the body. Runs in the hub."""
        self.is_fired = not self._is_over and self._may_raise(self._frame())
        if self.is_fired:
            self._greenlet.throw(self._error)


def _thread_frame(thread: int) -> FrameType | None:
    """What a thread is running now.

    Early releases of Python 3.11 can collect garbage while they hold the lock on their list of
    threads. Freeing a ``threading.local`` needs that lock too, so the whole process would hang.
    """
    was_enabled = gc.isenabled()
    try:
        gc.disable()
        return sys._current_frames().get(thread)
    finally:
        if was_enabled:
            gc.enable()


def _would_swallow(frame: FrameType) -> bool:
    """Whether this is a finalizer, or logs, or sends a Celery signal: each swallows errors."""
    name = frame.f_code.co_name
    package = _frame_package(frame)
    sends_signal = name == "send" and package in _PACKAGES
    return name == "__del__" or package == "logging" or sends_signal


def _is_unsafe_to_abort(frame: FrameType) -> bool:
    """Whether an error in this function would leave damage behind, or stop another task.

    A publish may leave half a message in a connection that later runs use. ``retry()`` turns the
    error into ``Reject``, after which no caller gets an answer. An eager run fails with it. A
    thread that is being started would run, but never be joined.
    """
    if (_frame_package(frame), frame.f_code.co_name) == ("threading", "start"):
        return True
    return frame.f_code.co_name in _UNSAFE_TO_ABORT and _frame_package(frame) in _PACKAGES


def _frame_package(frame: FrameType) -> str:
    return module_name(frame).partition(".")[0]


def _current_greenlet() -> Any:
    greenlet = sys.modules.get("greenlet")
    return None if greenlet is None else greenlet.getcurrent()


def _greenlet_scheduler() -> Callable[[Callable[[], None]], object] | None:
    """A function that schedules a callback in the hub (event loop) of gevent or eventlet.

    ``None`` if the current greenlet belongs to neither hub, or if there is no greenlet.
    """
    hub_greenlet = getattr(_current_greenlet(), "parent", None)
    if hub_greenlet is None:
        return None
    if "gevent" in sys.modules:
        import gevent

        hub = gevent.get_hub()
        if hub is hub_greenlet:
            return hub.loop.run_callback  # type: ignore[no-any-return]
    if "eventlet" in sys.modules:
        from eventlet import hubs

        hub = hubs.get_hub()
        if hub.greenlet is hub_greenlet:
            return lambda call: hub.schedule_call_global(0, call)
    return None
