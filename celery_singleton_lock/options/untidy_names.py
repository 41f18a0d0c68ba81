"""Warns of names that still have the quotes, white space or comment of a ``.env`` file.

Some loaders strip these and others do not, so two processes could use different locks. Other values
are tidied. But a name is part of lock keys, and those must not change with an upgrade.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

from ..text.escaping import short_repr, strip_quotes
from .lock_options import own_setting
from .names import declared_option, setting_name

_COMMENT = re.compile(r"(^|\s)#(\s|$)|\s#\D")
#: What ``str()`` and templates make of a variable that is not set.
_UNSET = "none", "null"


def warnings_on_untidy_settings(app: Any) -> Iterator[str]:
    """A warning for each such setting."""
    prefix = "singleton_key_prefix"
    headers = "singleton_lock_headers"
    yield from _warnings_on_names(
        own_setting(app, prefix), f"The setting {setting_name(app, prefix)}"
    )
    yield from _warnings_on_headers(
        own_setting(app, headers), f"The setting {setting_name(app, headers)}"
    )
    if own_setting(app, "singleton_store_url"):
        return
    for name in "result_backend_transport_options", "broker_transport_options":
        options = app.conf.get(name) or {}
        origin = f"The global_keyprefix in {setting_name(app, name)}"
        yield from _warnings_on_names(options.get("global_keyprefix"), origin)


def warnings_on_untidy_options(task_class: Any) -> Iterator[str]:
    """A warning for each such option of a task."""
    checks = {
        "lock_name": _warnings_on_names,
        "lock_args": _warnings_on_names,
        "lock_idempotency_key": _warnings_on_names,
        "lock_headers": _warnings_on_headers,
    }
    for option, check in checks.items():
        yield from check(declared_option(task_class, option), f"{option} of task {task_class.name}")


def _warnings_on_names(value: Any, origin: str) -> Iterator[str]:
    for text in _texts(value):
        if _has_stray_words(text) or strip_quotes(text) != text or not text.isprintable():
            yield _warning(text, origin)


def _warnings_on_headers(value: Any, origin: str) -> Iterator[str]:
    """Quotes and white space only separate these names, but each word counts as one."""
    for text in filter(_has_stray_words, _texts(value)):
        yield _warning(text, origin)


def _texts(value: Any) -> list[str]:
    values = value if isinstance(value, (list, tuple, set, frozenset)) else [value]
    return [text for text in values if isinstance(text, str)]


def _has_stray_words(text: str) -> bool:
    return bool(_COMMENT.search(text)) or text.lower() in _UNSET


def _warning(text: str, origin: str) -> str:
    return (
        f"{origin} is {short_repr(text)}, which looks like raw text from a .env file. It is used "
        "as it is, so a process that reads it without its quotes, white space or comment has "
        "different locks. Correct it in all processes at once, while no lock is held"
    )
