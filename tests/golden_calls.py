"""Calls whose lock keys are on record in ``tests/unit/locking/golden_keys.json``.

Run as a program, it prints the keys as this Python computes them. This module is not in
``support``, because its name is part of the recorded key of the enums.
"""

from __future__ import annotations

import inspect
import json
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum
from pathlib import Path
from typing import Any
from uuid import UUID

from celery_singleton_lock.locking.binding import Parameters
from celery_singleton_lock.locking.derivation import call_key


class Colour(Enum):
    RED = "red"
    BLUE = "blue"


class Size(str, Enum):
    SMALL = "small"


class Level(IntEnum):
    LOW = 1


def key(
    function: Any, *args: Any, lock_args: Any = None, name: str = "shop.buy", **kwargs: Any
) -> str:
    """The lock key of ``function(*args, **kwargs)``."""
    parameters = Parameters(inspect.signature(function))
    return call_key("singleton:", name, "shop.buy", parameters, lock_args, args, kwargs)


def of_value(value: Any) -> str:
    """The lock key of a call with one argument."""
    return key(lambda value: None, value)


def typed_key(value: Any) -> str:
    """The key that releases up to 0.6 had for such a call."""
    parameters = Parameters(inspect.signature(lambda value: None))
    return call_key("singleton:", "shop.buy", "shop.buy", parameters, None, (value,), {}, True)


def f(a, b=None):
    """A task with two parameters."""


def decrement(order_id, sku, quantity=1):
    """A task of which only one argument names the thing that is locked."""


def every_kind(a, /, b, c=3, *more, d, e="five", **rest):
    """One parameter of each kind, some with defaults."""


#: name → call. A key that changes here excludes nobody during a rolling deploy.
GOLDEN_CALLS: dict[str, Any] = {
    "no arguments": lambda: key(lambda: None),
    "positional": lambda: key(f, 1, "two"),
    "default": lambda: key(f, 1),
    "every kind": lambda: key(every_kind, 1, 2, 3, 4, d=5, x=[6]),
    "lock_args": lambda: key(decrement, 1, "anvil", lock_args=("sku",)),
    "lock_args empty": lambda: key(decrement, 1, "anvil", lock_args=()),
    "text": lambda: of_value("Grüße, 世界 😀 \x00"),
    "numbers": lambda: of_value([0, -1, 2**70, 1.5, 1e300, -0.0, float("inf"), True, None]),
    "mapping": lambda: of_value({"b": 1, "a": {"z": [], 1: None, None: 2, False: 3, 1.5: 4}}),
    "bytes": lambda: of_value([b"", b"\xff\x00"]),
    "datetime": lambda: of_value(datetime(2026, 11, 20, 21, 39, 36, 7)),
    "aware datetime": lambda: of_value(
        datetime(2026, 11, 20, tzinfo=timezone(timedelta(hours=-5, minutes=30)))
    ),
    "date": lambda: of_value(date(2026, 11, 20)),
    "time": lambda: of_value(time(21, 39, 36, 7)),
    "timedelta": lambda: of_value(timedelta(days=-1, microseconds=1)),
    "uuid": lambda: of_value(UUID(int=2**127 + 1)),
    "uuid up to 0.6": lambda: typed_key(UUID(int=2**127 + 1)),
    "digits": lambda: of_value(["17", "-17", "0", "007", "-0", "+1", "1.0", " 1", "\u0661"]),
    "digits up to 0.6": lambda: typed_key("17"),
    "decimal": lambda: of_value([Decimal("1.10"), Decimal("1E+2"), Decimal("-0")]),
    "sets": lambda: of_value([{3, 1, 2, "b", "a"}, frozenset({2.5})]),
    "enums": lambda: of_value([Colour.RED, Size.SMALL, Level.LOW]),
}


def golden() -> dict[str, str]:
    """All of them, as computed now."""
    return {name: call() for name, call in GOLDEN_CALLS.items()}


def on_record() -> dict[str, str]:
    """All of them, as releases have computed them."""
    record = Path(__file__).parent / "unit" / "locking" / "golden_keys.json"
    return json.loads(record.read_text("utf-8"))


if __name__ == "__main__":
    # As when it is imported, and not under the name __main__.
    import golden_calls

    print(json.dumps(golden_calls.golden(), indent=1))
