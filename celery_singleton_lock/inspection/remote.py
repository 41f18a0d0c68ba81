"""Asks the broker and the workers, without waiting long for one that is down or hangs."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from contextvars import ContextVar, copy_context
from typing import Any, TypeVar

from celery.exceptions import CeleryCommandException
from celery.platforms import EX_UNAVAILABLE
from kombu.exceptions import OperationalError

from ..errors import Holder
from ..text.escaping import escape
from ..worker.remote_command import broadcast, may_use_broker, why_no_remote_control

T = TypeVar("T")

#: True where the broker is known to be down or to hang, so that nobody waits for it again.
IS_BROKER_DOWN = ContextVar("IS_BROKER_DOWN", default=False)


def call_with_timeout(question: Callable[[], T], seconds: float) -> Future[T]:
    """Ask in a thread, because kombu waits for ever for a broker that hangs.

    The future is not ``done()`` if no answer came in time.
    """
    answer = Future[T]()

    def ask() -> None:
        try:
            answer.set_result(question())
        except Exception as error:  # noqa: BLE001 -- result() raises it again
            answer.set_exception(error)

    thread = threading.Thread(target=copy_context().run, args=[ask], daemon=True)
    thread.start()
    thread.join(seconds)
    return answer


@contextmanager
def connected(app: Any) -> Iterator[Any]:
    """Yield a connection to the broker. Retries only once, so that a command fails fast.

    It stays closed if commands have to leave this broker alone.

    Raises:
        CeleryCommandException: The broker is down, or refuses us.
    """
    if IS_BROKER_DOWN.get():
        raise CeleryCommandException("The broker is unreachable", exit_code=EX_UNAVAILABLE)
    with app.connection_for_write() as connection:
        of_transport = (*connection.connection_errors, *connection.channel_errors)
        # Some transports count KeyError among their errors. Here, it would be a fault of ours.
        errors = (
            OperationalError,
            OSError,
            *(error_class for error_class in of_transport if error_class is not KeyError),
        )
        try:
            if may_use_broker(app):
                connection.ensure_connection(max_retries=1, interval_start=0)
            yield connection
        except errors as error:
            is_down = isinstance(error, (OperationalError, OSError))
            message = f"The broker {'is unreachable' if is_down else 'returned an error'}: {error}"
            raise CeleryCommandException(
                escape(message).rstrip("."), exit_code=EX_UNAVAILABLE
            ) from error


def ask_workers(
    app: Any, command: str, seconds: float, workers: Sequence[str] | None = None, **arguments: Any
) -> dict[str, Any]:
    """What workers answer to a command, by node name; those that do not answer are left out.

    Without remote control, that is all of them.

    Args:
        app: The app.
        command: The name of an ``inspect`` command: one of Celery's, or ours.
        seconds: How long to wait. With ``workers``, only until all of these have answered.
        workers: Node names; by default all.
        arguments: The arguments of the command.

    Raises:
        CeleryCommandException: The broker is down.
    """
    is_for_nobody = workers is not None and not workers
    if is_for_nobody or why_no_remote_control(app):
        return {}  # also if the broker is down
    with connected(app) as connection:
        if seconds < 1 and hasattr(connection.transport, "brpop_timeout"):
            # If a worker is silent, kombu waits for its last BRPOP, by default for a whole second.
            connection.default_channel.brpop_timeout = max(seconds / 5, 0.01)
        return broadcast(app, connection, command, seconds, workers, arguments)


def is_any_worker_running(app: Any, seconds: float) -> bool | None:
    """Whether a worker responds; ``None`` if none can be asked. It takes the whole ``seconds``."""
    if why_no_remote_control(app):
        return None
    try:
        return bool(ask_workers(app, "active_queues", seconds))
    except CeleryCommandException:  # the broker is down
        return None


def fetch_arguments(app: Any, holders: Iterable[Holder | None], seconds: float) -> dict[str, str]:
    """Task id → the arguments of its run, as its worker shows them, which respects ``argsrepr``."""
    workers = [
        holder.worker for holder in holders if holder and holder.task_id and holder.state == "held"
    ]
    answers = ask_workers(app, "active", seconds, workers, safe=True)
    runs = (run for runs in answers.values() if isinstance(runs, list) for run in runs)
    return {run["id"]: f"{run['args']} {run['kwargs']}" for run in runs}
