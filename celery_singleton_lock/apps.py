"""The package as a Django app, which adds system checks. Only this needs Django.

::

    INSTALLED_APPS = [..., "celery_singleton_lock"]
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from celery import current_app
from django.apps import AppConfig
from django.core import checks

from .celery_glue.internals import django_fixups
from .celery_glue.required_names import explain, missing
from .errors import ConfigurationError
from .options.parsing import errors_deferred

__all__ = ["SingletonConfig"]


class SingletonConfig(AppConfig):
    """Has ``manage.py check`` report wrong lock options."""

    name = "celery_singleton_lock"

    def ready(self) -> None:
        """Register the check."""
        checks.register(check_options)


def check_options(**_: Any) -> list[checks.CheckMessage]:
    """Import and bind all tasks of the project's Celery app, and return what is wrong with them.

    A worker refuses to start with the same text, but names only the first.
    """
    if current_app.main == "default":  # Celery's stand-in where there is no app
        return [
            checks.Warning(
                "No lock options were checked, because this process has no Celery app.",
                hint="Import your Celery app in your project's __init__.py.",
                id="celery_singleton_lock.W001",
            )
        ]
    if absent := missing("django"):  # to import the tasks would run this check again, without end
        return [checks.Warning(explain(absent), id="celery_singleton_lock.W002")]
    import_tasks(current_app)
    # Under errors_deferred(), binding stores a task's error here and does not raise it.
    found = (getattr(task, "_singleton_checked", None) for task in current_app.tasks.values())
    # A wrong setting is an error of each task, in the same words.
    texts = {str(problem) for problem in found if isinstance(problem, ConfigurationError)}
    return [checks.Error(text, id="celery_singleton_lock.E001") for text in sorted(texts)]


def import_tasks(app: Any) -> None:
    """Import and bind all tasks of the app, as a worker does. Wrong options raise no error."""
    with errors_deferred(), _without_django_setup(app):
        app.loader.import_default_modules()
        app.finalize()


@contextmanager
def _without_django_setup(app: Any) -> Iterator[None]:
    """Keep Celery from setting Django up again before it imports tasks.

    That would run Django's checks, ours included. In a web process, it would also configure logging
    a second time, which drops handlers and can disable loggers.
    """
    fixups = [fixup for fixup in django_fixups(app) if "validate_models" not in vars(fixup)]
    for fixup in fixups:
        fixup.validate_models = lambda: None
    try:
        yield
    finally:
        for fixup in fixups:
            vars(fixup).pop("validate_models", None)
