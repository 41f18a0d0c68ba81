"""What a record holds in place of what is never the same twice: times, ids, names of machines."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Any

#: Moments: µs since the epoch, as a number or as text; seconds; and ms, which are always to come.
US, US_TEXT, S, MS = "<now, µs>", "<now, µs, as text>", "<now, s>", "<in half a minute, ms>"

#: Up to 0.6, a lock with seats has shown when its oldest seat was taken with a leading zero.
PADDED_US_TEXT, MS_TEXT = "<now, µs, as text, after a 0>", "<in half a minute, ms, as text>"
_MOMENTS_IN_TEXTS = {r"1\d{15}": US_TEXT, r"01\d{15}": PADDED_US_TEXT, r"1\d{12}": MS_TEXT}

#: A workflow adds half a ms to the time of a step that has ended.
MS_AND_A_HALF = "<in half a minute, ms, and a half>"

#: Likewise, as a message id begins.
ID = "<now, µs, in 14 hex digits, and 18 random ones>"

_IN_TEXTS = {
    r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}": "<id>",
    r"\bpid \d+": "pid <pid>",
    r"\b20\d\d-\d\d-\d\d \d\d:\d\d:\d\d\+00:00": "<now>",
    r"^0[67][0-9a-f]{30}$": ID,
}


def steady(value: Any, names: Mapping[Any, str] = {}) -> Any:
    """The same without such. JSON in a text is unpacked, so that people can read it.

    Args:
        value: As JSON has it.
        names: Texts, also within others, and numbers; and what to write instead.
    """
    if isinstance(value, dict):
        found = {steady(name, names): steady(item, names) for name, item in value.items()}
        return dict(sorted(found.items()))
    if isinstance(value, (list, tuple)):
        return [steady(item, names) for item in value]
    if isinstance(value, str):
        return _steady_text(value, names)
    if isinstance(value, (int, float)) and not isinstance(value, bool):
        if value in names:
            return names[value]
        size = len(str(int(value)))
        if size == 13 and value % 1:
            return MS_AND_A_HALF
        return {10: S, 13: MS, 16: US}.get(size if str(value).startswith("1") else 0, value)
    return value


def _steady_text(text: str, names: Mapping[Any, str]) -> Any:
    if text.startswith('{"'):
        return steady(json.loads(text), names)
    for name, instead in names.items():
        text = text.replace(name, instead) if isinstance(name, str) else text
    for pattern, instead in _IN_TEXTS.items():
        text = re.sub(pattern, instead, text)
    moments = (
        moment for pattern, moment in _MOMENTS_IN_TEXTS.items() if re.fullmatch(pattern, text)
    )
    return next(moments, text)


def at(now: float, value: Any) -> Any:
    """The same with moments again, all of which are now."""
    if isinstance(value, dict):
        return {name: at(now, item) for name, item in value.items()}
    if isinstance(value, list):
        return [at(now, item) for item in value]
    us = int(now * 1_000_000)
    moments = {US: us, US_TEXT: str(us), S: now, MS: us // 1000 + 30_000}
    moments |= {PADDED_US_TEXT: f"0{us}", MS_TEXT: str(moments[MS])}
    moments[MS_AND_A_HALF] = moments[MS] + 0.5
    moments[ID] = f"{us:014x}{'5e' * 9}"
    return moments.get(value, value) if isinstance(value, str) else value
