"""The locks, each as a way to acquire and a way to release."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from itertools import count
from typing import Any

import redis

from flash_sale.spin_lock import spin_lock

from . import contenders, ours
from .contenders import COMPARE_AND_DELETE
from .ours import TTL, Verbs
from .report import OURS

KEY = "lock"

MakeVerbs = Callable[[str], AbstractContextManager[Verbs]]


@contextmanager
def bare(url: str) -> Iterator[Verbs]:
    """The least that excludes: SET NX PX, and a script that compares and deletes."""
    with redis.Redis.from_url(url) as client:
        free, token = client.register_script(COMPARE_AND_DELETE), secrets.token_hex(16)
        yield (
            lambda: client.set(KEY, token, nx=True, px=round(TTL * 1000)),
            lambda: free(keys=[KEY], args=[token]),
        )


@contextmanager
def token(url: str) -> Iterator[Verbs]:
    """The floor of waiting: a token in a list that each pops and pushes back.

    Nothing compares, expires or grows.
    """
    with redis.Redis.from_url(url, socket_timeout=None) as client:
        if client.set("token:exists", 1, nx=True):
            client.lpush("token", 1)
        yield lambda: client.blpop("token"), lambda: client.lpush("token", 1)


@contextmanager
def redis_py(url: str) -> Iterator[Verbs]:
    """redis-py's lock, as it comes."""
    with redis.Redis.from_url(url) as client:
        client.exists(KEY)
        yield _each_time_anew(lambda: client.lock(KEY, timeout=TTL))


@contextmanager
def redis_py_with_new_names(url: str) -> Iterator[Verbs]:
    """redis-py's lock, with a new name each time."""
    with redis.Redis.from_url(url) as client:
        numbers = count()
        yield _each_time_anew(lambda: client.lock(f"{KEY}:{next(numbers)}", timeout=TTL))


@contextmanager
def python_redis_lock(url: str) -> Iterator[Verbs]:
    """python-redis-lock, as it comes: without renewal."""
    from redis_lock import Lock

    with redis.Redis.from_url(url, socket_timeout=None) as client:
        client.exists(KEY)
        yield _each_time_anew(lambda: Lock(client, KEY, expire=round(TTL)))


@contextmanager
def spin(url: str) -> Iterator[Verbs]:
    """The lock of the tutorials, which looks a thousand times a second."""
    with redis.Redis.from_url(url) as client:
        client.exists(KEY)
        held = []

        def acquire() -> None:
            held.append(spin_lock(client, KEY))
            held[-1].__enter__()

        yield acquire, lambda: held.pop().__exit__(None, None, None)


@contextmanager
def celery_singleton(url: str) -> Iterator[Verbs]:
    """What celery-singleton asks when it publishes, and after the run."""
    from celery_singleton.backends.redis import RedisBackend

    backend = RedisBackend(url)
    yield lambda: backend.lock(KEY, "task id", round(TTL)), lambda: backend.unlock(KEY)


@contextmanager
def celery_once(url: str) -> Iterator[Verbs]:
    """What celery-once asks when it publishes, and after the run."""
    from celery_once.backends import Redis

    backend = Redis({"url": url})
    yield lambda: backend.raise_or_lock(KEY, TTL), lambda: backend.clear_lock(KEY)


@contextmanager
def celery_heimdall(_url: str) -> Iterator[Verbs]:
    """What celery-heimdall asks when it publishes, and after the run; of its task's server."""
    from celery_heimdall.task import acquire_lock, release_lock

    task = contenders.load("celery_heimdall").noop
    yield (
        lambda: acquire_lock(task, KEY, round(TTL), task_id="task id"),
        lambda: release_lock(task, KEY),
    )


def _each_time_anew(make: Callable[[], Any]) -> Verbs:
    """As in ``with make():``, in two halves."""
    held = []

    def acquire() -> None:
        held.append(make())
        held[-1].acquire()

    return acquire, lambda: held.pop().release()


BARE = "SET NX PX + compare-and-delete"
MANUAL = f"{OURS}: manual lock"
NEW_NAMES = f"{MANUAL}, new names"
REDIS_PY = "redis-py Lock"
REDIS_PY_NEW_NAMES = f"{REDIS_PY}, new names"
STORE = f"{OURS}: lock store"

#: Locks that are taken and released at once.
PAIRS: Mapping[str, MakeVerbs] = {
    BARE: bare,
    "celery-singleton": celery_singleton,
    "celery-once": celery_once,
    "celery-heimdall": celery_heimdall,
    REDIS_PY: redis_py,
    REDIS_PY_NEW_NAMES: redis_py_with_new_names,
    "python-redis-lock": python_redis_lock,
    "tutorials' spin lock": spin,
    STORE: ours.store,
    MANUAL: ours.manual,
    NEW_NAMES: ours.with_new_names,
}

#: Locks that can be waited for.
LINES: Mapping[str, MakeVerbs] = {
    "a token in a list, with BLPOP": token,
    REDIS_PY: redis_py,
    "python-redis-lock": python_redis_lock,
    "tutorials' spin lock": spin,
    OURS: ours.manual,
}
