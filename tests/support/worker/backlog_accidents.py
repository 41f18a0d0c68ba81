"""One long line whose far end is in a backlog, its workers, and the accidents that befall them."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import redis
from celery import Celery
from pytest_celery import CeleryTestWorker

import long_line_app
from accident_tasks import bodies_stay
from accidents import LONGEST_STOP, forbidden_overlaps
from celery_singleton_lock import SingletonTask
from celery_singleton_lock.worker.backlog import broker_of
from crowds import RabbitmqQueue, RedisQueue
from history import History, Run
from long_line_app import LIMIT
from queue_kinds import queues_of
from rabbitmq_server import CONFIRMING
from random_kills import Kill, Killer, suspended
from waiting import DEADLINE, LOCK_TTL, wait_until
from worker_app import open_gate

#: Seconds for hundreds of runs, or for what only comes again after a timeout.
LONGEST = 3 * DEADLINE


def requeue(app: Celery, queue: str, **transport_options: Any) -> None:
    """The step before a rollback: move all calls from the backlogs of a queue back into it."""
    connection = app.connection_for_write(transport_options=transport_options)
    with connection, closing(broker_of(app, connection)) as broker:
        for backlog in broker.counts([queue]):
            while broker.requeue(backlog):
                pass


class LongLine:
    """Calls of one lock. To its killer, it is the load.

    Args:
        app: Publishes them, to its default queue.
        queue: That queue.
        launch: Starts a worker, given a ``release``; does not wait for it.
        locks: A client of the lock store.
        history: What the bodies did.
        label: What they lock.

    Attributes:
        task: Which task is called.
        workers: Those that run now.
    """

    def __init__(
        self,
        app: Celery,
        queue: RedisQueue | RabbitmqQueue,
        launch: Callable[..., CeleryTestWorker],
        locks: redis.Redis,
        history: History,
        label: str,
    ) -> None:
        self._app, self._queue, self._launch, self._locks = app, queue, launch, locks
        self._history, self._label, self._name = history, label, app.conf.task_default_queue
        self.task = long_line_app.late
        self.workers: list[CeleryTestWorker] = []
        self._killer = Killer(self.workers, queue, self)
        self._task_ids: set[str] = set()
        #: When the lock store was emptied, and when messages were copied or delivered again.
        self._losses: list[float] = []
        self._copyings: list[float] = []
        self._began = time.monotonic()

    # --- the calls ---

    def publish(self, count: int, is_by_name: bool = False) -> None:
        """Make so many calls: with ``apply_async``, or by name with ``send_task``."""
        (queue,) = queues_of(self._app.conf.broker_kind, self._name)
        task = self._bound(self.task.name, lock_limit=LIMIT)
        with self._app.connection_for_write(transport_options=CONFIRMING) as connection:
            options = {"connection": connection, "queue": queue, "ignore_result": True}
            for number in range(len(self._task_ids), len(self._task_ids) + count):
                args = self._label, number
                if is_by_name:
                    self._task_ids.add(self._app.send_task(task.name, args, **options).id)
                else:
                    self._task_ids.add(task.apply_async(args, **options).id)

    def _bound(self, name: str, **options: Any) -> Any:
        same_lock = {"lock_name": self.task.lock_name, "lock_args": "label", "on_conflict": "wait"}
        define = self._app.task(
            name=name, base=SingletonTask, bind=True, shared=False, **same_lock, **options
        )
        return define(long_line_app.work)

    @contextmanager
    def held(self) -> Iterator[None]:
        """No body runs during the block, because this process has the whole lock."""
        with self._bound("long_line_app.whole", lock_ttl=LOCK_TTL).lock(self._label, 0):
            yield
            assert not self.runs()

    def runs(self) -> list[Run]:
        """What the bodies wrote down."""
        return self._history.runs(self._label)

    def undone(self) -> set[str]:
        """The task ids whose effect is not there."""
        return self._task_ids - self._history.effects(self._label)

    def in_backlog(self) -> int:
        """How many calls are in the backlog."""
        with self._broker() as broker:
            return sum(broker.counts([self._name]).values())

    def is_read(self) -> bool:
        """Whether no message waits in the queue."""
        with self._broker() as broker:
            return not broker.length(self._name)

    @contextmanager
    def _broker(self) -> Iterator[Any]:
        with self._app.connection_for_write() as connection:  # anew, because tests close them
            connection.connect()
            with closing(broker_of(self._app, connection)) as broker:
                yield broker

    def requeue(self) -> None:
        """See :func:`requeue`."""
        requeue(self._app, self._name)

    # --- waiting ---

    def wait(self, condition: Callable[[], Any], what: str) -> None:
        """Wait for something, while the broker restores what is overdue."""

        def look() -> Any:
            self._queue.restore_overdue()
            return condition() or time.sleep(0.05)

        wait_until(look, what, LONGEST)
        print(f"{time.monotonic() - self._began:6.1f} s: {what}; {len(self.undone())} calls left")

    def wait_for_backlog(self, count: int) -> None:
        """Wait until the queue is read, and make more calls until so many are in the backlog."""

        def is_long() -> bool:
            if not self.is_read():
                return False
            if (missing := count - self.in_backlog()) > 0:
                self.publish(max(missing, 30))
            return missing <= 0

        self.wait(is_long, f"{count} calls are in the backlog")

    def wait_for_runs(self, *packages: str) -> None:
        """Wait until more runs have started: with each of these copies of the package, if any."""
        since = time.monotonic()

        def have_started() -> bool:
            if len(self.undone()) < 100 and self.is_read():  # else some worker may get none
                self.publish(30)
            pids = [run.pid for run in self.runs() if run.start > since]
            known = long_line_app.packages(self._label)
            return len(pids) > 2 * LIMIT and {*packages} <= {known.get(pid) for pid in pids}

        self.wait(have_started, "runs go on")

    def run_all(self) -> None:
        """Let the bodies hurry, and wait until each call has had its effect."""
        open_gate(self._label)
        # In stages, each with its own deadline: a busy machine runs only 30 a second.
        for left in reversed(range(0, len(self.undone()), 500)):
            self.wait(
                lambda left=left: len(self.undone()) <= left, f"at most {left} calls are left"
            )
        long_line_app._redis().delete(long_line_app._gate(self._label))

    # --- workers ---

    def start(self, *releases: Path | None) -> None:
        """Start a worker of each of these releases; ``None`` is the current tree."""
        self.workers += (self._launch(release=each) for each in releases)
        for worker in self.workers:
            worker.ready()

    def stop(self, *workers: CeleryTestWorker) -> None:
        """Stop these with SIGTERM. The earlier release may hang then, and is killed."""
        for worker in workers:
            worker.container.kill("SIGTERM")
        for worker in workers:
            is_old = worker.container._release is not None
            try:
                assert worker.container.wait_for_exit(LONGEST_STOP if is_old else DEADLINE) == 0
            except subprocess.TimeoutExpired:
                if not is_old:
                    raise
                self.kill(worker)
            else:
                self.workers.remove(worker)

    def kill(self, worker: CeleryTestWorker) -> None:
        """Kill it with its pool, at a moment when kombu loses no message with it."""
        self._copyings.append(time.monotonic())
        self.wait(lambda: self._killer.kill_worker(worker), "a worker is killed")
        self.workers.remove(worker)

    def kill_at(self, step: str, cause: Callable[[], object]) -> None:
        """Have a worker die at this step of a move, which ``cause`` brings about."""
        self._copyings.append(time.monotonic())
        long_line_app.set_trap(self._name, step)
        cause()
        self.wait(lambda: long_line_app.death(self._name), f"a worker dies {step}")
        began, pids = long_line_app.death(self._name)
        (worker,) = (each for each in self.workers if each.container.process.pid == pids[0])
        worker.container.process.wait(DEADLINE)
        self.workers.remove(worker)
        self._killer.kills.append(Kill(True, tuple(pids), began, time.monotonic()))

    def kill_in_a_stop(self, step: str, count: int) -> None:
        """Start a worker, and have it die at this step of a stop with so many calls in the backlog.

        It comes to that step only if its queue is empty. If a run that was requeued has just
        arrived there, it stops in good order, and the next worker has its turn.
        """

        def has_died() -> bool:
            self.start(None)
            self.wait_for_backlog(count)
            self.workers[-1].container.kill("SIGTERM")
            if is_orderly := self.workers[-1].container.wait_for_exit() == 0:
                self.workers.pop()
            return not is_orderly

        self.kill_at(step, partial(wait_until, has_died, f"a worker dies {step}", LONGEST))

    def launch(self) -> None:
        """Start a worker that may die before it is ready."""
        self.workers.append(self._launch(release=None))

    # --- servers ---

    def empty_the_store(self) -> None:
        """Delete all that the lock store has, while as many bodies run as the lock allows.

        So no run has a seat that it has not written down yet, and each overlap can be judged.
        """

        def is_full() -> bool:
            return sum(not run.is_over for run in self._killer.runs()) >= LIMIT

        with bodies_stay(self._label):
            self.wait(is_full, "all seats are taken")
            self._losses.append(time.monotonic())
            self._locks.flushall()

    def close_connections(self) -> None:
        """Have the broker close the connections of all workers."""
        self._copyings.append(time.monotonic())
        if isinstance(self._queue, RabbitmqQueue):
            self._queue.close_connections()
            return

        def close() -> bool:
            with self._queue.lull(*mains), suspended(mains):
                return self._queue.cut_off(mains, self)

        mains = [psutil.Process(each.container.process.pid) for each in self.workers]
        self.wait(close, "the connections are closed")

    # --- the end ---

    def broken_promises(self) -> dict[str, Sequence[Any]]:
        """Run all that is left, and all copies. Returns what should not have happened."""
        self.run_all()
        open_gate(self._label)
        self.wait(self._killer.is_idle, "the broker has no message left")
        runs = self._killer.runs()
        print(f"{len(self._task_ids)} calls, {len(runs)} bodies")
        succeeded = long_line_app.successes(self._label)
        broken = {
            "more runs than the limit": forbidden_overlaps(runs, self._losses, LIMIT),
            "ran again after a success": repeats(runs, succeeded, self._losses, self._copyings),
        }
        return {what: found for what, found in broken.items() if found}


def repeats(
    runs: Sequence[Run],
    successes: Mapping[str, float],
    losses: Sequence[float],
    copyings: Sequence[float],
) -> list[Run]:
    """The runs that began after their call had succeeded.

    A loss of the store's data excuses one, because the mark of the success was there. But only
    after an accident that leaves copies of messages.
    """

    def is_excused(run: Run) -> bool:
        first = min(each.start for each in runs if each.task_id == run.task_id)
        is_forgotten = any(first < loss < run.start for loss in losses)
        return is_forgotten and any(each < run.start for each in copyings)

    late = (run for run in runs if run.start > successes.get(run.task_id, run.start))
    return [run for run in late if not is_excused(run)]
