"""What users have sent stays text, wherever it is written: a task id can be anything.

On a terminal, a control character moves the cursor or changes a title. In a log, a line feed makes
up a line, and some characters hide others or turn them round.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Any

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
