"""Commands that our messages suggest, in a form that can be pasted."""

from __future__ import annotations

import shlex
from contextvars import ContextVar
from typing import Any

import click
from celery import Celery, current_app

from .this_worker import THIS_WORKER

#: What follows ``celery -A`` in suggested commands, for callers that have no command line.
APP_NAME = ContextVar("APP_NAME", default="")


def celery_command(*words: str, app: Any = current_app) -> str:
    """``celery -A shop WORDS``, quoted for a shell."""
    return shlex.join(["celery", "-A", app_name(app), *words])


def app_name(app: Any) -> str:
    """What follows ``celery -A``: the app as the user has named it, or else its own name."""
    ctx = click.get_current_context(silent=True)
    if ctx and isinstance(getattr(ctx.obj, "app", None), Celery):  # not uvicorn's or Flask's
        app = ctx.obj.app
        typed = ctx.find_root().params.get("app")
        if isinstance(typed, str):  # in Celery 5.4, it is the app itself
            return typed
    return APP_NAME.get() or THIS_WORKER.get(app).app_name or app.main or "proj"
