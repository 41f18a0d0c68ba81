"""Interrupts a body for each way of handing out work, and prints what became of them as JSON.

Arguments: the pool to imitate, then rows such as ``checks/shared_loop:gathers``. A row begins with
what the body does besides its work:

- ``task``, ``step``: nothing. The work never ends by itself. A step is a plain task.
- ``checks``: its work calls ``lease.check()``.
- ``continues``: its work ends once the log says that the error is held back. Ordinary code follows.
- a key of ``REPEATS``: it hands out the same work many times, with no pause in between. Each ends
  as soon as the error has been held back.
- ``ends``: the same, but only once, and as the last thing that it does.
- ``traced``, ``profiled``: as ``loop`` with a trace function, and as ``ends`` with a profiler.
- ``lost``: nothing, and it is stopped because it has lost its lease.
"""

from __future__ import annotations

import sys

if sys.argv[1] == "gevent":
    from gevent import monkey

    monkey.patch_all()

import json
import logging
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from traceback import walk_stack

from celery import Celery, Task

sys.path += [str(Path(__file__).parents[2])]

from celery_singleton_lock import LeaseLostError, SingletonTask
from celery_singleton_lock.body.abort import Abort
from celery_singleton_lock.body.run import Run
from celery_singleton_lock.body.work import find_wait
from celery_singleton_lock.callers.results import Interrupted
from support.tasks import handed_out
from support.waiting import wait_until

app = Celery(set_as_current=False)
app.conf.singleton_store_url = "memory://"
lines: list[str] = []
handler = logging.Handler(logging.WARNING)
handler.emit = lambda record: lines.append(record.getMessage())
logging.getLogger().addHandler(handler)
logging.getLogger("celery").setLevel(logging.CRITICAL)


class Watched(Task):
    def before_start(self, task_id, args, kwargs):
        super().before_start(task_id, args, kwargs)
        Run.of(self)
        self.abort = Abort.for_current_thread(self.run.__code__)


class WatchedSingleton(Watched, SingletonTask):
    pass


def in_a_loop(once):
    for number in PAGES:
        once(number)


PAGES = range(20)
REPEATS = {
    "loop": in_a_loop,
    "comprehension": lambda once: [once(number) for number in PAGES],
    "map": lambda once: list(map(once, PAGES)),
}


class Observer:
    """A trace or profile function that keeps count of the frames that have yet to return."""

    depth = 0

    def __call__(self, frame, event, _):
        self.depth += {"call": 1, "return": -1}.get(event, 0)
        return self


def observed(get, install, work):
    observer = Observer()
    install(observer)
    try:
        work()
    finally:
        found = get()
        install(None)
        if found is not observer or observer.depth:
            lines.append("its observer was disturbed")


def one_wait(task, way, _):
    """Its work fires the abort, so that no look from outside can fall between two waits."""
    task.waits += 1
    looks, mutex = [], threading.Lock()

    def may_end():
        with mutex:
            top = task.abort._frame()
            is_waiting = find_wait(top) or top.f_code.co_name == "as_completed"
            if is_waiting and len(looks) < 3:
                looks.append(task.abort._try(Interrupted))
            return len(looks) >= 3 or task.abort.is_fired

    task.job.may_end = may_end
    handed_out.run(way, task.job)


def body(self, kind, way):
    self.attempts += 1
    job = self.job
    if kind == "checks":
        job.check = self.lease.check
    if kind == "continues":
        job.may_end = lambda: bool(lines)
    once = partial(one_wait, self, way)
    try:
        if kind == "ends":
            return once(0)
        if kind in REPEATS:
            return REPEATS[kind](once)
        if kind == "traced":
            return observed(sys.gettrace, sys.settrace, partial(in_a_loop, once))
        if kind == "profiled":
            return observed(sys.getprofile, sys.setprofile, partial(once, 0))
        handed_out.run(way, job)
        if kind == "continues":
            handed_out.Job().in_thread()
    except LeaseLostError:
        self.has_cleaned_up = False
        time.sleep(5 * handed_out.STEP)  # a second error would cut this short
        self.has_cleaned_up = True
        raise


options = {"bind": True, "autoretry_for": (LeaseLostError,), "retry_kwargs": {"max_retries": 1}}
singleton = app.task(name="singleton", base=WatchedSingleton, **options)(body)
step = app.task(name="step", base=Watched, **options)(body)
lost = app.task(name="lost", base=WatchedSingleton, bind=True)(body)


def is_at_work(task, way):
    """On a busy machine, another thread can begin long before the body starts to wait for it."""
    if task.job.has_begun and way.startswith(("joins", "loop_thread", "pool", "billiard")):
        stack = walk_stack(task.abort._frame())
        return any(frame.f_code.co_name in ("join", "result", "get", "next") for frame, _ in stack)
    return task.job.has_begun


def interrupt(task, way, error, is_over):
    wait_until(lambda: is_over.is_set() or is_at_work(task, way), "the work has begun")
    while not is_over.wait(3 * handed_out.STEP):
        task.abort.fire(error)
        is_over.wait(1)  # as often as a worker does


def outcome(row):
    kind, way = row.split("/")
    task, is_over = {"step": step, "lost": lost}.get(kind, singleton), threading.Event()
    task.job, task.attempts, task.has_cleaned_up = handed_out.Job(), 0, True
    task.waits = 0
    lines.clear()
    error = LeaseLostError if kind == "lost" else Interrupted
    if kind not in (*REPEATS, "ends", "traced", "profiled"):
        threading.Thread(target=interrupt, args=(task, way, error, is_over)).start()
    try:
        result = task.apply((kind, way))
        state, ending = result.state, result.result
    except Interrupted as interruption:
        state, ending = "IGNORED", interruption
    finally:
        is_over.set()
    if kind == "step":
        task.abort.disarm()  # which a workflow does before it reports the step's end
    if kind == "lost" and ":" in way:
        wait_until(lambda: not task.job.active, "its coroutine is cancelled")
    faults = {
        "its work is still running": task.job.active and kind != "lost",
        "it was not stopped": task.job.has_timed_out,
        "Celery would stop the worker": isinstance(ending, (KeyboardInterrupt, SystemExit)),
        "it made all its waits": task.waits == len(PAGES),
        "it was retried": task.attempts > 1,
        "its clean-up was cut short": not task.has_cleaned_up,
        # An error of check() has asyncio itself cancel the other tasks, wherever they are.
        "a coroutine's clean-up was cut short": task.job.is_cut_short and kind in ("task", "step"),
        "another task was cancelled": any(other.done() for other in handed_out.STRANGERS),
    }
    task.abort.disarm()
    faults["a profile function is left"] = sys.getprofile()
    task.job.may_end = lambda: True
    logged = ["held back" if "cannot be interrupted yet" in line else line for line in lines]
    if kind == "checks":  # asyncio logs any error of a task that nobody awaits
        logged = [line for line in logged if "exception=Interrupted(" not in line]
    return [state, *logged, *(fault for fault, is_found in faults.items() if is_found)]


def outcomes():
    for row in sys.argv[2:]:
        print(json.dumps([row, outcome(row)]), flush=True)


if sys.argv[1] == "prefork":
    signal.signal(signal.SIGUSR1, lambda *_: None)
    outcomes()
elif sys.argv[1] == "threads":
    ThreadPoolExecutor(1).submit(outcomes).result()
else:
    import gevent

    gevent.spawn(outcomes).get()
