"""What needs celery-types, because Celery's decorators and results have no types without it."""

# pyright: reportUnnecessaryTypeIgnoreComment=error

from __future__ import annotations

from typing import Any

from celery import Celery, shared_task
from celery.result import AsyncResult

from celery_singleton_lock import SingletonTask, lock
from celery_singleton_lock.django import DjangoSingletonTask

app = Celery("shop")


@app.task(base=SingletonTask, lock_scope="one_in_total")
def rebuild(shop_id: int) -> None: ...


@shared_task(base=DjangoSingletonTask, bind=True)
def invoice(self: DjangoSingletonTask, order_id: int) -> None:
    with lock(self.app, "numbers"):
        self.lease.check()


print(rebuild.delay(7).is_duplicate)
print(invoice.delay(7).is_duplicate)
print(rebuild.delay(7).is_duplicat)  # type: ignore[union-attr]
print(rebuild.apply_async((7,)).is_duplicat)  # type: ignore[union-attr]


class Logged(SingletonTask):
    """An override may return Celery's own result."""

    def apply_async(self, *args: Any, **kwargs: Any) -> AsyncResult[Any]:
        return super().apply_async(*args, **kwargs)
