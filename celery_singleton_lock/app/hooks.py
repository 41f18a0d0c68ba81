"""How a feature takes part in the calls of all tasks of an app, and in a worker's main process."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import Any, Generic, NamedTuple, TypeVar

from ..celery_glue.state import StateKey

#: Always ``BaseRequest`` of ``worker/``, which lies above this folder.
Request = TypeVar("Request")


class LockKeys(NamedTuple):
    """The two keys of a lock. They differ only within a workflow or other code that holds it.

    Attributes:
        named: The lock that the user has named, which has the pauses and the rates.
        taken: The lock to acquire.
    """

    named: str
    taken: str

    @property
    def is_inner(self) -> bool:
        """Whether an inner lock is taken in place of the named one."""
        return self.named != self.taken


class AppHooks:
    """A feature adds these to an app when the first task that uses it is bound."""

    def lock_keys(self, key: str, message: Any = None) -> LockKeys:
        """The keys if the calling code, or else the run of ``message``, asks for ``key``."""
        raise NotImplementedError

    def on_move(self, message: Any, queue: str, key: str, urgency: int) -> None:
        """A call from ``queue`` that waits for ``key`` returns to the broker. Must not block."""

    def discarding(self, message: Any) -> AbstractContextManager[None]:
        """A block in which a call from a backlog is ended."""
        raise NotImplementedError


#: Of an app: what features have added for all its tasks.
_HOOKS = StateKey[tuple[AppHooks, ...]](tuple)


class ReceiveHooks(Generic[Request]):
    """How a feature takes part in the worker's main process.

    That process serves all tasks, so these must neither block nor raise. Call the store in
    ``AppLocks.background``.
    """

    def on_receive(self, request: Request) -> None:
        """A message of the task has arrived."""

    def on_discard(self, request: Request) -> None:
        """Its run will not start, because it was revoked or has expired."""

    def is_superseded(self, request: Request) -> bool:  # noqa: ARG002
        """Whether a call that is due will be skipped. Unlike the other hooks, this may block."""
        return False


def add_hooks(app: Any, hooks: AppHooks) -> None:
    """Have ``hooks`` called for all tasks of the app, unless it has hooks of that class already."""
    if not any(type(known) is type(hooks) for known in app_hooks(app)):
        _HOOKS.set(app, (*app_hooks(app), hooks))


def app_hooks(app: Any) -> Sequence[AppHooks]:
    """The hooks that features have added to the app."""
    return _HOOKS.get(app)


def lock_keys(app: Any, key: str, message: Any = None) -> LockKeys:
    """See :meth:`AppHooks.lock_keys`. ``key`` may be either of the two."""
    for hooks in _HOOKS.get(app):
        keys = hooks.lock_keys(key, message)
        if keys.is_inner:
            return keys
    return LockKeys(key, key)
