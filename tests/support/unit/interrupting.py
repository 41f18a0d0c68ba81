"""Errors that come up in an operation wherever Python handles signals, one place after the other.

While code of the package runs, a signal is always pending. So Python calls its handler at each
place where it can, and the handler chooses where to raise.
"""

from __future__ import annotations

import ctypes
import gc
import logging
import signal
import sys
import threading
from collections.abc import Callable, Iterator, Set
from functools import partial
from types import CodeType, FrameType, FunctionType
from typing import Any, TypeVar

import pytest

T = TypeVar("T")

PACKAGE = "celery_singleton_lock"
NOWHERE: Set[int] = frozenset()


class InterruptError(Exception):
    """What the handler raises, as that of a soft time limit does."""


class Interrupter:
    """Interrupts operations at chosen places: see :meth:`each_place`."""

    def __init__(self) -> None:
        self._places: Set[int] = NOWHERE
        self._count = 0

    def handle(self, number: int, frame: FrameType | None) -> None:
        """The handler of the signal."""
        self._count += 1
        if self._count in self._places:
            raise InterruptError

    def each_place(self, prepare: Callable[[], tuple[Callable[[], object], T]]) -> Iterator[T]:
        """Interrupt an operation at its first place, then at its second, and so on to its end.

        At each place it is interrupted twice: once alone, and once with a second error at the next
        place, which may be in what the first one has set off.

        Args:
            prepare: Called before each time. Returns the operation, and what is yielded after it.
        """
        place, is_through = 0, False
        while not is_through:
            place += 1
            for later in range(2):
                operation, about = prepare()
                is_through = self._count_places(operation, {place, place + later}) < place
                yield about
        assert place > 1, "the operation was never interrupted"

    def _count_places(self, operation: Callable[[], object], places: Set[int]) -> int:
        self._count, self._places = 0, places
        try:
            operation()
        except InterruptError:
            pass
        finally:
            self._places = NOWHERE  # without a call, which could be interrupted here
        return self._count


@pytest.fixture
def interrupter(monkeypatch: pytest.MonkeyPatch) -> Iterator[Interrupter]:
    """Only for tests whose operations are made of code that was imported before."""
    if sys.version_info < (3, 12):
        pytest.skip("sys.monitoring is new in Python 3.12")
    # An error can also come up inside ``logging``, and leave its lock held. Later tests would hang.
    monkeypatch.setattr(logging, "_lock", threading.RLock())
    interrupter, tool = Interrupter(), sys.monitoring.DEBUGGER_ID
    before = signal.signal(signal.SIGUSR2, interrupter.handle)
    sys.monitoring.use_tool_id(tool, __name__)
    # In C: a callback in Python would be interrupted itself.
    set_pending = ctypes.PYFUNCTYPE(ctypes.c_int, ctypes.c_int, ctypes.py_object, ctypes.py_object)(
        ("PyErr_SetInterruptEx", ctypes.pythonapi)
    )
    event = sys.monitoring.events.INSTRUCTION
    sys.monitoring.register_callback(tool, event, partial(set_pending, signal.SIGUSR2))
    codes = set(_codes())
    for code in codes:
        sys.monitoring.set_local_events(tool, code, event)
    yield interrupter
    for code in codes:
        sys.monitoring.set_local_events(tool, code, 0)
    sys.monitoring.register_callback(tool, event, None)
    sys.monitoring.free_tool_id(tool)
    signal.signal(signal.SIGUSR2, before)


def _codes() -> Iterator[CodeType]:
    """Of all functions of the package, and of those within them."""

    def within(code: Any) -> Iterator[CodeType]:
        if isinstance(code, CodeType):
            yield code
            for constant in code.co_consts:
                yield from within(constant)

    gc.collect()
    gc.unfreeze()  # garbage_collection.py has frozen the package, and frozen objects are not listed
    values = gc.get_objects()
    gc.freeze()
    for value in values:
        if type(value) is FunctionType and str(value.__module__).startswith(PACKAGE):
            yield from within(value.__code__)
