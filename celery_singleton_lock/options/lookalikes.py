"""Finds attributes and settings that look like options of the lock, but do nothing.

They are legal, because a task may have attributes of its own, and an app settings of its own. So a
worker only warns about them when it starts. A name that can only be a mistake is an error when
Celery binds the task; see :mod:`.names`.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from difflib import get_close_matches
from functools import partial
from types import FunctionType
from typing import Any

from ..internals import is_of_package
from .names import ATTRIBUTES, GIVEN, LATER_OPTIONS, SETTINGS, setting_name

#: Option of another package → that package, and what does the same here.
_OF_OTHERS: Mapping[str, tuple[str, str]] = {
    "unique_on": ("celery-singleton", "lock_args, with on_conflict"),
    "raise_on_duplicate": ("celery-singleton", 'on_conflict="fail"'),
    "lock_expiry": ("celery-singleton", "lock_min_hold_from_start, or nothing"),
    "once": ("celery-once", "lock_scope, lock_args and on_conflict"),
    "heimdall": ("celery-heimdall", "lock_scope, lock_args and on_conflict"),
}
#: What else people call an option, or a word of one.
_OTHER_NAMES = {
    "on_duplicate": "on_conflict",
    "on_locked": "on_conflict",
    "concurrency": "lock_limit",
}
_OTHER_WORDS = {
    **dict.fromkeys(("key", "keys", "by", "arg"), "args"),
    **dict.fromkeys(("expires", "expire", "duration"), "ttl"),
    **dict.fromkeys(("limits", "concurrency", "slots", "seats"), "limit"),
    "policy": "conflict",
}
#: A name of several words is about the lock if it has one of these.
_ABOUT_LOCKS = {"lock", "conflict", "lease"}


def warnings_of_idle_options(
    app: Any, tasks: Sequence[Any], join_names: Callable[[Sequence[Any]], str]
) -> Iterator[str]:
    """One warning for each attribute or setting that looks like a lock option but does nothing.

    Args:
        app: The app.
        tasks: The tasks that take locks.
        join_names: Makes the names of some tasks into a part of a sentence.
    """
    tasks_by_attribute = defaultdict(list)
    for task in tasks:
        for name in _own_names(type(task)):
            tasks_by_attribute[name].append(task)
    for name, its_tasks in tasks_by_attribute.items():
        if advice := _meant_by(name):
            yield f"{name} of {join_names(its_tasks)} has no effect on the lock. {advice}"
    yield from _on_settings(app)


def _own_names(task_class: type) -> Iterator[str]:
    """The public attributes that the user has set on a task, without methods and our options."""
    seen: set[str] = set()
    for owner in task_class.__mro__:
        if is_of_package(owner, "celery", "celery_singleton_lock", "builtins"):
            continue
        for name, value in vars(owner).items():
            if name not in seen and not name.startswith("_") and not _is_method(owner, name):
                seen.add(name)
                if value is not None and name not in (GIVEN, *ATTRIBUTES):
                    yield name


def _is_method(owner: type, name: str) -> bool:
    """Whether this attribute is a method or a property, and not a value like ``rate=by_plan``."""
    value = vars(owner)[name]
    if type(value) is staticmethod:
        return getattr(value.__func__, "__qualname__", "") == f"{owner.__qualname__}.{name}"
    if type(value) is FunctionType:
        code = value.__code__
        is_defined_there = value.__qualname__.startswith(f"{owner.__qualname__}.")
        return code.co_varnames[:1] == ("self",) or (
            is_defined_there and code.co_name != "<lambda>"
        )
    return hasattr(type(value), "__get__") and type(value) is not partial


def _meant_by(name: str) -> str:
    """A sentence that suggests the option to use for ``name``; empty if it resembles none."""
    if name in _OF_OTHERS:
        package, option = _OF_OTHERS[name]
        return f"It is an option of {package}. With this package, use {option}"
    like = option_like(name)
    return f"Did you mean {like}?" if like else ""


def option_like(name: str) -> str | None:
    """The option that shares its words with ``name``, or ``None``.

    For example, ``lock_timeout`` gives ``lock_wait_timeout``, ``conflict`` gives ``on_conflict``,
    and ``lockTtl`` gives ``lock_ttl``.
    """
    snake = re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name).lower().removeprefix("singleton_")
    if snake in ATTRIBUTES:
        return snake
    if later := _later_option_like(snake):
        return later
    words = {_OTHER_WORDS.get(word, word) for word in snake.split("_")}
    words -= {"lock"} if "conflict" in words else set()
    if not words & _ABOUT_LOCKS or words == {"lock"}:
        return _OTHER_NAMES.get(snake)
    for option in (each for each in ATTRIBUTES if each not in LATER_OPTIONS):
        option_words = set(option.split("_"))
        if words <= option_words or (len(option_words) > 2 and option_words < words):
            return option
    return None


def _later_option_like(name: str) -> str | None:
    """The one of ``LATER_OPTIONS`` that ``name`` misspells, continues, or lacks the "lock_" of.

    Shared words would say too little: ``lock_wait`` and ``lock_max`` are not about debouncing.
    """
    full = name if name.startswith("lock_") else f"lock_{name}"
    if not name.startswith(("lock_", "deb")):  # date and rate_table are names of the user's own
        return full if full in LATER_OPTIONS else None
    near = get_close_matches(full, LATER_OPTIONS, n=1, cutoff=0.85)
    continued = [each for each in LATER_OPTIONS if name.startswith(each)]
    return next(iter(near), max(continued, key=len, default=None))


def _on_settings(app: Any) -> Iterator[str]:
    """Warnings for settings spelled so that they are not read: SINGLETON_LOCK_TTL, lock_ttl."""
    full_names = {name.removeprefix("singleton_"): name for name in SETTINGS}
    about_locks = {
        name: full_names[name] for name in full_names if set(name.split("_")) & _ABOUT_LOCKS
    }
    namespace = setting_name(app, "").lower()
    keys = [str(key) for key in app.conf]
    for key in keys:
        name = key.lower()
        short = name.removeprefix(namespace or "celery_")
        meant = next(
            (each for each in (name, short) if each in SETTINGS), about_locks.get(short, "")
        )
        if not meant:
            continue
        spelled = setting_name(app, meant)
        if key not in (spelled, meant) and spelled not in keys:
            yield f"The setting {key} has no effect. Rename it to {spelled}"
