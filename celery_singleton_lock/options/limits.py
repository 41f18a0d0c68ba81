"""Reads the values of ``lock_limit`` and ``lock_rate``, and durations, as users write them."""

from __future__ import annotations

import math
import re
from functools import lru_cache
from typing import Any

from ..errors import ConfigurationError
from ..locking.stores.terms import MOST_STARTS, UNLIMITED, Rate
from ..text.escaping import as_choice, short_repr, strip_quotes
from ..text.loggers import get_logger

logger = get_logger(__name__)

#: The longest time in seconds that an option can say. Longer ones are mistakes, and break the
#: arithmetic of servers and threads.
LONGEST = 366 * 24 * 3600.0
#: The highest ``lock_limit``. One script may have to look at each seat, and Redis waits for it.
HIGHEST_LIMIT = 10_000
#: How many rates one task can have. Each costs a command at each start.
MOST_RATES = 8
#: The ways to say that there is no limit.
INFINITE = (math.inf, "inf", "infinity", "math.inf", "unlimited")

_UNITS = {
    "ms": 0.001,
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1.0),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), 60.0),
    **dict.fromkeys(("h", "hr", "hrs", "hour", "hours"), 3600.0),
    **dict.fromkeys(("d", "day", "days"), 86_400.0),
    **dict.fromkeys(("w", "wk", "week", "weeks"), 604_800.0),
}
_NUMBER = r"\d+(?:\.\d*)?|\.\d+"
_SPAN = re.compile(rf"({_NUMBER})\s*([A-Za-z]*)[\s,]*")
_RATE = re.compile(rf"({_NUMBER})(?:(?:\s*/|\s+per\s)\s*(?:({_NUMBER})\s*)?([A-Za-z]+))?")
_LIKE_THOUSANDS = re.compile(r"(?<![\d.])([1-9]\d{0,2})\.(\d{3})(?!\d)")
_EXAMPLES = 'such as "100/m", "10/6s" or "5000/d"'
_SPELLINGS = f"{_EXAMPLES}, or a tuple of them"


def read_duration(text: str) -> float | None:
    """The seconds in ``90``, ``1.5m``, ``1h 30m`` or ``2 weeks``; ``None`` for any other text."""
    text = strip_quotes(text)
    parts = _SPAN.findall(text)
    if not parts or _SPAN.sub("", text):
        return None
    # A number without a unit has to stand alone, because "1,000" and "1h 30" are ambiguous.
    default_unit = "s" if len(parts) == 1 else ""
    seconds = sum(float(number) * _unit(unit or default_unit) for number, unit in parts)
    return None if math.isnan(seconds) else seconds


@lru_cache(maxsize=256)  # to warn only once, although a callable may return it for each call
def warn_of_thousands(*texts: str) -> None:
    """Warn of a number such as 5.000, with which much of Europe means 5000.

    ``texts`` are all parts of one value, so that pasting the correction loses none of them.
    """
    written = repr(texts[0] if len(texts) == 1 else texts)
    if found := _LIKE_THOUSANDS.search(written):
        logger.warning(
            "The dot in %s is a decimal point, so that is %g. If you mean thousands, write %s",
            written,
            float(found[0]),
            _LIKE_THOUSANDS.sub(r"\1\2", written),
        )


def _unit(name: str) -> float:
    """The seconds in a unit of time; NaN if it is unknown, or is "M", which may mean a month."""
    return math.nan if name == "M" else _UNITS.get(name.lower(), math.nan)


def as_count(value: Any) -> Any:
    """The whole number in a text such as ``" 3"``, or else what :func:`as_choice` makes of it."""
    word = as_choice(value)
    return int(word) if isinstance(word, str) and word.isdecimal() and len(word) < 20 else word


def parse_limit(value: Any, origin: str, may_be_infinite: bool = False) -> int:
    """A user's ``lock_limit``, checked; 1 if it is not set. ``origin`` names it in an error."""
    if value is None:
        return 1
    number = as_count(value)
    is_number = isinstance(number, int) and not isinstance(number, bool)
    if is_number and 1 <= number <= HIGHEST_LIMIT:
        return int(number)
    if may_be_infinite and isinstance(number, (float, str)) and number in INFINITE:
        return UNLIMITED
    advice = ""
    if isinstance(value, str) and "/" in value:
        advice = f". That looks like a rate: use lock_rate={short_repr(value)}"
    elif is_number and number == 0:
        advice = ". To stop the task from starting for a while, run `celery singleton pause`"
    raise ConfigurationError(
        f"{origin} must be a whole number from 1 to {HIGHEST_LIMIT}, "
        f"not {short_repr(value)}{advice}"
    )


def parse_rates(value: Any, origin: str, may_be_empty: bool = False) -> tuple[Rate, ...]:
    """A user's ``lock_rate``, checked, the shortest period first. ``origin`` names it in errors."""
    is_several = isinstance(value, (tuple, list)) and not isinstance(value, Rate)
    several = value if is_several else (value,)
    is_missing = not several and not may_be_empty
    if is_missing or len(several) > MOST_RATES:
        raise ConfigurationError(f"{origin} must have 1 to {MOST_RATES} rates, not {len(several)}")
    if len(several) > 1 and not all(isinstance(item, (str, Rate)) for item in several):
        # (100, 60) surely does not mean 100 a second and 60 a second.
        raise ConfigurationError(f"{origin} must be a string {_SPELLINGS}, not {short_repr(value)}")
    if any(isinstance(item, str) for item in several):
        warn_of_thousands(*(item if isinstance(item, str) else _spelled(item) for item in several))
    rates = {_parse_rate(item, origin, _SPELLINGS) for item in several}
    return tuple(sorted(rates, key=lambda rate: (rate.period, rate.starts)))


def parse_rate_flag(text: str) -> Rate:
    """The value of one ``--rate``. Its hints name no tuple, which the flag does not take."""
    warn_of_thousands(text)
    return _parse_rate(text, "--rate", _EXAMPLES)


def _spelled(rate: Rate) -> str:
    return f"{rate.starts}/{rate.period:f}s"


def _parse_rate(value: Any, origin: str, spellings: str) -> Rate:
    """One rate. As in Celery's ``rate_limit``, a number without a period is for one second."""
    text = _spelled(value) if isinstance(value, Rate) else value
    if type(text) is int:  # str() refuses a huge one
        text = short_repr(text)
    if isinstance(text, (int, float)):
        text = str(text)
    found = _RATE.fullmatch(strip_quotes(text)) if isinstance(text, str) else None
    if not found or math.isnan(unit := _unit(found[3] or "s")):
        raise ConfigurationError(f"{origin} must be a string {spellings}, not {short_repr(value)}")
    starts = float(found[1])
    period = float(found[2] or 1) * unit
    if 0 < starts < 1:  # "0.5/s" is a start every two seconds
        period /= starts
        starts = 1.0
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
        raise ConfigurationError(f"{origin} is {short_repr(value)}. {advice}")
    return Rate(int(starts), math.ceil(round(period * 1000, 6)) / 1000)
