"""What users have sent stays text, wherever it is written: a task id can be anything.

On a terminal, a control character moves the cursor or changes a title. In a log, a line feed makes
up a line, and some characters hide others or turn them round.
"""

from __future__ import annotations

import logging
import threading
from contextlib import nullcontext
from hashlib import blake2b
from typing import Any

from .forks import without_forks

#: How many characters are shown of a name, a key or a value.
LONGEST_NAME = 200
#: The same for a sentence that may quote one.
LONGEST_TEXT = 2000


def escape(text: object) -> str:
    """The text with line feeds and other unprintable characters escaped, for a log or terminal."""
    string = str(text)
    if string.isprintable():
        return string
    return "".join(
        character if character.isprintable() else character.encode("unicode_escape").decode("ascii")
        for character in string
    )


def shorten(text: str, most: int = LONGEST_NAME) -> str:
    """The text in at most ``most`` characters.

    A digest replaces the middle of a longer one, so that two different texts still look different.
    """
    if len(text) <= most:
        return text
    digest = blake2b(text.encode("utf-8", "surrogatepass"), digest_size=8).hexdigest()
    kept = (most - len(digest) - 2) // 2
    return f"{text[:kept]}\u2026{digest}\u2026{text[-kept:]}"


def short_repr(value: object) -> str:
    """A user's value of any size, for an error message."""
    try:
        return shorten(repr(value))
    except (ValueError, RecursionError):  # too many digits, or nested too deeply
        return f"a huge {type(value).__name__}"


#: What people copy along with a word: spaces, quotes of all kinds, and what ends a sentence.
_QUOTES = " \t\r\n'\"`\u2018\u2019\u201c\u201d\u00ab\u00bb"
_ENDS = ".,;:\u2026"


def as_choice(value: Any) -> Any:
    """One of several fixed words as the code spells it: ``"wait"`` for ``"WAIT "``.

    Any value but a plain string, such as a member of an enum, stays as it is.
    """
    return strip_quotes(value).lower() if type(value) is str else value


def task_id_str(task_id: Any) -> str:
    """A task id as text: Celery runs ids that are no strings, and runs without one.

    Empty for none.
    """
    return "" if task_id is None else str(task_id)


def strip_quotes(text: str, strip_punctuation: bool = False) -> str:
    """The text without quotes and spaces around it.

    With ``strip_punctuation``, also without the punctuation that ends a sentence.
    """
    text = text.strip(_QUOTES)
    return text.rstrip(_QUOTES + _ENDS) if strip_punctuation else text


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
