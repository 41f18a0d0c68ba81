"""What a log may show of a call's arguments. Callers hide secrets with Celery's ``argsrepr``."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from celery.utils.saferepr import saferepr

#: Where Celery cuts its own texts by default. An app that cuts them sooner may mean to hide more.
_USUAL_LENGTH = 1024


def chosen_reprs(fields: Mapping[str, Any], args: Any, kwargs: Any) -> dict[str, Any]:
    """The ``argsrepr`` and ``kwargsrepr`` in a message's fields, unless they are Celery's own."""
    chosen = {}
    for name, value in (("argsrepr", args), ("kwargsrepr", kwargs)):
        text = fields.get(name)
        if text is not None and _bare(str(text)) != _bare(saferepr(value, _USUAL_LENGTH)):
            chosen[name] = text
    return chosen


def _bare(text: str) -> str:
    """The text without what JSON changes on the way: tuples become lists, and keys get quotes."""
    return re.sub(r"[][(),']", "", text)


def arguments_for_log(fields: Mapping[str, Any], args: Any, kwargs: Any) -> tuple[Any, Any]:
    """Those texts, or else the whole arguments. With Celery's short ones, a call cannot be sent."""
    chosen = chosen_reprs(fields, args, kwargs)
    return chosen.get("argsrepr", args), chosen.get("kwargsrepr", kwargs)
