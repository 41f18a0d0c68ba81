"""Aborts a body in a thread while a tracer or a profiler is in use, and prints what became of it.

Arguments: the name of a case below, "trace" or "profile", and whether that is turned on in all
threads "before" the abort or only "after" it. It is a program of its own because a fault leaves
the whole interpreter spinning. It then prints where each thread stands, and exits.
"""

from __future__ import annotations

import faulthandler
import sys
import threading
import time
from threading import Event, Lock, Thread

from celery_singleton_lock.body.abort import Abort
from celery_singleton_lock.errors import LeaseLostError

#: Seconds until a wait gives up. Only a fault takes them.
DEADLINE = 120.0

case, kind, when = sys.argv[1:]


def observe(*_):
    return observe


def turn_on():
    getattr(threading, f"set{kind}")(observe)
    getattr(sys, f"set{kind}")(observe)


def call_in_this_thread_and_a_new_one():
    turn_on()
    thread = Thread(target=lambda: None)
    thread.start()
    thread.join()
    assert getattr(sys, f"get{kind}")() is observe


class Body(Thread):
    """Runs ``work`` as a body that can be aborted. ``work`` calls ``has_begun`` first."""

    def __init__(self, work):
        super().__init__()
        self.work, self.outcome = work, "undisturbed"
        begun = Lock()
        begun.acquire()
        self.has_begun = begun.release
        self.start()
        begun.acquire()

    def run(self):
        self.abort = Abort.for_current_thread()
        try:
            self.work(self)
        except LeaseLostError:
            self.outcome = "stopped"
        self.abort.disarm()


def computing():
    def work(body):
        body.has_begun()
        while True:
            abs(0)

    body = Body(work)
    body.abort.fire()
    return body


def blocked():
    """Other threads have to continue while the body has not yet raised its error."""
    gate = Lock()
    gate.acquire()
    body = Body(lambda body: (body.has_begun(), gate.acquire()))
    body.abort.fire()
    call_in_this_thread_and_a_new_one()
    gate.release()
    return body


def aborting_itself():
    return Body(lambda body: (body.has_begun(), body.abort.fire()))


def disarming():
    """The abort is under way when the body ends, so its error is pending within ``disarm``."""
    may_end = Event()
    body = Body(lambda body: (body.has_begun(), may_end.wait()))
    raise_in_body = body.abort._raise_in_body

    def raise_late():
        may_end.set()
        while not body.abort._is_over:
            body.join(0.01)
        raise_in_body()

    body.abort._raise_in_body = raise_late
    body.abort.fire()
    return body


def ended():
    """The thread is gone, and has not disarmed its abort. As a rule, the next one has its id."""

    def work(body):
        body.abort.disarm = lambda: None
        body.has_begun()

    body = Body(work)
    body.join()
    time.sleep(0.05)  # until the system has ended it too
    may_end = Event()
    successor = Body(lambda body: (body.has_begun(), may_end.wait()))
    body.abort.fire()
    may_end.set()
    return successor


faulthandler.dump_traceback_later(DEADLINE / 4, exit=True)
if when == "before":
    turn_on()
body = globals()[case]()
body.join()
call_in_this_thread_and_a_new_one()
print(body.outcome)
