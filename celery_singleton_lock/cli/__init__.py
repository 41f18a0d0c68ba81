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
    """Look at the locks of singleton tasks, and repair them.

    A LOCK is given as "list" shows it, as NAME:DIGEST, or as its whole key. All commands also
    take the name of a task or a lock, or its last part: "report" for "shop.report".
    """
    # For `_`: before 5.7, Celery passes the options that the app has added to all its commands.


for verb in (list_, why, holder, release, pause, resume, limit, discard, requeue, doctor):
    singleton.add_command(verb)
