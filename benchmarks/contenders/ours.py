"""This package, with its defaults."""

from __future__ import annotations

from celery_singleton_lock import SingletonTask

from ..ours import ONE_IN_TOTAL
from ..ours import key as key
from .apps import new_app

app = new_app("ours")


@app.task(base=SingletonTask, shared=False)
def noop(order_id: int, sku: str) -> None:
    """Do nothing."""


@app.task(base=SingletonTask, shared=False, **ONE_IN_TOTAL)
def once_published(order_id: int, sku: str) -> None:
    """Do nothing."""


@app.task(base=SingletonTask, shared=False, lock_args=(), lock_limit=1000, lock_rate="100000/s")
def with_rate(order_id: int, sku: str) -> None:
    """Do nothing."""


@app.task(
    base=SingletonTask, shared=False, lock_args=(), lock_limit=lambda *_: 1000, on_conflict="wait"
)
def with_callable(order_id: int, sku: str) -> None:
    """Do nothing."""
