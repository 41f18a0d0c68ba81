"""Reads the values of ``lock_limit`` and ``lock_rate``, as users write them."""

from __future__ import annotations

import math
import re
from typing import Any

from ..errors import ConfigurationError
from ..locking.stores.terms import MOST_STARTS, UNLIMITED, Rate

#: The longest time in seconds that an option can say. Longer ones are mistakes, and break the
#: arithmetic of servers and threads.
LONGEST = 366 * 24 * 3600.0
#: The highest ``lock_limit``. One script may have to look at each seat, and Redis waits for it.
HIGHEST_LIMIT = 10_000
#: How many rates one task can have. Each costs a command at each start.
MOST_RATES = 8

_UNITS = {
    "ms": 0.001,
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1.0),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), 60.0),
    **dict.fromkeys(("h", "hr", "hrs", "hour", "hours"), 3600.0),
    **dict.fromkeys(("d", "day", "days"), 86_400.0),
}
_NUMBER = r"[0-9]+(?:\.[0-9]*)?|\.[0-9]+"
_RATE = re.compile(rf"\s*({_NUMBER})\s*(?:(?:/|\sper\s)\s*({_NUMBER})?\s*([A-Za-z]+))?\s*")
_SPELLINGS = 'such as "100/m", "10/6s" or "5000/d", or a tuple of them'


def parse_limit(value: Any, origin: str, may_be_infinite: bool = False) -> int:
    """A user's ``lock_limit``, checked; 1 if it is not set. ``origin`` names it in an error."""
    if value is None:
        return 1
    is_number = isinstance(value, int) and not isinstance(value, bool)
    if is_number and 1 <= value <= HIGHEST_LIMIT:
        return int(value)
    if may_be_infinite and isinstance(value, float) and value == math.inf:
        return UNLIMITED
    advice = ""
    if isinstance(value, str) and "/" in value:
        advice = f". That looks like a rate: use lock_rate={value!r}"
    elif isinstance(value, str) and value.strip().isdecimal():
        advice = f". Use lock_limit={value.strip()}, or convert the string with int()"
    elif is_number and value == 0:
        advice = ". To stop the task from starting for a while, run `celery singleton pause`"
    raise ConfigurationError(
        f"{origin} must be a whole number from 1 to {HIGHEST_LIMIT}, not {value!r}{advice}"
    )


def parse_rates(value: Any, origin: str, may_be_empty: bool = False) -> tuple[Rate, ...]:
    """A user's ``lock_rate``, checked, the shortest period first. ``origin`` names it in errors."""
    is_several = isinstance(value, (tuple, list)) and not isinstance(value, Rate)
    several = value if is_several else (value,)
    if not (several or may_be_empty) or len(several) > MOST_RATES:
        raise ConfigurationError(f"{origin} must have 1 to {MOST_RATES} rates, not {len(several)}")
    if len(several) > 1 and not all(isinstance(item, (str, Rate)) for item in several):
        # (100, 60) surely does not mean 100 a second and 60 a second.
        raise ConfigurationError(f"{origin} must be a string {_SPELLINGS}, not {value!r}")
    rates = {_parse_rate(item, origin) for item in several}
    return tuple(sorted(rates, key=lambda rate: (rate.period, rate.starts)))


def _parse_rate(value: Any, origin: str) -> Rate:
    """One rate. As in Celery's ``rate_limit``, a number without a period is for one second."""
    text = f"{value.starts}/{value.period:f}s" if isinstance(value, Rate) else value
    text = str(text) if isinstance(text, (int, float)) else text
    found = _RATE.fullmatch(text) if isinstance(text, str) else None
    unit = _UNITS.get((found[3] or "s").lower()) if found else None
    if not (found and unit) or found[3] == "M":  # that may well mean a month
        raise ConfigurationError(f"{origin} must be a string {_SPELLINGS}, not {value!r}")
    starts, period = float(found[1]), float(found[2] or 1) * unit
    if 0 < starts < 1:  # "0.5/s" is a start every two seconds
        starts, period = 1.0, period / starts
    advice = ""
    if starts == 0:
        advice = "To stop the task from starting for a while, run `celery singleton pause`"
    elif starts > MOST_STARTS:
        advice = (
            f"Redis records every start, so a rate can allow at most {MOST_STARTS} per period. "
            "Use a shorter period"
        )
    elif not starts.is_integer():
        advice = (
            'Use a whole number of starts and a longer period, such as "5/2s" instead of "2.5/s"'
        )
    elif not 0.001 <= period <= LONGEST:
        advice = "The period must be between a millisecond and a year"
    if advice:
        raise ConfigurationError(f"{origin} is {value!r}. {advice}")
    return Rate(int(starts), math.ceil(round(period * 1000, 6)) / 1000)
