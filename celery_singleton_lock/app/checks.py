"""Runs the checks that only warn. They read users' code and settings, which can be anything."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from ..text.loggers import get_logger

logger = get_logger(__name__)


@contextmanager
def only_warning(check_name: str) -> Iterator[None]:
    """A block or a function whose error costs only its warnings, and not the worker (R13)."""
    try:
        yield
    except Exception as error:
        logger.warning(  # without the error's text, which may have a secret
            "The check %s of celery-singleton-lock failed with %s, so a warning may be missing. "
            "Locks are not affected. Please report this with the traceback from --loglevel=DEBUG",
            check_name,
            type(error).__name__,
        )
        logger.debug("The error of %s", check_name, exc_info=True)


def warnings_of(check: Callable[..., Iterable[str]], *args: Any) -> list[str]:
    """The warnings of a check, as far as it gets."""
    lines: list[str] = []
    with only_warning(getattr(check, "__name__", "")):
        lines.extend(check(*args))
    return lines
