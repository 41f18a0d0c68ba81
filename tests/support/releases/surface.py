"""What programs see of the package, one fact a line: ``python -m support.releases.surface``.

It tells of whichever release Python imports there. A line is one of these::

    celery_singleton_lock.Holder(task_id, worker, pid, since, fencing_token, state=None)
    celery_singleton_lock.Holder.pid
    task option lock_ttl by default: 30.0

The first can be called like this. The second is there. The third has that value behind the colon.

``--all`` also tells what classes inherit from Celery, Django and Python. A record leaves that out,
because it differs between their versions.
"""

from __future__ import annotations

import inspect
import re
import sys
import traceback
from abc import ABC
from collections.abc import Callable, Container, Iterable, Iterator, Set
from dataclasses import is_dataclass
from importlib import import_module
from types import FunctionType
from typing import Any

from support.releases.released import imported

PACKAGE = "celery_singleton_lock"
_BASE = f"{PACKAGE}.locking.stores.base"
#: The modules of those base classes of MemoryStore that programs do not know of.
_INTERNAL_BASES = tuple(
    f"{PACKAGE}.locking.stores.{name}" for name in ("memory_", "limits", "operations", "workflows")
)
#: What only our own stores have, for our own features. It may change with any release.
_INTERNAL_MEMBERS = re.compile(
    r"Store\.(back_off|(set|end)_override|limits|report_steps|stop_steps|workflows|run_operations?"
    r"|admit|knows_(operations|overrides|workflows))$"
)
#: Where the docs have people import from, and which names: none for all that ``__all__`` names.
#: The last three are for a store of one's own, as MemoryStore uses them.
PUBLIC: dict[str, str] = {
    PACKAGE: "",
    f"{PACKAGE}.testing": "",
    f"{PACKAGE}.errors": """ConfigurationError Holder KeyDerivationError LeaseLostError
        LockHeldError SingletonError StoreError""",
    f"{PACKAGE}.signals": """LockEvent OutageEvent lease_lost lock_acquired lock_refused
        lock_released outage_began outage_ended""",
    f"{PACKAGE}.task": "SingletonTask",
    f"{PACKAGE}.django": "DjangoSingletonTask",
    f"{PACKAGE}.apps": "SingletonConfig",
    f"{PACKAGE}.prometheus": "count_locks watch_locks",
    f"{PACKAGE}.locking.keys": "lock_told_by",
    _BASE: """LockStore Acquisition Claim Claimant Generation LockRequest LockStatus Mark Parked
        ParkedRun Place Reservation Reserved Waiter WrongSpellingError is_same_call
        NO_HOLDER UNSTORED UNSURE DUE_FOR FOLLOW_UP_FOR HANDED_OVER_FOR MOST_PASSES
        MOST_PASSES_IN_ALL NEWEST_LIVES PLACE_LIVES SERVED_LIVES""",
    f"{PACKAGE}.locking.stores.memory": "MemoryStore",
}
if imported().has_limits:
    PUBLIC[_BASE] += " Seat limit_in announced_in ANNOUNCED_WITHIN"
if imported().has_dozes:
    PUBLIC[_BASE] += " Doze ROUSED"
if imported().has_task_pauses:
    PUBLIC[f"{PACKAGE}.locking.keys"] += " wildcard_of"
if imported().has_debouncing:
    PUBLIC[_BASE] += " DelayedCall MOST_COUNTDOWNS"
#: Programs get these from the package, and do not make them.
MADE_BY_US = ("Lock", "Locks")
#: Of what Celery's classes have too, what the docs have programs call on ours.
CALLED = {
    "AsyncResult",
    "apply",
    "apply_async",
    "apply_async_on_commit",
    "delay_on_commit",
    "retry",
}
#: Methods that programs call through syntax.
SYNTAX = ("__enter__", "__exit__", "__iter__")


def facts(is_everything: bool) -> list[str]:
    """The facts about the package that Python imports here, sorted."""
    found = {*_of_modules(is_everything)}
    for head, tell in _tellers().items():
        try:
            found.update([head, *tell()])
        except Exception as error:  # noqa: BLE001 - stands for all that it would have told
            traceback.print_exc()
            found.add(f"{head}: {error!r}")
    return sorted(found)


def _tellers() -> dict[str, Callable[[], Iterator[str]]]:
    try:
        from support.releases.surface_in_use import TELLERS
    except ImportError:  # it uses names that are gone
        traceback.print_exc()
        return {}
    return TELLERS


