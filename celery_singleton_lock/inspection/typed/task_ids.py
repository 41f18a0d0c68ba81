"""Finds the task id in what people paste out of logs, Flower and chats."""

from __future__ import annotations

import re
from collections.abc import Iterable

from ...text.escaping import strip_quotes
from ...text.phrases import TASK_ON_WORKER
from . import InputError

#: How a text names a run, the surest way first.
_TASK_ID_PATTERNS = (
    # shop.report[ID], in Celery's log
    re.compile(r"\[([^][\s'\"]+)(?:\]|$)"),
    # task ID on celery@host (pid 7), in our messages
    re.compile(r"\b" + TASK_ON_WORKER.format(r"(\S+)", r"\S+") + r" \(pid"),
    # the key of a result, Flower's address, or <AsyncResult: ID>
    re.compile(r"celery-task-meta-([^\s'\"]+)|/task/([^\s'\"?]+)|AsyncResult: ([^\s>]+)"),
    # "task_id": "ID", or task_id=ID
    re.compile(r"""task_?id['"]?\s*[:=]\s*['"]?([^\s'",}]+)"""),
    # any UUID
    re.compile(r"\b([0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12})\b", re.I),
)
#: Characters that only look like a hyphen, and characters without a width. Chats put them in.
_LIKE_ASCII = dict.fromkeys((0x2010, 0x2011, 0x2012, 0x2013), "-")
_LIKE_ASCII |= dict.fromkeys((0x200B, 0x2060, 0xFEFF), "")


def task_ids(text: str) -> list[str]:
    """Candidates for the task id in a pasted text, such as a log line or a URL of Flower.

    They range from the text as it is to the most likely id, which comes last.

    Raises:
        InputError: It names several runs.
    """
    clean = text.translate(_LIKE_ASCII)
    ids = _ids_in(clean)
    if len(ids) > 1:
        raise InputError(f"Found several task ids. Pass only one: {', '.join(ids)}")
    lower = [task_id.lower() for task_id in ids]
    stripped = strip_quotes(clean).strip("<>(){}[]*#!?|")
    others = [strip_quotes(clean), stripped, strip_quotes(stripped, strip_punctuation=True)]
    return _distinct([text, *others, *lower, *ids])


def _ids_in(text: str) -> list[str]:
    """The task ids that the first matching pattern finds."""
    for pattern in _TASK_ID_PATTERNS:
        groups = [group for match in pattern.finditer(text) for group in match.groups()]
        if groups:
            return _distinct(groups)
    return []


def _distinct(texts: Iterable[str]) -> list[str]:
    """The texts without empty ones and duplicates. Of duplicates, the last one stays."""
    last_first = dict.fromkeys(reversed(list(texts)))
    return [text for text in reversed(last_first) if text]
