"""``celery -A proj singleton``: who holds a lock, why a run does not run, and what to do about it.

Celery imports this with each of its commands, workers included, so it imports no verb yet.
"""

from __future__ import annotations

from collections import UserDict
from pkgutil import resolve_name
from typing import Any

import click

#: Each verb → its module and its function.
_VERBS = {
    "discard": "discarding:discard",
    "doctor": "doctor:doctor",
    "holder": "holder:holder",
    "limit": "limiting:limit",
    "list": "listing:list_",
    "pause": "pausing:pause",
    "release": "release:release",
    "requeue": "discarding:requeue",
    "resume": "pausing:resume",
    "why": "why:why",
}


class _Verbs(UserDict[str, Any]):
    """The commands of the group. One that is given by its name is imported when it is used."""

    def __getitem__(self, name: str) -> Any:
        verb = self.data[name]
        return resolve_name(f"{__name__}.{verb}") if isinstance(verb, str) else verb


@click.group(commands=_Verbs(_VERBS))
def singleton(**_: Any) -> None:
    """Inspect and manage the locks of singleton tasks.

    Where a command takes a LOCK, pass it as "list" shows it (NAME:DIGEST), or pass its full key.
    Where it takes the name of a task or a lock, the last part is enough: "report" for
    "shop.report".

    \b
    Exit codes:
       0  success
       1  nothing was found or changed, or "doctor" found a problem
       2  wrong usage
      69  Redis or the broker is unreachable
    """  # noqa: D301 - click wants that character
    # For `_`: before 5.7, Celery passes the options that the app has added to all its commands.
