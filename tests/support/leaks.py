"""A pytest plug-in that fails a test if a thread that it has started outlives it.

Such a thread would go on renewing a lock, or calling a server that is gone, and disturb whichever
test runs next. The usual remedy is to close the app or the store in the fixture that has made it.

A thread belongs to a shared fixture, and may stay, if that fixture or one of its threads starts it.

An app has no way to end the package's own threads: they start on demand, and then idle for ten
seconds or until the process ends. So the plug-in ends them, and with them the renewal of any lock
that the test has left. If a later test uses the same app, they start again.

It also drops the messages that a test has left in a ``memory://`` broker. All of those in a process
are one, so a later test's worker would receive them.
"""

from __future__ import annotations

import atexit
import sys
import threading
import time
from collections.abc import Generator
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import Any
from weakref import WeakSet

import pytest
from kombu.transport import memory

#: Seconds in which a thread has to end after its test. It is long for the sake of busy machines.
ENDS_WITHIN = 30.0

_of_this_test: list[threading.Thread] = []
#: The threads of shared fixtures, and the main thread while it sets one up.
_shared: WeakSet[threading.Thread] = WeakSet()


def pytest_configure(config: pytest.Config) -> None:
    start = threading.Thread.start

    def note_and_start(thread: threading.Thread) -> None:
        if threading.current_thread() in _shared:
            _shared.add(thread)
        else:
            _of_this_test.append(thread)
            if thread.name == "singleton-background":
                thread.run = partial(_run_until_dismissed, thread)
        start(thread)

    patch = pytest.MonkeyPatch()
    patch.setattr(threading.Thread, "start", note_and_start)
    config.add_cleanup(patch.undo)


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef: pytest.FixtureDef[object]) -> Generator[None, object, object]:
    main = threading.current_thread()
    if fixturedef.scope == "function" or main in _shared:
        return (yield)
    _shared.add(main)
    try:
        return (yield)
    finally:
        _shared.discard(main)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown() -> Generator[None, None, None]:
    try:
        yield
        if names := _still_running():
            pytest.fail(f"These threads have outlived the test: {', '.join(names)}", pytrace=False)
    finally:
        _of_this_test.clear()
        for queue in list(memory.Channel.queues.values()):
            with queue.mutex:
                queue.queue.clear()


def _still_running() -> list[str]:
    """Wait for the test's threads to end, and return the names of those that do not."""
    deadline = time.monotonic() + ENDS_WITHIN
    with pytest.MonkeyPatch.context() as patch:
        for thread in _of_this_test:  # the list grows if one of them starts another
            owner = getattr(getattr(thread, "_target", None), "__self__", None)
            while thread.is_alive():
                if owner and thread.name in DISMISSALS:
                    # Again and again, because a renewal that is under way puts its lease back.
                    DISMISSALS[thread.name](owner, thread, patch)
                thread.join(0.01)
                if time.monotonic() > deadline:
                    break
    return [thread.name for thread in _of_this_test if thread.is_alive()]


class _Dismissed(BaseException):
    """Ends the loop of background jobs, which catches every ``Exception``."""


def _run_until_dismissed(thread: threading.Thread) -> None:
    with suppress(_Dismissed):
        threading.Thread.run(thread)


def _dismiss_background(jobs: Any, thread: threading.Thread, _: pytest.MonkeyPatch) -> None:
    def last_job() -> None:
        if threading.current_thread() is thread:  # else it is left over for a later thread
            jobs._pid = None
            atexit.unregister(jobs.finish)
            raise _Dismissed

    jobs._jobs.put((last_job, SimpleNamespace(set=lambda: None)))


def _dismiss_renewer(renewer: Any, _: threading.Thread, patch: pytest.MonkeyPatch) -> None:
    # The module of the method, because the renewer may be of a test's own subclass.
    patch.setattr(sys.modules[renewer._wait_for_due.__module__], "IDLE", 0.0)
    with renewer._mutex:
        renewer._queues.clear()
        renewer._unanswered = None
        renewer._woken_for = 0.0  # or it sleeps until its last lease would have been due
        renewer._changed.notify()


def _dismiss_poller(poller: Any, _: threading.Thread, patch: pytest.MonkeyPatch) -> None:
    patch.setattr(sys.modules[type(poller).__module__], "IDLE", 0.0)
    with poller._mutex:
        poller._items.clear()
    poller._event.set()


def _dismiss_closer(free_list: Any, thread: threading.Thread, _: pytest.MonkeyPatch) -> None:
    # Fixtures close their stores, but nobody else would close a connection to the broker.
    if any(hasattr(connection, "count") for connection, _ in list(free_list._entries)):
        free_list.close()
    free_list._closer = None
    for closer in getattr(thread, "_args", ()):
        closer.set()


def _dismiss_retries(breaker: Any, _: threading.Thread, patch: pytest.MonkeyPatch) -> None:
    patch.setattr(breaker, "_send_retries", lambda server, _: breaker._awaited[server].clear())


#: The name of a thread of the package → what makes it end.
DISMISSALS = {
    "singleton-background": _dismiss_background,
    "singleton-idle": _dismiss_closer,
    "singleton-lease-renewal": _dismiss_renewer,
    "singleton-polling": _dismiss_poller,
    "singleton-probe": _dismiss_retries,
}
