"""A run's *follow-up*: the chain, links and errbacks that Celery calls when the run has ended.

They are not called for a run that is skipped. So by default, a run that has a follow-up is skipped
only for one that has the same.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from hashlib import blake2b
from typing import Any

from ..locking.canonical import NoCanonicalFormError, canonical, encode
from ..locking.stores.base import FOLLOW_UP

#: The options of a signature that differ each time that it is sent.
_IDS = frozenset(("task_id", "group_id", "root_id", "parent_id", "reply_to"))


class _InChordError(Exception):
    """A chord outside the follow-up counts on one of its steps, so no other run can stand in."""


def follow_up_digest(request: Any) -> str:
    """What to add to the fingerprint of a run's call; empty if nothing follows the run."""
    if not (request.chain or request.callbacks or request.errbacks or request.chord):
        return ""
    try:
        if request.chord:
            raise _InChordError
        steps = _without_ids([request.chain or (), request.callbacks or (), request.errbacks or ()])
        text = encode(canonical(steps)).encode()
    except (_InChordError, NoCanonicalFormError, RecursionError, ValueError):
        text = os.urandom(16)  # it equals no other
    return FOLLOW_UP + blake2b(text, digest_size=12).hexdigest()


def _without_ids(value: Any, is_in_header: bool = False) -> Any:
    """A copy in which no signature has ids. ``is_in_header``: of a chord inside the follow-up."""
    if isinstance(value, (list, tuple)):
        return [_without_ids(item, is_in_header) for item in value]
    if not isinstance(value, Mapping):
        return value
    fields = dict(value)
    if "subtask_type" in fields and isinstance(fields.get("options"), Mapping):  # a signature
        options = {name: item for name, item in fields["options"].items() if name not in _IDS}
        if options.pop("chord", None) and not is_in_header:
            raise _InChordError
        fields["options"] = options
        if fields["subtask_type"] == "chord":
            header = _without_ids(fields["kwargs"]["header"], is_in_header=True)
            fields["kwargs"] = {**fields["kwargs"], "header": header}
    return {name: _without_ids(item, is_in_header) for name, item in fields.items()}
