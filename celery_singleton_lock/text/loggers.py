"""Our loggers, which escape what they are given, and which only a level can silence."""

from __future__ import annotations

import logging
import threading
from contextlib import nullcontext
from typing import Any

from ..thread_safety.forks import without_forks
from .escaping import LONGEST_NAME, LONGEST_TEXT, escape, shorten


class _PlainArguments(logging.Filter):
    """Makes what is put into a log line plain. The line itself is ours."""

    def filter(self, record: logging.LogRecord) -> bool:
        """Escape unprintable characters in the record's arguments. No record is dropped."""
        if isinstance(record.args, tuple):
            record.args = tuple(map(_plain_argument, record.args))
        return True


def _plain_argument(value: Any) -> Any:
    """A log argument as it is, or as text if it has to be escaped or shortened."""
    if isinstance(value, (int, float, tuple, list, dict)):  # shown by repr(), which escapes
        return value
    text = str(value)
    is_key = "}:" in text and len(text.rpartition(":")[2]) == 40  # it ends with a digest
    shown = escape(shorten(text, LONGEST_NAME if is_key else LONGEST_TEXT))
    return value if shown == text else shown


_PLAIN_ARGUMENTS = _PlainArguments()


class _OurLogger(logging.Logger):
    """What our loggers add to the logger class of the process."""

    @property
    def disabled(self) -> bool:
        """Never. ``dictConfig()`` disables all loggers that exist, and so would hide a lost lock.

        A level still silences them.
        """
        return False

    @disabled.setter
    def disabled(self, _: bool) -> None:
        pass

    def handle(self, record: logging.LogRecord) -> None:
        """Pass a record to the handlers. In our threads, the process must not fork meanwhile."""
        is_ours = threading.current_thread().name.startswith("singleton-")
        with without_forks() if is_ours else nullcontext():
            super().handle(record)


def get_logger(module: str) -> logging.Logger:
    """The logger of one of our modules. It escapes and shortens the arguments of log lines."""
    logger = logging.getLogger(module)
    if not isinstance(logger, _OurLogger):
        logger.addFilter(_PLAIN_ARGUMENTS)
        logger.__class__ = type("Logger", (_OurLogger, type(logger)), {})
    return logger
