"""The message header that makes a call a step, and the keys of inner locks.

The header is set when a message is published. Celery's stamps would miss what a body publishes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from hashlib import blake2b
from typing import Any, NamedTuple

from ...app.hooks import LockKeys
from ...locking.keys import (
    lock_name_of,
    matches_lock_name,
    name_and_digest,
    named_lock_key,
)
from ...locking.stores.terms import secret_in
from ...locking.stores.workflows import OF_WORKFLOW, Workflow
from ...messages.headers import has_valid_terms, is_count, log_unreadable
from ...options.limits import LONGEST

#: A list: the name of the step, then the fields of each of its workflows, the outermost first.
#: A caller sets it to ``None`` to leave a call out.
HEADER = "singleton_workflow"
#: How many workflows a step can be in. Each costs it two round trips, and makes its header longer.
MOST_NESTED = 16
#: Celery's task that polls for the parts of a chord, if the result backend cannot count them.
CHORD_UNLOCK = "celery.chord_unlock"


class Sent(NamedTuple):
    """What the header of a step says.

    Attributes:
        step: The name of the message. Task ids would not do: retries and ``replace`` reuse them.
        workflows: The workflows that it is a step of.
    """

    step: str
    workflows: tuple[Workflow, ...]

    def as_header(self) -> list[Any]:
        """The value of the header."""
        return [self.step, *map(list, self.workflows)]


def read_step_header(headers: Mapping[str, Any] | None, prefix: str) -> Sent | None:
    """The checked header of a step; ``None`` for any other message. ``prefix`` is the app's."""
    header = headers.get(HEADER) if headers else None
    if header is None:
        return None
    if isinstance(header, (list, tuple)) and 1 < len(header) <= 1 + MOST_NESTED:
        step, *lists = header
        workflows = [found for values in lists if (found := parse_workflow(values, prefix))]
        if step and is_text(step) and len(workflows) == len(lists):
            return Sent(step, tuple(workflows))
    log_unreadable(HEADER)
    return None


def parse_workflow(values: Any, prefix: str) -> Workflow | None:
    """The workflow with these fields; ``None`` unless they are all valid. More may follow."""
    if not (isinstance(values, (list, tuple)) and len(values) >= len(_CHECKS)):
        return None
    if not all(check(value) for check, value in zip(_CHECKS, values, strict=False)):
        return None
    flow = Workflow._make(values[: len(_CHECKS)])
    lock_name, _ = name_and_digest(flow.key)
    is_ours = flow.key.startswith(prefix) and matches_lock_name(flow.key[len(prefix) :], lock_name)
    secret = secret_in(flow.owner_token)
    is_token = OF_WORKFLOW in secret and has_valid_terms(flow.owner_token, secret)
    return flow if is_ours and is_token and flow.ttl > 0 else None


def choose_keys(workflows: Iterable[Workflow], key: str) -> LockKeys:
    """Which lock a step of these workflows takes if it asks for ``key``, named or inner.

    It would wait for ever for the lock of its own workflow, so it takes an inner lock instead.
    Messages of 0.2.0 name that lock, so its key must not change.
    """
    for flow in workflows:
        digest = blake2b(f"{flow.key} {flow.owner_token}".encode(), digest_size=20).hexdigest()
        inner = named_lock_key(flow.key.partition("{")[0], lock_name_of(flow.key), digest)
        if key in (flow.key, inner):
            return LockKeys(flow.key, inner)
    return LockKeys(key, key)


def is_text(value: Any) -> bool:
    """Whether a value from a message is text that the store can take."""
    is_short = isinstance(value, str) and len(value) <= 4096
    return is_short and value.encode("utf-8", "replace").decode() == value


def _is_seconds(value: Any) -> bool:
    return type(value) in (int, float) and 0 <= value <= LONGEST


#: What each field of a workflow has to be, in their order.
_CHECKS: tuple[Callable[[Any], bool], ...] = (
    *[is_text] * 4,
    *[is_count] * 2,
    *[_is_seconds] * 3,
    is_count,
    lambda value: isinstance(value, bool),
)
