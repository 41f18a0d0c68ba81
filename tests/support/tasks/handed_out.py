"""Ways in which a body hands its work to coroutines and threads, and a job that watches it."""

from __future__ import annotations

import asyncio
import os
import queue
import signal
import socket
import threading
import time
from concurrent import futures
from contextlib import contextmanager, suppress
from contextvars import Context
from functools import cache
from multiprocessing import dummy

import anyio
import billiard.pool
from asgiref.sync import async_to_sync, sync_to_async

from support.waiting import DEADLINE

STEP = 0.01


class Job:
    """Work that lasts until it is stopped, or until ``may_end()``. It calls ``check`` at each step.

    Attributes:
        active: Has one item for each piece of work that has begun, and not finished its clean-up.
    """

    def __init__(self, check=lambda: None, may_end=lambda: False):
        self.check, self.may_end, self.active = check, may_end, []
        self.has_begun = self.has_timed_out = self.is_cut_short = False
        self._deadline = time.monotonic() + DEADLINE

    def steps(self):
        while not (self.may_end() or self.has_timed_out):
            self.has_begun, self.has_timed_out = True, time.monotonic() > self._deadline
            self.check()
            yield

    @contextmanager
    def working(self):
        self.active.append(1)
        try:
            yield
        finally:
            self.active.pop()
            self.note_end()

    def note_end(self):
        """Called when a piece of work has ended."""

    def in_thread(self, slowness=1):
        with self.working():
            for _ in self.steps():
                time.sleep(STEP * slowness)

    def one_write(self):
        with self.working():
            time.sleep(STEP * 10)

    async def writes(self, slowness=1, step=lambda: asyncio.sleep(STEP)):
        self.active.append(1)
        try:
            for _ in self.steps():
                await step()
        finally:
            try:
                await asyncio.wait_for(asyncio.sleep(STEP * slowness), DEADLINE)
            except asyncio.CancelledError:
                self.is_cut_short = True
                raise
            finally:
                self.active.pop()
                self.note_end()


# --- coroutines ---


async def plain(job):
    await job.writes()


async def gathers(job):
    await asyncio.gather(job.writes(), job.writes(10))


async def gathers_errors(job):
    await asyncio.gather(job.writes(), job.writes(10), return_exceptions=True)


async def has_a_task_group(job):
    async with asyncio.TaskGroup() as group:
        for slowness in (1, 10):
            group.create_task(job.writes(slowness))


async def waits_for(job):
    await asyncio.wait_for(job.writes(10), 2 * DEADLINE)


async def creates_tasks(job):
    for task in [asyncio.create_task(job.writes(slowness)) for slowness in (1, 10)]:
        await task


async def computes(job):
    async def step():
        sum(range(500_000))
        await asyncio.sleep(0)

    await asyncio.gather(*(job.writes(step=step) for _ in range(2)), return_exceptions=True)


async def never_awaits(job):
    job.in_thread()


async def misses_the_signal(job):
    """It blocks its loop, but has moved on when the signal arrives, as on a busy machine."""

    async def step():
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
        time.sleep(0.6)
        unblock = signal.pthread_sigmask, signal.SIG_UNBLOCK, [signal.SIGUSR1]
        asyncio.get_running_loop().call_soon(*unblock)
        await asyncio.sleep(STEP)

    await job.writes(step=step)


async def blocks_and_cleans_up(job):
    async def step():
        time.sleep(STEP)

    await asyncio.gather(job.writes(10, step), return_exceptions=True)


async def uses_threads(job):
    await job.writes(step=lambda: asyncio.to_thread(job.one_write))


async def uses_an_executor(job):
    loop = asyncio.get_running_loop()
    await job.writes(step=lambda: loop.run_in_executor(shared_executor(), job.one_write))


async def uses_threads_of_anyio(job):
    await job.writes(step=lambda: anyio.to_thread.run_sync(job.one_write))


async def calls_back(job):
    await job.writes(step=sync_to_async(job.one_write))


async def watches_a_stranger(job):
    strangers = asyncio.all_tasks().intersection(STRANGERS)
    watcher = asyncio.create_task(asyncio.wait(strangers))
    await asyncio.gather(job.writes(), watcher)


async def beside_a_strangers_future(job):
    """Its loop is mostly running a coroutine of another run, which has a future."""

    async def stranger(future):
        while job.active:
            time.sleep(10 * STEP)
            await asyncio.sleep(0)

    STRANGERS.append(futures.Future())
    Context().run(asyncio.create_task, stranger(STRANGERS[-1]))
    await job.writes()


async def swallows(job):
    with suppress(asyncio.CancelledError):
        await job.writes()
    await job.writes()


# --- ways to run a coroutine ---


def kept(make):
    """Makes one for each process, when it is first needed."""
    for_process = cache(lambda pid: make())
    return lambda: for_process(os.getpid())


def uvloop():
    import uvloop

    return uvloop


async def _stranger():
    """Belongs to no run, and keeps creating tasks."""
    while True:
        await asyncio.create_task(asyncio.sleep(STEP))


STRANGERS = []


def with_stranger(loop):
    STRANGERS.append(Context().run(loop.create_task, _stranger()))
    return loop


def in_a_thread(loop):
    threading.Thread(target=loop.run_forever, daemon=True).start()
    return loop


