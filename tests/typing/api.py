"""Code of users that mypy and pyright have to accept. It is never run."""

from __future__ import annotations

from datetime import timedelta
from enum import Enum
from typing import Final

from celery import Celery, current_app

from celery_singleton_lock import (
    Conflict,
    DuplicateTaskError,
    Holder,
    LockEvent,
    SingletonResult,
    SingletonTask,
    lock,
    locks,
)
from celery_singleton_lock.django import DjangoSingletonTask
from celery_singleton_lock.signals import lock_refused


class Buy(SingletonTask):
    """Options are typed attributes."""

    lock_args = ("sku",)
    lock_ttl = timedelta(seconds=5)
    lock_wait_timeout = 60
    on_conflict = "wait"

    def run(self, sku: str, quantity: int) -> int:
        self.lease.check()
        token: int = self.lease.fencing_token
        lost: bool = self.lease.is_lost
        return token if lost else quantity


def policy(conflict: Conflict) -> str:
    holder: Holder = conflict.holder
    return "fail" if holder.pid == 1 else "skip"


class ByCallable(SingletonTask):
    """So are callables."""

    lock_args = staticmethod(lambda sku: sku)
    on_conflict = staticmethod(policy)


class OnCommit(DjangoSingletonTask):
    """So are those of a Django project."""

    lock_args = "sku"


class Rebuild(SingletonTask):
    """So are the scopes that begin at the publish."""

    lock_scope = "one_in_total"
    lock_reservation_ttl = timedelta(hours=2)


class Policy(str, Enum):
    FAIL = "fail"


SCOPE: Final = "workflow"


class ByName(SingletonTask):
    """A choice can come from an enum or a constant."""

    on_conflict = Policy.FAIL
    lock_scope = SCOPE


class Base(SingletonTask):
    on_conflict = "wait"
    lock_scope = "one_in_total"
    lock_order = "priority"
    lock_on_retry = "hold"
    on_lease_lost = "abort"


class Derived(Base):
    """A class can change what its base has chosen."""

    on_conflict = "skip"
    lock_scope = "one_running"
    lock_order = "arrival"
    lock_on_retry = "release"
    on_lease_lost = "warn"


def is_new(task: Rebuild) -> bool:
    return not task.delay().is_duplicate


def values_of_results(task: Buy) -> tuple[str, int, int]:
    result = task.apply_async(("anvil", 1))
    return result.id, result.get(timeout=1) + 1, task.apply(("anvil", 1)).result


def of_the_current_app() -> None:
    with lock(current_app, "inventory"):
        locks(current_app)


def who_does_it(result: SingletonResult) -> str | None:
    return result.holder.task_id if result.is_duplicate and result.holder else None


def publish(task: OnCommit) -> None:
    task.delay_on_commit("anvil")
    task.apply_async_on_commit(("anvil",), countdown=1)


def handle(error: DuplicateTaskError) -> str | None:
    return error.holder.task_id if error.holder else None


def count(sender: SingletonTask, event: LockEvent, **kwargs: object) -> str | None:
    return event.outcome


lock_refused.connect(count)


def manual_lock(app: Celery, task: Buy) -> int | None:
    with lock(app, "inventory", "anvil") as lease:
        lease.check()
    taken = task.lock("anvil", 1).acquire(wait_timeout=timedelta(seconds=1))
    if taken is None:
        holder: Holder | None = task.holder("anvil", 1)
        return holder.pid if holder else None
    taken.release()
    return lease.fencing_token
