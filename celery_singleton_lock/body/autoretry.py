"""Applies ``autoretry_for`` to a run that fails because its lock is held.

Celery wraps only the task's function, which such a run never reaches.
"""

from __future__ import annotations

from typing import Any, NoReturn

from celery.app.autoretry import add_autoretry_behaviour

from ..errors import LockHeldError, SingletonError


def raise_or_retry(task: Any, error: LockHeldError) -> NoReturn:
    """Raise ``Retry`` if ``autoretry_for`` names the error and a retry is left, else the error.

    ``Exception`` does not name it: that is meant for the errors of the task's own code.
    """

    def fail() -> NoReturn:
        raise error

    named = [
        kind for kind in getattr(task, "autoretry_for", ()) if issubclass(kind, SingletonError)
    ]
    # Celery wraps the function of this copy, so that all its options for retries apply.
    stand_in = object.__new__(type(task))
    vars(stand_in).update(vars(task), run=fail)
    vars(stand_in).pop("_orig_run", None)  # it says that the function is wrapped already
    add_autoretry_behaviour(stand_in, autoretry_for=named)
    stand_in.run()
    raise error
