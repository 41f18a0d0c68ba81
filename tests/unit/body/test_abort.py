"""``on_lease_lost="abort"``: the error comes up in the body that it is for, and nowhere else."""

from __future__ import annotations

import logging
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec
from pathlib import Path
from threading import Event, Thread, Timer
from types import SimpleNamespace

import pytest
from celery.exceptions import SoftTimeLimitExceeded
from celery.utils.dispatch import Signal

from celery_singleton_lock.body.abort import Abort
from celery_singleton_lock.errors import LeaseLostError
from support import waiting
from support.servers import missing
from support.waiting import DEADLINE

pytestmark = pytest.mark.by_version


def spin():
    """Runs Python bytecode until it is stopped."""
    deadline = time.monotonic() + DEADLINE
    while time.monotonic() < deadline:
        pass


def wait():
    Event().wait(DEADLINE)


def fire_from_elsewhere(abort):
    thread = Thread(target=abort.fire)
    thread.start()
    return thread


def is_stopped(abort, body):
    """Whether ``body`` is, when ``abort`` is fired in another thread."""
    go = Event()
    Thread(target=lambda: go.wait(DEADLINE) and abort.fire()).start()
    try:
        go.set()
        body()
    except LeaseLostError as error:
        return "another run may have the lock" in str(error)
    finally:
        abort.disarm()
    return False


def test_a_body_in_the_main_thread_is_stopped(soft_time_limit):
    assert is_stopped(Abort.for_current_thread(), spin)

    assert signal.getsignal(signal.SIGUSR1) is soft_time_limit


def test_a_body_that_is_blocked_in_a_wait_is_stopped(soft_time_limit):
    abort, began = Abort.for_current_thread(), time.monotonic()
    timer = Timer(0.1, abort.fire)

    def wait_for_it():
        timer.start()
        wait()

    with pytest.raises(LeaseLostError):
        wait_for_it()
    abort.disarm()
    timer.join()

    assert time.monotonic() - began < DEADLINE / 2


def test_a_soft_time_limit_still_raises_its_own_error(soft_time_limit):
    abort = Abort.for_current_thread()

    with pytest.raises(SoftTimeLimitExceeded):
        signal.raise_signal(signal.SIGUSR1)

    abort.disarm()


@pytest.mark.parametrize("is_main", [True, False])
def test_a_finished_body_is_not_stopped(soft_time_limit, is_main):
    def run():
        abort = Abort.for_current_thread()
        abort.disarm()
        fire_from_elsewhere(abort).join()
        for _ in range(1000):
            pass
        return "undisturbed"

    with ThreadPoolExecutor(1) as other:
        assert (run() if is_main else other.submit(run).result()) == "undisturbed"


@pytest.mark.parametrize("is_main", [True, False])
def test_an_abort_that_races_with_the_end_of_the_body_raises_nothing_later(
    soft_time_limit, is_main
):
    def run():
        for _ in range(300):
            abort, go = Abort.for_current_thread(), Event()
            racer = Thread(target=lambda go=go, abort=abort: go.wait() and abort.fire())
            racer.start()
            try:
                go.set()
                abort.disarm()
            except LeaseLostError:  # in the last moment before; as in a body
                abort.disarm()
            racer.join()
            for _ in range(100):
                pass
        return "undisturbed"

    with ThreadPoolExecutor(1) as other:
        assert (run() if is_main else other.submit(run).result()) == "undisturbed"


def test_an_abort_during_disarm_still_restores_the_signal_handler(soft_time_limit, monkeypatch):
    abort = Abort.for_current_thread()
    call_off = abort._cancel

    def interrupted():
        monkeypatch.setattr(abort, "_cancel", call_off)
        raise LeaseLostError

    monkeypatch.setattr(abort, "_cancel", interrupted)
    abort.disarm()

    assert signal.getsignal(signal.SIGUSR1) is soft_time_limit


@pytest.mark.lengthy
@pytest.mark.parametrize(("moment", "outcome"), [("", "stopped"), ("over", "undisturbed")])
@pytest.mark.parametrize("library", ["gevent", "eventlet"])
def test_a_body_in_a_greenlet_is_stopped_where_it_waits_unless_it_has_finished(
    library, moment, outcome
):
    if not find_spec(library):
        missing(f"{library} is not installed")
    program = Path(waiting.__file__).parent / "programs" / "greenlet_abort.py"

    done = subprocess.run(
        [sys.executable, str(program), library, moment],
        capture_output=True,
        text=True,
        timeout=DEADLINE,
    )

    assert done.stdout == f"{outcome}\n", done.stderr


def test_a_body_in_another_thread_is_stopped_and_only_that_one():
    has_begun, may_end = Event(), Event()

    def other_body():
        abort = Abort.for_current_thread()
        has_begun.set()
        assert may_end.wait(DEADLINE)
        abort.disarm()
        return "ended"

    with ThreadPoolExecutor(2) as threads:
        other = threads.submit(other_body)
        assert has_begun.wait(DEADLINE)
        assert threads.submit(lambda: is_stopped(Abort.for_current_thread(), spin)).result()
        may_end.set()
        assert other.result() == "ended"


def log(event):
    handler = logging.StreamHandler(SimpleNamespace(write=lambda line: event()))
    logger = logging.Logger("of the body")
    logger.addHandler(handler)
    logger.error("a line")


def send_a_signal(event):
    sent = Signal(name="sent")
    sent.connect(lambda **_: event(), weak=False)
    sent.send(sender=None)


def finalize(event):
    class Result:
        def __del__(self):
            event()

    Result()


@pytest.mark.parametrize("is_main", [True, False])
@pytest.mark.parametrize("call", [log, send_a_signal, finalize])
def test_a_body_is_stopped_after_a_call_that_would_swallow_the_error(
    soft_time_limit, monkeypatch, call, is_main
):
    monkeypatch.setattr("celery_singleton_lock.body.abort._TRIES", 0)  # the call outlasts them

    def body(abort):
        call(lambda: fire_from_elsewhere(abort).join())
        spin()

    def run():
        abort = Abort.for_current_thread(body.__code__)
        with pytest.raises(LeaseLostError):
            body(abort)
        abort.disarm()

    with ThreadPoolExecutor(1) as other:
        run() if is_main else other.submit(run).result()


def test_a_loss_that_is_reported_again_starts_no_further_thread():
    """The step of a workflow reports it at each renewal."""
    abort, before = Abort.for_current_thread(spin.__code__), set(threading.enumerate())

    for _ in range(5):
        abort.fire()  # this thread is not in the body, so the error has to wait
    new = [thread.name for thread in set(threading.enumerate()) - before]
    abort.disarm()

    assert new.count("singleton-stopping") == 1


def test_the_abort_error_is_raised_only_once(soft_time_limit):
    abort = Abort.for_current_thread()

    def twice():
        try:
            abort.fire()
            spin()
        except LeaseLostError:
            abort.fire()
            for _ in range(1000):
                pass
            return "undisturbed"

    assert twice() == "undisturbed"
    abort.disarm()


def test_without_a_signal_handler_an_asynchronous_exception_stops_the_body():
    assert signal.getsignal(signal.SIGUSR1) is signal.SIG_DFL
    abort = Abort.for_current_thread()
    assert signal.getsignal(signal.SIGUSR1) is signal.SIG_DFL

    assert is_stopped(abort, spin)