def _of_modules(is_everything: bool) -> Iterator[str]:
    told: dict[type, str] = {}
    for module_name, names in PUBLIC.items():
        try:
            module = import_module(module_name)
        except ImportError:
            traceback.print_exc()
            continue
        yield module_name
        for name in names.split() or module.__all__:
            path = f"{module_name}.{name}"
            is_exported = name in getattr(module, "__all__", [name])  # so that * finds it too
            member = getattr(module, name, None) if is_exported else None
            if isinstance(member, FunctionType):
                yield f"{path}{_signature(member)}"
            elif member is not None:
                yield path
            if isinstance(member, type) and member in told:
                yield f"{path} is the same as: {told[member]}"
            elif isinstance(member, type):
                members = _all_names(member) if is_everything else _own_names(member, told)
                bases = member.__mro__[1:] if is_everything else _own_bases(member)
                told[member] = path
                yield from _of_class(path, member, members, bases)


def _of_class(path: str, cls: type, members: set[str], bases: Iterable[type]) -> Iterator[str]:
    if path.count(".") == 1:
        yield f"{path} in pickles and result backends: {cls.__module__}.{cls.__qualname__}"
    for base in bases:
        yield f"{path} is a {base.__module__}.{base.__qualname__}"
    makers = (owner for owner in cls.__mro__ if {"__init__", "__new__"} & vars(owner).keys())
    if _is_ours(next(makers)) and cls.__name__ not in MADE_BY_US:
        yield f"{path}{_signature(cls)}"
    for name in members:
        is_internal = name.startswith("_") or _INTERNAL_MEMBERS.search(f"{path}.{name}")
        if not is_internal or name in SYNTAX:
            yield _of_member(path, name, inspect.getattr_static(cls, name, None))


def _all_names(cls: type) -> set[str]:
    return {*dir(cls), *(name for owner in cls.__mro__ for name in _fields(owner))}


def _own_names(cls: type, told: Container[type]) -> set[str]:
    """What the class adds to those that were told of, and to Celery's and Python's.

    Fields of plain data are left out too, because they are parameters.
    """
    found: set[str] = set()
    for owner in cls.__mro__:
        if _is_ours(owner) and owner not in told:
            is_data = is_dataclass(owner) or issubclass(owner, tuple)
            found |= vars(owner).keys() - _fields(owner) if is_data else {*vars(owner)}
            found |= set() if is_data else {*_fields(owner)}
    theirs = {name for owner in cls.__mro__ if not _is_ours(owner) for name in vars(owner)}
    return found - (theirs - CALLED)


def _fields(cls: type) -> Set[str]:
    return inspect.get_annotations(cls).keys()


def _own_bases(cls: type) -> Iterator[type]:
    """Its bases in this package, and what those derive from."""
    ours = [owner for owner in cls.__mro__ if _is_ours(owner)]
    for base in cls.__mro__[1:]:
        is_chosen = base in ours or any(base in owner.__bases__ for owner in ours)
        is_internal = base in ours and base.__module__.startswith(_INTERNAL_BASES)
        if is_chosen and not is_internal and base not in (object, ABC):
            yield base


def _of_member(path: str, name: str, member: Any) -> str:
    function = getattr(member, "__func__", member)
    if not isinstance(function, FunctionType) or name in SYNTAX:
        return f"{path}.{name}"
    return f"{path}.{name}{_signature(function, is_bound=not isinstance(member, staticmethod))}"


def _is_ours(cls: type) -> bool:
    return cls.__module__.partition(".")[0] == PACKAGE


def _signature(member: Any, is_bound: bool = False) -> str:
    parameters = list(inspect.signature(member).parameters.values())[is_bound:]
    return str(
        inspect.Signature(
            [
                one.replace(annotation=one.empty, default=_shown(one.default, one.empty))
                for one in parameters
            ]
        )
    )


def _shown(default: Any, empty: Any) -> Any:
    """The default, or ``Ellipsis`` for a function, and for a sentence."""
    is_text = isinstance(default, str) and " " in default
    is_literal = default is None or isinstance(default, (bool, int, float, str, tuple))
    return default if (is_literal and not is_text) or default is empty else ...


if __name__ == "__main__":
    print("\n".join(facts(is_everything="--all" in sys.argv)))
