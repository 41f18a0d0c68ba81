"""How a feature has data of its own in the store, without a new method of ``LockStore``.

Users write their own stores, so a method of ``LockStore`` can never be changed or removed. An
operation is private: the feature brings the script, and our two stores only run it.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeVar

from ...errors import Holder
from .base import DelayedCall, LockStore

Function = TypeVar("Function", bound=Callable[..., Any])

#: Name of a method of ``LockStore`` → the function of the feature that it serves.
_METHODS: dict[str, Callable[..., Any]] = {}


@dataclass
class Record:
    """What the memory store has under the key of an operation.

    Attributes:
        value: Whatever the operation has put here; ``None`` at first, and after the expiry.
        expires_at_ms: When the store forgets the value, in ms since the epoch.
    """

    value: Any = None
    expires_at_ms: int = 0


class Operation(NamedTuple):
    """One atomic step on one key, written once for Redis and once for the memory store.

    Attributes:
        lua: The script, with a header as in ``scripts/commands``. It names one key, and the
            arguments.
        in_memory: Gets the key's :class:`Record`, the time in ms, and the arguments by name. It
            changes the record, and returns what the script returns.
    """

    lua: str
    in_memory: Callable[..., Any]


class RunsOperations(LockStore):
    """A store that can run an :class:`Operation`.

    Three methods of ``LockStore`` are older than operations, and each serves one feature. The
    features still call them, because users' stores may override them. In our stores they lead to
    the feature's :func:`store_method`.
    """

    knows_operations = True

    @abstractmethod
    def run_operation(self, operation: Operation, key: str, **args: str | int) -> Any:
        """Run ``operation`` on ``key`` in one round trip, and return its answer."""

    def run_operations(
        self, operation: Operation, keys: Sequence[str], **args: str | int
    ) -> list[Any]:
        """Run ``operation`` on each key, in one round trip to each server."""
        return [self.run_operation(operation, key, **args) for key in keys]

    def count_start(self, name: str, owner_token: str, seconds: float) -> int:
        count: int = _method("count_start")(self, name, owner_token, seconds)
        return count

    def note_delayed(self, call: DelayedCall, is_revoked: bool = False) -> None:
        _method("note_delayed")(self, call, is_revoked)

    def newer_delayed(self, call: DelayedCall) -> Holder | None:
        newer: Holder | None = _method("newer_delayed")(self, call)
        return newer


def store_method(function: Function) -> Function:
    """Make ``function`` do the work of the :class:`RunsOperations` method of the same name."""
    _METHODS[function.__name__] = function
    return function


def _method(name: str) -> Callable[..., Any]:
    return _METHODS.get(name) or getattr(LockStore, name)
