"""The contenders as Celery apps: one module each, for a worker of its own.

Each has ``app`` and ``noop``, a task whose body does nothing else than take its lock, if that is
where its lock is taken. Those that drop duplicates when they are published also have
``once_published`` and ``key``, which makes the lock key of a call.
"""

from __future__ import annotations

from collections.abc import Iterable
from importlib import import_module
from typing import Any

#: The environment variables that say where the servers are.
BROKER, LOCKS = "BENCHMARKS_BROKER_URL", "BENCHMARKS_LOCKS_URL"
#: A list on the broker: what the task ``report`` pushes to.
DONE = "done"
#: Frees a key that is still ours.
COMPARE_AND_DELETE = """
if redis.call("GET", KEYS[1]) == ARGV[1] then return redis.call("DEL", KEYS[1]) end
return 0
"""
#: Module → what it is called in the tables.
NAMES = {
    "plain": "plain Task",
    "hooks": "bare hooks",
    "celery_singleton": "celery-singleton",
    "celery_once": "celery-once",
    "celery_heimdall": "celery-heimdall",
    "redis_py_lock": "redis-py Lock in the body",
    "python_redis_lock": "python-redis-lock in the body",
    "spin_lock": "tutorials' spin lock in the body",
    "ours": "celery-singleton-lock",
}
#: Those that drop duplicates when they are published.
AT_PUBLISH = ("celery_singleton", "celery_once", "celery_heimdall", "ours")


def load(module: str) -> Any:
    """The module of that name. Its servers are in the environment: see ``apps``."""
    return import_module(f"{__name__}.{module}")


def load_all(modules: Iterable[str]) -> tuple[dict[str, Any], dict[str, str]]:
    """Those that can be imported, by module name; and why the others cannot, by their name."""
    found: dict[str, Any] = {}
    absent: dict[str, str] = {}
    for module in modules:
        try:
            found[module] = load(module)
        except Exception as error:  # noqa: BLE001  # an old peer may fail in any way
            absent[NAMES[module]] = f"{type(error).__name__}: {error}"
    return found, absent
