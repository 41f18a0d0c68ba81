"""What a worker answers when ``celery singleton`` asks it.

The store knows only the first of the runs that a worker has parked for a lock. And only the worker
knows what its settings really are.
"""

from __future__ import annotations

import socket
from typing import Any

from .diagnostics import setup_of
from .received import bodies_of, parents_of, request_of
from .waiting.parking import parking_of

#: The remote command for all questions. All earlier releases have it too. If they do not know a
#: question, they answer without an error.
COMMAND = "singleton_parked"


def add_remote_command() -> None:
    """Register the inspect command with which ``celery singleton`` queries this worker."""
    from celery.worker.control import Panel, inspect_command  # only workers need it

    if COMMAND not in Panel.data:
        inspect_command(name=COMMAND, visible=False)(_answer)


def _answer(
    state: Any, task_id: str = "", key: str = "", number: int = 0, probe: str = "", **_: Any
) -> dict[str, Any]:
    """Answer one question of ``celery singleton``. The arguments that are given select it.

    - ``probe``, the key of a lock that the asking process holds: what are this worker's settings?
    - ``task_id``: where does this run wait here, what is its limit, and which runs have led to it?
    - ``key`` and ``number``: how many runs wait here for this lock before that place?
    """
    if probe:
        return {"setup": setup_of(state.app, state.consumer.controller, probe)}
    parking, request = parking_of(state.consumer), request_of(task_id)
    if not task_id:
        return {"ahead": parking.ahead_of(key, number)} if parking else {}
    answer = parking.place_of(task_id) if parking else {}
    if request:
        parents = parents_of(request)
        answer.update(parents=parents, root=request.root_id, bodies=list(bodies_of(parents)))
        answer["lock_limit"] = getattr(request, "lock_limit", None)  # a plain task has none
    return {**answer, "host": socket.gethostname()}