def used_before(runner):
    Context().run(runner.run, asyncio.sleep(0))
    return runner


def new_shared_loop():
    return with_stranger(asyncio.new_event_loop())


shared_loop = kept(new_shared_loop)
shared_uvloop = kept(lambda: with_stranger(uvloop().new_event_loop()))
threads_loop = kept(lambda: in_a_thread(new_shared_loop()))
shared_runner = kept(lambda: used_before(asyncio.Runner()))
busy_runner = kept(lambda: used_before(asyncio.Runner(loop_factory=new_shared_loop)))
shared_executor = kept(lambda: futures.ThreadPoolExecutor(4))
shared_pool = kept(lambda: dummy.Pool(2))
process_pool = kept(lambda: billiard.pool.Pool(1))


def on_a_loop_of_its_own(work, job):
    loop = asyncio.new_event_loop()
    try:
        loop.run_until_complete(work(job))
    finally:
        loop.close()


def gathered_outside(work, job):
    tasks = [shared_loop().create_task(work(job)) for _ in range(2)]
    shared_loop().run_until_complete(asyncio.gather(*tasks, return_exceptions=True))


RUNNERS = {
    "asyncio.run": lambda work, job: asyncio.run(work(job)),
    "anyio.run": anyio.run,
    "own_loop": on_a_loop_of_its_own,
    "shared_loop": lambda work, job: shared_loop().run_until_complete(work(job)),
    "gathered_outside": gathered_outside,
    "runner": lambda work, job: shared_runner().run(work(job)),
    "busy_runner": lambda work, job: busy_runner().run(work(job)),
    "uvloop.run": lambda work, job: uvloop().run(work(job)),
    "shared_uvloop": lambda work, job: shared_uvloop().run_until_complete(work(job)),
    "async_to_sync": lambda work, job: async_to_sync(work)(job),
    "loop_thread": lambda work, job: asyncio.run_coroutine_threadsafe(
        work(job), threads_loop()
    ).result(),
}


# --- ways without a coroutine ---


def _submit(job):
    return [shared_executor().submit(job.in_thread, slowness) for slowness in (1, 30)]


def results(job):
    for future in _submit(job):
        future.result()


def maps(job):
    list(shared_executor().map(job.in_thread, (1, 10)))


def waits(job):
    futures.wait(_submit(job))


def as_completed(job):
    for future in futures.as_completed(_submit(job)):
        future.result()


def own_executor(job):
    with futures.ThreadPoolExecutor(2) as executor:
        for slowness in (1, 10):
            executor.submit(job.in_thread, slowness)


def joins(job):
    def quietly(slowness):
        with suppress(Exception):
            job.in_thread(slowness)

    threads = [threading.Thread(target=quietly, args=(slowness,)) for slowness in (1, 10)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def joins_a_queue(job):
    def consume():
        with suppress(Exception):
            job.in_thread()
        items.task_done()

    items = queue.Queue()
    items.put(1)
    shared_executor().submit(consume)
    items.join()


def joins_before_it_stops_a_thread(job):
    may_stop = threading.Event()
    consumer = threading.Thread(target=may_stop.wait)
    consumer.start()
    joins(job)
    may_stop.set()
    consumer.join()


def pool_map(job):
    shared_pool().map(job.in_thread, (1, 10))


def pool_starmap(job):
    shared_pool().starmap(job.in_thread, [(1,), (10,)])


def pool_apply(job):
    shared_pool().apply(job.in_thread)


def pool_imap(job):
    list(shared_pool().imap(job.in_thread, (1, 30)))


def pool_results(job):
    for _, result in [(n, shared_pool().apply_async(job.in_thread, (n,))) for n in (1, 30)]:
        result.get()


def own_pool(job):
    with dummy.Pool(2) as pool:
        list(pool.imap_unordered(job.in_thread, (1, 1, 30, 1, 1, 1), chunksize=2))


def billiards_pool(job):
    """The work in its process ends only when the job does."""
    ours, theirs = billiard.Pipe()
    result = process_pool().apply_async(theirs.recv)
    threading.Thread(target=lambda: (job.in_thread(), ours.send(1)), daemon=True).start()
    result.get()


def sleeps(job):
    job.in_thread()


def sleeps_beside_a_future(job):
    future = shared_executor().submit(job.one_write)
    for _ in job.steps():
        time.sleep(STEP)
    future.result()


def sleeps_beside_a_stopped_loop(job):
    task = shared_loop().create_task(job.writes())
    shared_loop().run_until_complete(asyncio.sleep(0))
    sleeps(job)
    shared_loop().run_until_complete(task)


def waits_for_an_event(job):
    for _ in job.steps():
        threading.Event().wait(STEP)


def reads_a_queue(job):
    for _ in job.steps():
        with suppress(queue.Empty):
            queue.Queue().get(timeout=STEP)


def receives(job):
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.settimeout(STEP)
        for _ in job.steps():
            with suppress(TimeoutError):
                ours.recv(1)


def run(way, job):
    """``way`` is a function of this module, or a key of ``RUNNERS`` and a coroutine function."""
    runner, _, name = way.rpartition(":")
    work = globals()[name]
    return RUNNERS[runner](work, job) if runner else work(job)
