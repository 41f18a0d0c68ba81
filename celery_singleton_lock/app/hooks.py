"""How a feature takes part in the calls of all tasks of an app, and not only of its own."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from ..state import app_state


class AppHooks:
    """A feature adds these to an app when the first task that uses it is bound."""

    def local_key(self, key: str) -> str:
        """The lock to take if the calling code asks for ``key``: that, or an inner lock of it."""
        return key

    def message_lock_key(self, message: Any, key: str) -> str:  # noqa: ARG002
        """As :meth:`local_key`, for the run of a message that a worker has received."""
        return key

    def outer_key(self, key: str) -> str:
        """The key in whose place :meth:`local_key` returns this one; else ``key`` itself."""
        return key

    def on_move(self, message: Any, key: str) -> None:
        """A call that waits for the lock ``key`` returns to the broker. Must not block."""

    def discarding(self, message: Any) -> AbstractContextManager[None]:  # noqa: ARG002
        """A block in which a call from a backlog is ended."""
        return nullcontext()


def add_hooks(app: Any, hooks: AppHooks) -> None:
    """Have ``hooks`` called for all tasks of the app, unless it has hooks of that class already."""
    if not any(type(known) is type(hooks) for known in app_hooks(app)):
        app_state(app).hooks += (hooks,)


def app_hooks(app: Any) -> Sequence[AppHooks]:
    """The hooks that features have added to the app."""
    return app_state(app).hooks


def local_key(app: Any, key: str) -> str:
    """See :meth:`AppHooks.local_key`."""
    for hooks in app_hooks(app):
        key = hooks.local_key(key)
    return key


def message_lock_key(app: Any, message: Any, key: str) -> str:
    """See :meth:`AppHooks.message_lock_key`."""
    for hooks in app_hooks(app):
        key = hooks.message_lock_key(message, key)
    return key


def outer_key(app: Any, key: str) -> str:
    """See :meth:`AppHooks.outer_key`."""
    for hooks in app_hooks(app):
        key = hooks.outer_key(key)
    return key
