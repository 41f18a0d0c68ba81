"""A shop that is stopped on one release, and started again on another.

One Redis is its broker, its result backend and its lock store.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import redis
from celery import Celery, states
from celery.exceptions import Ignore

from celery_singleton_lock import SingletonTask
from celery_singleton_lock.signals import lock_refused
from support.waiting import DEADLINE, LOCK_TTL, wait_until

_TESTS = Path(__file__).parents[2]
WINDOW = {"on_conflict": "wait", "lock_scope": "one_in_total", "lock_duplicate_window": "1h"}
#: A task → its options.
TASKS = {
    "skip": {},
    "wait": {"on_conflict": "wait", "lock_args": "event"},
    "join": {"on_conflict": "join"},
    "rerun": {"on_conflict": "rerun"},
    "unique": {"lock_scope": "one_in_total"},
    "refill": {"lock_scope": "one_queued_one_running"},
    "workflow": {"lock_scope": "workflow", "lock_args": "event", "on_conflict": "skip"},
    "order": {**WINDOW, "lock_args": "event"},
    "keyed": {"lock_idempotency_key": ("buyer", "order_id"), "lock_args": "event"},
    "payment": {"lock_idempotency_key": "order_id"},
    "window": WINDOW,
    "one_lock": {**WINDOW, "lock_args": ()},
    "tenants": {**WINDOW, "lock_name": "sales", "lock_headers": "tenant"},
}
#: No worker consumes from this queue, unless it is told to.
ELSEWHERE = "elsewhere"


class Shop:
    """An app with some of ``TASKS``, which note their runs in Redis.

    Args:
        url: Of the Redis.
        names: Of its tasks.
        changes: Options for each of them, in place of those in ``TASKS``.
    """

    def __init__(self, url: str, names: Iterable[str], **changes: Any) -> None:
        self.url = url
        self.redis = redis.Redis.from_url(url, decode_responses=True)
        self.app = Celery("shop", broker=url, backend=url, set_as_current=False)
        self.app.conf.update(singleton_lock_ttl=LOCK_TTL, broker_connection_retry_on_startup=True)
        self.tasks = {name: self._new_task(name, TASKS[name] | changes) for name in names}

    def _new_task(self, name: str, options: dict[str, Any]) -> Any:
        @self.app.task(name=f"shop.{name}", base=SingletonTask, bind=True, shared=False, **options)
        def buy(task: Any, event: str, order_id: Any = 1, buyer: str = "Ann") -> str:
            if self.redis.exists(f"notes:slow:{task.request.id}"):
                signal.signal(signal.SIGTERM, signal.SIG_IGN)  # so it outlives a revoke
            self.redis.rpush("notes:runs", task.request.id)
            wait_until(lambda: not self.redis.exists(f"notes:slow:{task.request.id}"), "it may end")
            if task.request.id == "without an outcome":
                task.update_state(state=states.REVOKED)
                raise Ignore
            if self.redis.sismember("notes:failing", event):
                raise ValueError(event)
            if name == "workflow":
                self.tasks["skip"].apply_async((event,), task_id="the step", queue=ELSEWHERE)
            return f"done by {task.request.id}"

        return buy

    def id_of(self, name: str) -> str:
        """The task id of the call that was sent under this name."""
        return self.redis.hget("notes:ids", name)

    def send(self, task: str, name: str, *args: Any, **options: Any) -> Any:
        """Send a call, and note its task id. A call with a given id would reserve nothing."""
        result = self.tasks[task].apply_async(args, **options)
        self.redis.hset("notes:ids", name, result.id)
        return result

    def runs(self) -> list[str]:
        """The task ids of the runs that have started, in their order."""
        return self.redis.lrange("notes:runs", 0, -1)

    def wait_for_key(self, pattern: str) -> None:
        wait_until(lambda: self.redis.keys(pattern), f"Redis has a key like {pattern}")

    def outcome(self, task_id: str) -> str:
        """What a call has returned once it has ended, or else its state."""
        result = self.app.AsyncResult(task_id)
        wait_until(result.ready, f"{task_id} has ended")
        return result.result if result.successful() else result.state

    @contextmanager
    def worker(self, queue: str = "celery", stop: int = signal.SIGTERM) -> Iterator[None]:
        """A worker on the same release as this process, which gets that signal in the end."""
        process = subprocess.Popen(
            [sys.executable, "-m", __name__, self.url, queue, *self.tasks],
            cwd=_TESTS,
            stdout=subprocess.DEVNULL,
            start_new_session=True,
        )
        try:
            yield
            if stop == signal.SIGTERM:
                process.terminate()
                assert process.wait(DEADLINE) == 0
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()


if __name__ == "__main__":
    url, queue, *names = sys.argv[1:]
    shop = Shop(url, names)

    @lock_refused.connect
    def note_refusal(event: Any, **_: Any) -> None:
        shop.redis.set(f"notes:refused:{event.task_id}", event.outcome)

    shop.app.conf.worker_pool_start_method = "fork"  # a spawned process would lack the tasks
    quiet = "--without-gossip", "--without-mingle", "--without-heartbeat"
    how = f"--queues={queue}", f"--hostname={queue}@shop", "--concurrency=2"
    shop.app.worker_main(["worker", *quiet, *how])
