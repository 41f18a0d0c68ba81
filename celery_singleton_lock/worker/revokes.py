"""Releases what is kept for a run as soon as it is revoked.

Celery itself ends a revoked run only when the run is due.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any

from celery.utils.functional import maybe_list
from celery.worker import state as worker_state

from ..callers.databases import reopen_dropped_connections
from ..celery_glue.internals import before_request_lookups
from ..messages.delivery import running_consumer
from .base_request import BaseRequest
from .received import all_received, received, show_running_to_celery
from .revoke_record import get_revoke_record
from .waiting.parking import get_parking


def install_revoke_hooks() -> None:
    """Wrap Celery's remote commands that revoke runs, and its search for them by task id."""
    from celery.worker.control import Panel  # only workers need it

    if hasattr(Panel.data["revoke"], "singleton_own"):  # wrapped already
        return
    before_request_lookups(show_running_to_celery)
    for name, revoked in (
        ("revoke", _revoked_by_id),
        ("terminate", _revoked_by_id),
        ("revoke_by_stamped_headers", _revoked_by_stamp),
    ):
        command = Panel.data[name]
        Panel.data[name] = _with_cleanup(command, revoked)
        Panel.data[name].singleton_own = command


def _revoked_by_id(task_id: Any = None, **_: Any) -> list[BaseRequest]:
    """The requests with these task ids, which a remote command passes as ``task_id``."""
    return list(filter(None, map(received, maybe_list(task_id) or ())))


def _revoked_by_stamp(**_: Any) -> list[BaseRequest]:
    """The requests with a revoked stamp, by the rule that Celery applies when they are due."""
    revoked = {name: maybe_list(stamps) for name, stamps in worker_state.revoked_stamps.items()}

    def is_revoked(request: BaseRequest) -> bool:
        stamps = request.stamps or {}
        return any(
            stamp in (revoked.get(name) or ())
            for name in request.stamped_headers or ()
            for stamp in maybe_list(stamps.get(name)) or ()
        )

    return list(filter(is_revoked, all_received()))


def _with_cleanup(
    command: Callable[..., Any], revoked: Callable[..., list[BaseRequest]]
) -> Callable[..., Any]:
    """Wrap a revoke command, so that it also frees what is kept for the runs, and ends their wait.

    ``revoked`` takes the command's keyword arguments, and returns the requests that it revokes.
    """

    @wraps(command)
    def command_with_hook(state: Any, *args: Any, **kwargs: Any) -> Any:
        reopen_dropped_connections()  # Celery stores REVOKED
        # First, because a caller that sees REVOKED may send the call again at once.
        if revoked is _revoked_by_id and (record := get_revoke_record(state.consumer)):
            record.add(maybe_list(kwargs.get("task_id")) or ())
        answer = command(state, *args, **kwargs)
        for request in revoked(**kwargs):
            request.give_up()
            if parking := get_parking(running_consumer(request.app)):
                # On the way to the pool, Celery sees that the run is revoked, and acknowledges it.
                parking.send_without_lock(request)
        return answer

    return command_with_hook
