"""What users have sent stays text, wherever it is written: a task id can be anything.

On a terminal, a control character moves the cursor or changes a title. In a log, a line feed makes
up a line, and some characters hide others or turn them round.
"""

from __future__ import annotations

import logging
from typing import Any


def escape(text: object) -> str:
    """The text with line feeds and other unprintable characters escaped, for a log or terminal."""
    string = str(text)
    if string.isprintable():
        return string
    return "".join(
        character if character.isprintable() else character.encode("unicode_escape").decode("ascii")
        for character in string
    )


#: What people copy along with a word: spaces, quotes of all kinds, and what ends a sentence.
_QUOTES = " \t\r\n'\"`\u2018\u2019\u201c\u201d\u00ab\u00bb"
_ENDS = ".,;:\u2026"


def task_id_str(task_id: Any) -> str:
    """A task id as text: Celery runs ids that are no strings, and runs without one.

    Empty for none.
    """
    return "" if task_id is None else str(task_id)


def strip_quotes(text: str, has_end: bool = False) -> str:
    """The text without quotes and spaces around it.

    With ``has_end``, also without the punctuation that ends a sentence.
    """
    text = text.strip(_QUOTES)
    return text.rstrip(_QUOTES + _ENDS) if has_end else text


class _PlainArguments(logging.Filter):
    """Makes what is put into a log line plain. The line itself is ours."""

    def filter(self, record: logging.LogRecord) -> bool:
        """Escape unprintable characters in the record's arguments. No record is dropped."""
        if isinstance(record.args, tuple):
            record.args = tuple(map(_plain_argument, record.args))
        return True


def _plain_argument(value: Any) -> Any:
    """A log argument as it is, or as escaped text if it has unprintable characters."""
    if isinstance(value, (int, float, tuple, list, dict)):  # shown by repr(), which escapes
        return value
    return value if str(value).isprintable() else escape(value)


_PLAIN_ARGUMENTS = _PlainArguments()


def get_logger(module: str) -> logging.Logger:
    """The logger of one of our modules. It escapes unprintable characters in log arguments."""
    logger = logging.getLogger(module)
    logger.addFilter(_PLAIN_ARGUMENTS)
    return logger
