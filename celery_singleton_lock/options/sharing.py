"""Which tasks of an app have which lock name. Those that share one have to agree."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from ..celery_glue.state import StateKey
from ..errors import ConfigurationError
from ..text.escaping import shorten
from .lock_options import LockOptions

#: Of an app: lock name → task name → the options of that task.
_TASKS = StateKey[dict[str, dict[str, LockOptions]]](dict)


def add_task(app: Any, options: LockOptions) -> None:
    """Note the lock name of a task that is being bound.

    Raises:
        ConfigurationError: Another task has that name, but could never have the same lock, or
            has another rate.
    """
    sharing = _TASKS.get(app).setdefault(options.lock_name, {})
    for name, other in sharing.items():
        if name != options.task_name:  # else it is defined again
            _check_agreement(other, options)
    sharing[options.task_name] = options


def headers_of_lock(app: Any, lock_name: str) -> tuple[str, ...] | None:
    """The ``lock_headers`` of the tasks with this lock name; ``None`` if there is none."""
    sharing = _TASKS.get(app).get(lock_name)
    return next(iter(sharing.values())).lock_headers if sharing else None


def is_lock_of_workflow(app: Any, lock_name: str) -> bool:
    """Whether a task with this lock name holds its lock for a whole workflow."""
    return any(options.is_workflow for options in _TASKS.get(app).get(lock_name, {}).values())


def _check_agreement(first: LockOptions, second: LockOptions) -> None:
    both = (
        f"The tasks {first.task_name} and {second.task_name} share the lock_name "
        f"{shorten(first.lock_name)}"
    )
    if first.lock_headers != second.lock_headers:
        raise ConfigurationError(
            f"{both}, but have different lock_headers ({first.lock_headers} and "
            f"{second.lock_headers}), so they would not keep each other out. Give them the same "
            "lock_headers"
        )
    if not _can_have_one_key(first, second):
        raise ConfigurationError(
            f"{both}, but would not keep each other out, because the first locks on "
            f"{_shown_arguments(first)}, and the second on {_shown_arguments(second)}. Give each "
            "of them lock_args that name the same values in the same order, or lock_args=() for "
            "one lock for all their calls"
        )
    if first.lock_rate and second.lock_rate and _rate(first) != _rate(second):
        raise ConfigurationError(
            f"{both}, but have different values for lock_rate ({_shown_rate(first)} and "
            f"{_shown_rate(second)}), so one could exceed the other's quota. Give them the same "
            "rate or the same callable. For a quota of its own, a task can take the lock of a "
            "further task for each request: with quota.lock(): ..."
        )


def _can_have_one_key(first: LockOptions, second: LockOptions) -> bool:
    names = _names_in_key(first)
    other_names = _names_in_key(second)
    if names is not None and other_names is not None:
        return set(names) == set(other_names)
    if names is not None or other_names is not None:
        return False
    one = first.effective_lock_args or ()
    other = second.effective_lock_args or ()
    return callable(one) or callable(other) or len(one) == len(other)


def _names_in_key(options: LockOptions) -> Sequence[str] | None:
    """The names that are part of the lock key; ``None`` if that is only a list of values."""
    if options.lock_args is not None or callable(options.lock_idempotency_key):
        return None
    return options.lock_idempotency_key or options.parameters.names


def _shown_arguments(options: LockOptions) -> str:
    chosen = options.effective_lock_args
    if callable(chosen):
        return "what a callable returns"
    if options.lock_args is None:
        return f"({', '.join(chosen or options.parameters.names)}) without lock_args"
    return f"lock_args={chosen}"


def _rate(options: LockOptions) -> object:
    return options.lock_rate if callable(options.lock_rate) else options.terms.rates


def _shown_rate(options: LockOptions) -> str:
    rate = options.lock_rate
    return getattr(rate, "__name__", "a callable") if callable(rate) else repr(rate)
