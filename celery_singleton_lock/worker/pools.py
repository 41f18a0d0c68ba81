"""Which of Celery's pools can end a run that hangs, and by which means.

Celery accepts time limits on every pool, and silently ignores them on most. Because a lock is
renewed for as long as its run lives, every warning and piece of advice has to go by this table.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from packaging.version import Version


class Pool(NamedTuple):
    """What a pool can do. ``None`` means that this is unknown.

    Attributes:
        name: The value of ``--pool`` that selects it.
        has_time_limit: Whether it enforces ``time_limit``.
        can_terminate: Whether ``celery control terminate`` ends one of its runs.
    """

    name: str
    has_time_limit: bool | None = None
    can_terminate: bool | None = None

    def enforced(self, time_limit: float | None) -> float | None:
        """This hard limit, if it ends a run on this pool. A task can catch a soft one."""
        return time_limit if time_limit and self.has_time_limit else None


#: By the name of the pool's module in ``celery.concurrency``.
POOLS = {
    "prefork": Pool("prefork", has_time_limit=True, can_terminate=True),
    "thread": Pool("threads", has_time_limit=False, can_terminate=False),
    "solo": Pool("solo", has_time_limit=False, can_terminate=False),
    "gevent": Pool("gevent", has_time_limit=True, can_terminate=True),
    "eventlet": Pool("eventlet", has_time_limit=False, can_terminate=True),
}
_ALIASES = {"threads": "thread", "processes": "prefork"}


def pool_name(pool: type | str) -> str:
    """The name for :func:`pool_named` of a pool's class, or of a value of ``worker_pool``.

    A subclass of one of Celery's pools counts as that pool.
    """
    if isinstance(pool, str):
        paths = [pool]
        own_name = _ALIASES.get(pool, pool)
    else:
        paths = [base.__module__ for base in pool.__mro__]
        own_name = f"{pool.__module__}:{pool.__qualname__}"
    for path in paths:
        for name in POOLS:
            if path.replace(":", ".").split(".")[:3] == ["celery", "concurrency", name]:
                return name
    return own_name


def pool_named(name: str, celery_version: str | None = None) -> Pool:
    """What the pool of this name can do, with that version of Celery if it is known."""
    pool = POOLS.get(name, Pool(name))
    if name == "gevent":  # Celery 5.5 has added terminate to it
        is_new = Version(celery_version).release >= (5, 5) if celery_version else None
        return pool._replace(can_terminate=is_new)
    return pool


def has_child_processes(worker: Any) -> bool:
    """Whether the worker runs tasks in processes of their own."""
    from celery.concurrency.prefork import TaskPool  # only workers need it

    return issubclass(worker.pool_cls, TaskPool)
