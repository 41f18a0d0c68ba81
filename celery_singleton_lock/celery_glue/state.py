"""Lets a module keep its own state on Celery's objects: an app, a task, or a worker's consumer.

::

    _HAS_WARNED = StateKey(bool)

    if not _HAS_WARNED.get(task):
        _HAS_WARNED.set(task, True)

The values are in one attribute of their owner, so they end with it. Those of a consumer outlast its
connections to the broker. A forked child starts with a copy. For a spawned one, see
``app/this_worker``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Generic, TypeVar

from celery import Celery

Value = TypeVar("Value")

_ATTRIBUTE = "_singleton_state"
#: The settings that decide where an app's locks are.
_LOCATION = "singleton_store_url", "singleton_key_prefix", "result_backend", "broker_url"
#: In a spawned pool process: the app that runs the tasks.
_spawned_apps: list[Celery] = []


class StateKey(Generic[Value]):
    """Names one value of each owner, and gives it a type.

    It takes no mutex, because another thread could hold that at the moment of a fork.

    Args:
        initial: Makes the value at its first use. If threads race, all get the same one.
    """

    def __init__(self, initial: Callable[[], Value]) -> None:
        self._initial = initial

    def get(self, owner: object) -> Value:
        """The value for this owner."""
        values: dict[object, Value] = vars(owner).get(_ATTRIBUTE) or _values(owner)
        if self in values:
            return values[self]
        return values.setdefault(self, self._initial())  # setdefault() is atomic

    def set(self, owner: object, value: Value) -> None:
        """Replace the value for this owner."""
        _values(owner)[self] = value

    @contextmanager
    def replaced(self, owner: object, value: Value) -> Iterator[None]:
        """Replace the value during a ``with`` block."""
        before = self.get(owner)
        self.set(owner, value)
        try:
            yield
        finally:
            self.set(owner, before)


def share_state_with_twins(app: Celery) -> None:
    """In a spawned pool process, have the user's ``app`` object count as the one that runs tasks.

    Celery has unpickled the one, and importing the tasks creates the other. With a state of its
    own, ``lock(app, ...)`` in a task would wait for the lock that this very task holds.
    """
    _spawned_apps.append(app)


def _values(owner: object) -> dict[object, Any]:
    attributes: dict[str, dict[object, Any]] = vars(owner)
    if _ATTRIBUTE in attributes:
        return attributes[_ATTRIBUTE]
    for spawned in _spawned_apps:
        if _is_twin(owner, spawned):
            return attributes.setdefault(_ATTRIBUTE, _values(spawned))
    return attributes.setdefault(_ATTRIBUTE, {})


def _is_twin(owner: object, app: Celery) -> bool:
    return owner is not app and isinstance(owner, Celery) and _identity(owner) == _identity(app)


def _identity(app: Celery) -> list[Any]:
    location = [app.conf.get(name) or app.conf.get(name.upper()) for name in _LOCATION]
    return [app.main, *location]
