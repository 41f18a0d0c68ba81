"""What all commands have in common: some options, and how they report errors."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import click
from celery.bin.base import CeleryCommand
from celery.exceptions import CeleryCommandException
from celery.platforms import EX_UNAVAILABLE

from ..app.locks import AppLocks
from ..errors import ConfigurationError, StoreError
from ..inspection.layout import escaped, with_details
from ..inspection.typed import InputError
from ..options.limits import LONGEST, read_duration
from ..options.names import add_namespace
from ..text.escaping import LONGEST_TEXT, short_repr, shorten
from ..worker.remote_command import may_use_broker, why_no_remote_control
from .output import NOT_CHECKED, confirm

#: The exit code if a command fails. click exits with 2 for a wrong usage.
EXIT_FAILURE = 1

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


def duration(text: str) -> float:
    """Parse a duration into seconds: ``90``, ``10m``, ``1h 30m``, ``2 weeks``."""
    seconds = read_duration(text.lower())
    if seconds is None:
        raise click.BadParameter(
            f"{short_repr(text)} is not a duration. Use a value such as 90s, 10m, 2h or 1d"
        )
    if not seconds:
        raise click.BadParameter(
            f"{short_repr(text)} is too short. Use a duration above zero, such as 90s"
        )
    if seconds > LONGEST:
        raise click.BadParameter(f"{short_repr(text)} is too long. The maximum is 366d")
    return seconds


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
            if isinstance(error, InputError):
                raise click.UsageError(error.message, ctx) from error
            raise
        except StoreError as error:
            message = add_namespace(app, str(error))
            raise CeleryCommandException(message, exit_code=EX_UNAVAILABLE) from error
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
