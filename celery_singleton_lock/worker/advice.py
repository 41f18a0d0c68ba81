"""What a worker warns about when it starts: settings that are legal, but cause trouble later."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

from celery import Task

from ..internals import is_of_package
from ..messages.broker import has_one_active_consumer, visibility_timeout_in
from ..options.idle import warnings_of_idle_options
from ..options.lock_options import LockOptions
from ..options.names import in_own_words

#: How many tasks a warning in the worker's log names at most.
NAMED = 3
#: Packages whose pools are known to call a task's hooks.
POOLS = ("celery", "celery_aio_pool")

#: Tasks → their names, in a sentence.
Names = Callable[[Sequence[Any]], str]


def on_tasks(worker: Any, has_child_processes: bool) -> Iterator[str]:
    """Warnings for the log of a worker that is about to start, one line each."""
    lines = _on_tasks(worker, has_child_processes, partial(_names, most=NAMED))
    return (in_own_words(worker.app, line) for line in lines)


def on_setup(worker: Any, has_child_processes: bool) -> Iterator[str]:
    """All warnings, each with the names of all tasks, for ``celery singleton doctor``.

    They include some that would be too much for the log at each start.
    """
    names = partial(_names, most=None)
    lines = (*_on_tasks(worker, has_child_processes, names), *_on_losses(worker.app, names))
    return (in_own_words(worker.app, line) for line in lines)


def _on_tasks(worker: Any, has_child_processes: bool, names: Names) -> Iterator[str]:
    """The warnings that both the worker's log and ``doctor`` show. ``names`` formats task names."""
    app = worker.app
    tasks = tasks_that_lock(app)
    yield from _on_bodies_without_lock(worker, tasks, names)
    if has_child_processes:  # no other pool can end a body that hangs
        yield from _on_bodies_without_end(worker, tasks, names)
    with app.connection_for_read() as connection:  # does not connect
        transport = connection.transport.driver_type
    yield from _on_waiting(app, tasks, transport == "amqp", names)
    if transport == "redis":
        visibility = visibility_timeout_in(app.conf.broker_transport_options)
        yield from _on_visibility(worker, tasks, visibility, names)
    yield from warnings_of_idle_options(app, tasks, names)


def _on_bodies_without_lock(worker: Any, tasks: Sequence[Any], names: Names) -> Iterator[str]:
    """Warn of custom strategies and pools: they may not call ``before_start``, which locks."""
    own = [task for task in tasks if task.Strategy != Task.Strategy]
    if own:
        yield (
            f"The Strategy of {names(own)} is none of Celery's. If it does not call before_start, "
            "as that of celery-batches does not, their bodies run without a lock. Take it in the "
            'body: with lock(app, "NAME")'
        )
    pool = getattr(worker, "pool_cls", None)
    if tasks and pool and not is_of_package(pool, *POOLS):
        yield (
            f"The pool {pool.__module__}.{pool.__qualname__} is none of Celery's. If it does not "
            "call before_start, bodies run without a lock. See that self.lease.fencing_token is "
            "above 0 in a body"
        )


def _on_bodies_without_end(worker: Any, tasks: Sequence[Any], names: Names) -> Iterator[str]:
    """Warn of tasks without a time limit."""
    if worker.time_limit or worker.soft_time_limit:
        return
    endless = [task for task in tasks if not (task.time_limit or task.soft_time_limit)]
    if endless:
        yield (
            f"No time limit ends {names(endless)}, so a hung run would hold its lock for ever. "
            "Set task_time_limit, or the task's time_limit"
        )


def _on_waiting(app: Any, tasks: Sequence[Any], is_amqp: bool, names: Names) -> Iterator[str]:
    """Warn of settings that make waiting runs poll for their lock, not wait in the worker."""

    def way_back(waiting: Sequence[Any]) -> str:
        return (
            f"Runs of {names(waiting)} that wait for their lock go back to the queue, and look "
            "for it again every few seconds, because"
        )

    waiting = [task for task in tasks if _may_wait(task)]
    one_at_a_time = [
        queue.name for queue in app.amqp.queues.values() if has_one_active_consumer(queue)
    ]
    if waiting and is_amqp and one_at_a_time:
        yield (
            f"{way_back(waiting)} of x-single-active-consumer of the queue "
            f"{', '.join(one_at_a_time)}. In other queues they would start as soon as the lock is "
            "free"
        )
    limited = [task for task in waiting if task.rate_limit]
    if limited:
        yield (
            f"{way_back(limited)} of their rate_limit. Without it they would start as soon as the "
            "lock is free"
        )
    if waiting and (most := app.conf.get("worker_eta_task_limit")):
        yield (
            f"{way_back(waiting)} the worker may hold no more than {most} messages back. Raise "
            "worker_eta_task_limit if more runs wait at a time"
        )


def _may_wait(task: Any) -> bool:
    """Whether the task's policy is "wait" or "join", or a callable that may choose them."""
    options: LockOptions = task._singleton_options
    return options.on_conflict in ("wait", "join") or callable(options.on_conflict)


def _on_visibility(
    worker: Any, tasks: Sequence[Any], visibility: float, names: Names
) -> Iterator[str]:
    """Warn of time limits and retry delays above the Redis broker's visibility timeout."""
    setting = f"The visibility_timeout of broker_transport_options, {visibility:g} s, is below the"
    late = [
        task
        for task in tasks
        if task.acks_late and (task.time_limit or worker.time_limit or 0) > visibility
    ]
    if late:
        yield (
            f"{setting} time limit of {names(late)}. The broker would deliver the message of a "
            "live run again. Set it above the longest time limit"
        )
    delayed = [task for task in tasks if (task.default_retry_delay or 0) > visibility]
    if delayed:
        yield (
            f"{setting} default_retry_delay of {names(delayed)}. The broker would deliver a "
            "message that waits for its eta again. Set it above the longest delay, eta and "
            "countdown included"
        )


def _on_losses(app: Any, names: Names) -> Iterator[str]:
    """Warn of tasks that cannot use "join", and of those that lose a run with a killed process."""
    tasks = tasks_that_lock(app)
    # With a limit, "join" is never possible, so there is nothing to mend.
    exclusive = [task for task in tasks if task._singleton_options.lock_limit == 1]
    unshared = [task for task in exclusive if task._singleton_options.why_no_join]
    if unshared:
        yield (
            f"An on_conflict callable of {names(unshared)} must not return 'join', because "
            f"{unshared[0]._singleton_options.why_no_join}"
        )
    lost = [task for task in tasks if task.acks_late and not task.reject_on_worker_lost]
    if lost:
        yield (
            f"A run of {names(lost)} is lost if its process is killed, although it "
            "acknowledges late. Set task_reject_on_worker_lost"
        )


def tasks_that_lock(app: Any) -> list[Any]:
    """The tasks of the app that take locks, sorted by name."""
    return [task for _, task in sorted(app.tasks.items()) if _locks(task)]


def _locks(task: Any) -> bool:
    """Whether this task takes a lock."""
    return isinstance(getattr(task, "_singleton_options", None), LockOptions)


def _names(tasks: Sequence[Any], most: int | None) -> str:
    """The names of the first ``most`` tasks, and which command names the others."""
    named = ", ".join(task.name for task in tasks[:most])
    left = len(tasks) - (most or len(tasks))
    return f"{named} and {left} more (celery singleton doctor names them)" if left > 0 else named
