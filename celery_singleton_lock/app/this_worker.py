"""What each process of a worker knows about that worker, whether it was forked or spawned."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from ..celery_glue.state import StateKey


@dataclass
class ThisWorker:
    """The main process fills this in before its pool starts. Outside a worker, it stays empty."""

    #: Its node name.
    name: str = ""
    #: The values of ``--time-limit`` and ``--soft-time-limit``.
    default_limits: tuple[float | None, float | None] = None, None
    #: What follows ``celery -A``, for the threads that cannot see the command line.
    app_name: str = ""
    #: Function, as "module:name" → its arguments after the app.
    child_setup: dict[str, tuple[object, ...]] = field(default_factory=dict)


#: Of an app.
THIS_WORKER = StateKey(ThisWorker)


def call_in_spawned_children(app: Any, function: Callable[..., None], *args: object) -> None:
    """Have each spawned pool process call ``function(app, *args)``, to get what a fork inherits."""
    # By name, so that the child imports its module only after the user's modules.
    THIS_WORKER.get(app).child_setup[f"{function.__module__}:{function.__name__}"] = args
