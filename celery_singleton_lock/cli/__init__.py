"""``celery -A proj singleton``: who holds a lock, why a run does not run, and what to do about it.

Celery imports this with each of its commands, workers included: what a verb needs beyond click is
imported when it runs.
"""

from __future__ import annotations

from typing import Any

import click

from .discarding import discard, requeue
from .doctor import doctor
from .holder import holder
from .limiting import limit
from .listing import list_
from .pausing import pause, resume
from .release import release
from .why import why


@click.group()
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


for verb in (list_, why, holder, release, pause, resume, limit, discard, requeue, doctor):
    singleton.add_command(verb)
