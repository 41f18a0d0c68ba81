"""Commands that our messages suggest, in a form that can be pasted."""

from __future__ import annotations

import shlex
from contextvars import ContextVar
from typing import Any

import click
from celery import current_app

#: What follows ``celery -A`` in suggested commands, for callers that have no command line.
APP_NAME = ContextVar("APP_NAME", default="")


def celery_command(*words: str, app: Any = current_app) -> str:
    """``celery -A shop WORDS``, quoted for a shell, with the app as the user has named it."""
    ctx = click.get_current_context(silent=True)
    typed = ctx.find_root().params.get("app") if ctx else None
    app = getattr(ctx.obj, "app", app) if ctx else app
    # In Celery 5.4, the value of -A is the app itself, not the name that was typed.
    name = typed if isinstance(typed, str) else APP_NAME.get() or app.main or "proj"
    return shlex.join(["celery", "-A", name, *words])
