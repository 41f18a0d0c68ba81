"""A fork waits for the threads that must not be cut off in the middle, but not for ever."""

from __future__ import annotations

import logging
import os
import signal
import threading
import warnings

import pytest

from celery_singleton_lock.text.loggers import get_logger
from celery_singleton_lock.thread_safety import forks
from celery_singleton_lock.thread_safety.mutexes import SignalSafeEvent
from support.waiting import DEADLINE

pytestmark = pytest.mark.skipif(not hasattr(os, "fork"), reason="this system does not fork")


def forked(check):
    """Whether that is so in a child which is born now."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # Python warns of such forks
        pid = os.fork()
    if pid == 0:
        signal.alarm(round(DEADLINE))  # ends one that hangs
        os._exit(not check())
    return os.waitpid(pid, 0)[1] == 0


def in_a_block(work):
    with forks.without_forks():
        work()


def in_a_log_handler(work):
    logger, handler = get_logger(f"{__name__}.slow"), logging.Handler()
    logger.handlers, logger.propagate, handler.emit = [handler], False, lambda _: work()
    logger.warning("a line")


def after_a_log_line_in_a_block(work):
    in_a_block(lambda: (in_a_log_handler(int), work()))


@pytest.mark.parametrize("where", [in_a_block, in_a_log_handler, after_a_log_line_in_a_block])
def test_a_fork_waits_for_a_thread_in_a_critical_section(monkeypatch, where):
    is_inside, is_awaited, is_over = threading.Event(), threading.Event(), threading.Event()

    class WatchedEvent(SignalSafeEvent):
        def wait(self, seconds):
            is_awaited.set()
            return super().wait(seconds)

    def work():
        is_inside.set()
        is_awaited.wait(DEADLINE)
        is_over.set()

    monkeypatch.setattr(forks, "SignalSafeEvent", WatchedEvent)
    monkeypatch.setattr(forks, "LONGEST_WAIT", DEADLINE)
    thread = threading.Thread(target=where, args=(work,), name="singleton-test")
    thread.start()
    is_inside.wait(DEADLINE)

    has_waited = forked(is_over.is_set)

    is_awaited.set()
    thread.join()
    assert has_waited


def test_a_hung_thread_delays_a_fork_only_briefly_and_blocks_no_other_thread(monkeypatch):
    monkeypatch.setattr(forks, "LONGEST_WAIT", 0.01)
    is_inside, may_end = threading.Event(), threading.Event()

    def hang():
        with forks.without_forks():
            is_inside.set()
            may_end.wait(DEADLINE)

    def can_enter():
        with forks.without_forks():
            return True

    thread = threading.Thread(target=hang)
    thread.start()
    is_inside.wait(DEADLINE)

    assert can_enter()
    assert forked(can_enter)  # a child has a mutex of its own
    assert thread.is_alive()

    may_end.set()
    thread.join()
    assert can_enter()
