"""What all verbs have in common: how they ask workers, and how they end if there is no answer."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import click
from celery.bin.base import CeleryCommand, CeleryOption
from celery.exceptions import CeleryCommandException
from celery.platforms import EX_UNAVAILABLE
from kombu.exceptions import OperationalError

from ..app.locks import AppLocks
from ..errors import ConfigurationError, Holder, StoreError
from ..escaping import plain
from ..internals import answers_to
from ..options.names import in_own_words

#: Exit codes beside 0, and 2 of click for a wrong usage.
NO = 1
UNAVAILABLE = EX_UNAVAILABLE

as_json = click.option(
    "-j", "--json", "is_json", cls=CeleryOption, is_flag=True, help="Write JSON."
)
timeout = click.option(
    "-t",
    "--timeout",
    cls=CeleryOption,
    type=click.FloatRange(min=0, min_open=True),
    default=1.0,
    show_default=True,
    help="Seconds to wait for workers.",
)


def _add_queues(ctx: click.Context, _: Any, names: str) -> str:
    for name in filter(None, map(str.strip, names.split(","))):
        if name not in ctx.obj.app.amqp.queues:
            ctx.obj.app.amqp.queues.add(name)
    return names


more_queues = click.option(
    "-Q",
    "--queues",
    cls=CeleryOption,
    default="",
    callback=_add_queues,
    help="On RabbitMQ, also look for backlogs of these queues, which the app's settings lack.",
)


class Verb(CeleryCommand):
    """A subcommand of ``celery singleton``, which reports expected errors without a traceback."""

    def invoke(self, ctx: click.Context) -> Any:
        """Import the app's tasks and run the command; turn our errors into a line and exit code."""
        app = ctx.obj.app
        try:
            app.loader.import_default_modules()
            if not AppLocks.of(app).store.is_shared_between_processes:
                raise end_with_no(
                    "No other process sees the locks of this app, because they live in its memory. "
                    f"Set {in_own_words(app, 'singleton_store_url')} to a Redis"
                )
            return super().invoke(ctx)
        except StoreError as error:
            message = in_own_words(app, str(error))
            raise CeleryCommandException(message, exit_code=UNAVAILABLE) from error
        except ConfigurationError as error:
            if not ctx.find_root().params.get("app"):
                raise click.UsageError("Give the app: celery -A proj singleton ...") from error
            raise CeleryCommandException(str(error), exit_code=NO) from error


def end_with_no(*lines: str) -> CeleryCommandException:
    """The exception to raise so that the command prints ``lines`` and exits with code 1."""
    return CeleryCommandException("\n".join(map(plain, lines)), exit_code=NO)


@contextmanager
def connected(app: Any) -> Iterator[Any]:
    """Yield a connection to the broker. Retries only once, so that a command fails fast.

    Raises:
        CeleryCommandException: The broker is down, or refuses us.
    """
    with app.connection_for_write() as connection:
        of_transport = (*connection.connection_errors, *connection.channel_errors)
        # Some transports count KeyError among their errors. Here, it would be a fault of ours.
        errors = (
            OperationalError,
            OSError,
            *(each for each in of_transport if each is not KeyError),
        )
        try:
            connection.ensure_connection(max_retries=1, interval_start=0)
            yield connection
        except errors as error:
            is_down = isinstance(error, (OperationalError, OSError))
            message = f"The broker {'did not answer' if is_down else 'refused'}: {error}"
            raise CeleryCommandException(
                plain(message).rstrip("."), exit_code=UNAVAILABLE
            ) from error


def ask_workers(
    app: Any, command: str, seconds: float, workers: Sequence[str] | None = None, **arguments: Any
) -> dict[str, Any]:
    """What workers answer to a command, by node name; those that do not answer are left out.

    Args:
        app: The app.
        command: The name of an ``inspect`` command: one of Celery's, or ours.
        seconds: How long to wait. With ``workers``, only until all of these have answered.
        workers: Node names; by default all.
        arguments: The arguments of the command.

    Raises:
        CeleryCommandException: The broker is down.
    """
    asked = sorted(set(workers)) if workers is not None else None
    if asked == []:
        return {}
    with connected(app) as connection:
        inspect = app.control.inspect(
            asked, timeout=seconds, connection=connection, limit=asked and len(asked)
        )
        return answers_to(inspect, command, **arguments)


def arguments_of(app: Any, holders: Iterable[Holder | None], seconds: float) -> dict[str, str]:
    """Task id → the arguments of its run, as its worker shows them, which respects ``argsrepr``."""
    workers = [each.worker for each in holders if each and each.task_id and each.state == "held"]
    answers = ask_workers(app, "active", seconds, workers, safe=True)
    runs = (run for runs in answers.values() if isinstance(runs, list) for run in runs)
    return {run["id"]: f"{run['args']} {run['kwargs']}" for run in runs}
