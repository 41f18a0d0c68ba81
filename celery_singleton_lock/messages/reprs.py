"""What a log may show of a call's arguments. Callers hide secrets with Celery's ``argsrepr``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from celery.utils.saferepr import saferepr

#: Where Celery cuts its own texts by default. An app that cuts them sooner may mean to hide more.
_USUAL_LENGTH = 1024


def chosen_reprs(fields: Mapping[str, Any], args: Any, kwargs: Any) -> dict[str, Any]:
    """The ``argsrepr`` and ``kwargsrepr`` in a message's fields, unless they are Celery's own."""
    # JSON has made a list of the tuple that delay() sends.
    as_sent = [args, tuple(args)] if isinstance(args, list) else [args]
    chosen = {}
    for name, spellings in (("argsrepr", as_sent), ("kwargsrepr", [kwargs])):
        usual = (saferepr(value, _USUAL_LENGTH) for value in spellings)
        if fields.get(name) is not None and fields[name] not in usual:
            chosen[name] = fields[name]
    return chosen


def arguments_for_log(fields: Mapping[str, Any], args: Any, kwargs: Any) -> tuple[Any, Any]:
    """Those texts, or else the whole arguments. With Celery's short ones, a call cannot be sent."""
    chosen = chosen_reprs(fields, args, kwargs)
    return chosen.get("argsrepr", args), chosen.get("kwargsrepr", kwargs)
