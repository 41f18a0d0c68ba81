"""What all verbs have in common: how they ask workers, and how they end if there is no answer."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from contextvars import ContextVar, copy_context
from typing import Any, TypeVar

import click
from celery.bin.base import CeleryCommand
from celery.exceptions import CeleryCommandException
from celery.platforms import EX_UNAVAILABLE
from kombu.exceptions import OperationalError

from ..app.locks import AppLocks
from ..errors import ConfigurationError, Holder, StoreError
from ..escaping import LONGEST_TEXT, escape, shorten
from ..options.names import add_namespace
from ..worker.remote_command import broadcast, may_use_broker, why_no_remote_control
from .layout import escaped, with_details
from .output import NOT_CHECKED, confirm

T = TypeVar("T")

#: Exit codes beside 0, and 2 of click for a wrong usage.
EXIT_FAILURE = 1
UNAVAILABLE = EX_UNAVAILABLE
#: True where the broker is known to be down or to hang, so that nobody waits for it again.
IS_BROKER_DOWN = ContextVar("IS_BROKER_DOWN", default=False)

as_json = click.option("-j", "--json", "is_json", is_flag=True, help="Print the result as JSON.")
timeout = click.option(
    "-t",
    "--timeout",
    type=click.FloatRange(min=0, min_open=True),
    default=1.0,
    show_default=True,
    metavar="SECONDS",
    help="How long to wait for workers to respond.",
)


def _add_queues(ctx: click.Context, _: Any, names: str) -> str:
    for name in filter(None, map(str.strip, names.split(","))):
        if name not in ctx.obj.app.amqp.queues:
            ctx.obj.app.amqp.queues.add(name)
    return names


more_queues = click.option(
    "-Q",
    "--queues",
    default="",
    callback=_add_queues,
    metavar="NAMES",
    help="Also look for backlogs in these queues (comma-separated). Only needed on RabbitMQ, for "
    "queues that the app's settings don't mention.",
)


class Subcommand(CeleryCommand):
    """A subcommand of ``celery singleton``, which reports expected errors without a traceback.

    Args:
        needs_workers: What this command can only learn from the workers.
        needs_queues: What it can only learn from the broker. If either cannot be asked, the command
            says so after its output, or in its JSON. Further lines of either are shown as details.
    """

    def __init__(
        self, *args: Any, needs_workers: str = "", needs_queues: str = "", **kwargs: Any
    ) -> None:
        super().__init__(*args, **kwargs)
        self._needs_workers = needs_workers
        self._needs_queues = needs_queues

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List only the options. With a recent click, Celery lists the arguments among them."""
        options = (param for param in self.get_params(ctx) if isinstance(param, click.Option))
        with formatter.section("Options"):
            formatter.write_dl([*filter(None, (option.get_help_record(ctx) for option in options))])

    def invoke(self, ctx: click.Context) -> Any:
        """Import the app's tasks and run the command; turn our errors into a line and exit code."""
        app = ctx.obj.app
        try:
            app.loader.import_default_modules()
            if not AppLocks.of(app).store.is_shared_between_processes:
                raise command_error(
                    "This app keeps its locks in memory, where other processes cannot see them",
                    f"Set {add_namespace(app, 'singleton_store_url')} to the URL of a Redis server",
                )
            return self._invoke_and_name_gaps(ctx)
        except click.ClickException as error:  # it may quote whatever was pasted
            lines = (shorten(line, LONGEST_TEXT) for line in error.message.split("\n"))
            error.message = "\n".join(lines)  # type: ignore[misc]
            raise
        except StoreError as error:
            message = add_namespace(app, str(error))
            raise CeleryCommandException(message, exit_code=UNAVAILABLE) from error
        except ConfigurationError as error:
            if not ctx.find_root().params.get("app"):
                raise click.UsageError(
                    "Pass your app with -A: celery -A proj singleton ..."
                ) from error
            raise CeleryCommandException(str(error), exit_code=EXIT_FAILURE) from error

    def _invoke_and_name_gaps(self, ctx: click.Context) -> Any:
        app = ctx.obj.app
        gaps = []
        if self._needs_workers and (cause := why_no_remote_control(app)):
            gaps.append(_not_checked(cause, self._needs_workers))
        if self._needs_queues and not may_use_broker(app):
            cause = "inspecting a queue on this broker could create it"
            gaps.append(_not_checked(cause, self._needs_queues))
        ctx.meta[NOT_CHECKED] = gaps
        exit_code = 0
        try:
            super().invoke(ctx)
        except click.exceptions.Exit as end:
            exit_code = end.exit_code
        if not ctx.params.get("is_json"):
            confirm(ctx, *gaps)
        ctx.exit(exit_code)


def _not_checked(cause: str, what: str) -> str:
    return with_details(f"Not checked, because {cause}:", *what.split("\n"))


def command_error(*lines: str) -> CeleryCommandException:
    """The exception to raise so that the command prints ``lines`` and exits with code 1."""
    return CeleryCommandException("\n".join(map(escaped, lines)), exit_code=EXIT_FAILURE)


@contextmanager
def refusal_as_error() -> Iterator[None]:
    """End the command with code 1 if the task or the store does not allow what this block does."""
    try:
        yield
    except ConfigurationError as error:
        raise command_error(str(error)) from error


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
        raise CeleryCommandException("The broker is unreachable", exit_code=UNAVAILABLE)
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
                escape(message).rstrip("."), exit_code=UNAVAILABLE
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


def fetch_arguments(app: Any, holders: Iterable[Holder | None], seconds: float) -> dict[str, str]:
    """Task id → the arguments of its run, as its worker shows them, which respects ``argsrepr``."""
    workers = [
        holder.worker for holder in holders if holder and holder.task_id and holder.state == "held"
    ]
    answers = ask_workers(app, "active", seconds, workers, safe=True)
    runs = (run for runs in answers.values() if isinstance(runs, list) for run in runs)
    return {run["id"]: f"{run['args']} {run['kwargs']}" for run in runs}
