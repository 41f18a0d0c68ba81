"""``celery singleton``, run in the test's own process."""

from __future__ import annotations

from celery import Celery
from celery.bin.base import CLIContext
from click.testing import CliRunner

from celery_singleton_lock.cli import singleton


def run_command(app: Celery, *words: str, answer: str | None = None) -> tuple[int, str]:
    """The exit code and the output. ``answer`` is typed if the command asks a question."""
    context = CLIContext(app, no_color=True, workdir=None, quiet=False)
    result = CliRunner().invoke(singleton, words, obj=context, input=answer)
    if not isinstance(result.exception, (SystemExit, type(None))):
        raise result.exception
    return result.exit_code, result.output
