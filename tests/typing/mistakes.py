"""Mistakes that mypy and pyright have to find. Both fail at an ``ignore`` that is not needed."""

# pyright: reportUnnecessaryTypeIgnoreComment=error

from celery import Celery

from celery_singleton_lock import SingletonTask, lock, locks


class WrongValues(SingletonTask):
    on_conflict = "wiat"  # type: ignore[assignment]
    lock_scope = "one_in_all"  # type: ignore[assignment]
    lock_order = "fifo"  # type: ignore[assignment]
    lock_on_retry = "keep"  # type: ignore[assignment]
    on_lease_lost = "raise"  # type: ignore[assignment]
    lock_ttl = (30,)  # type: ignore[assignment]


def results(task: SingletonTask) -> None:
    len(task.delay().is_duplicate)  # type: ignore[arg-type]
    len(task.apply_async().is_duplicate)  # type: ignore[arg-type]
    len(task.apply().is_duplicate)  # type: ignore[arg-type]
    len(task.AsyncResult("id").is_duplicate)  # type: ignore[arg-type]
    print(task.delay().holder.task_id)  # type: ignore[union-attr]


def manual_locks(app: Celery) -> None:
    lock("inventory", "anvil")  # type: ignore[arg-type]
    locks("shop")  # type: ignore[arg-type]
    lock(app, "inventory").acquire().release()  # type: ignore[union-attr]
    with lock(app, "inventory") as lease:
        print(lease.token)  # type: ignore[attr-defined]
