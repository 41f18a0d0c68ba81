"""Whether ``replace()`` is the success of a run with a duplicate window.

With an idempotency key it is, like the first step of a chain: the body may have charged a card
before it hands over. But if the replacement has a key too, that one has the work that must not be
repeated, and a repeat has to get through to it if it has failed.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from itertools import chain
from typing import Any

from celery.exceptions import Ignore
from celery.utils.functional import maybe_list

from .patience import deadline, sending_patiently
from .run import Run


@contextmanager
def replacing(run: Run, replacement: Any) -> Iterator[None]:
    """A block in which Celery sends this signature in the place of the run."""
    patience: AbstractContextManager[None] = nullcontext()
    if run.window and run.options.lock_idempotency_key:
        patience = sending_patiently(run.task.app, deadline(run))
    if not _is_success(run, replacement):
        run.window = None  # its work is the replacement's now, so it records no success
    elif run.is_eager:
        run.is_replaced = True  # already, because the replacement runs in place and may fail
    try:
        with patience:
            yield
    except Ignore:  # how Celery ends a run whose replacement it has published
        run.is_replaced = True
        raise


def _is_success(run: Run, replacement: Any) -> bool:
    if not (run.window and run.options.lock_idempotency_key):
        return False
    tasks = (run.task.app.tasks.get(part["task"]) for part in signature_parts(replacement))
    all_options = (getattr(task, "_singleton_options", None) for task in tasks)
    return not any(options.lock_idempotency_key for options in all_options if options)


def signature_parts(signature: Any) -> Iterator[Any]:
    """A signature, its links, and all that are in it if it is a chain, a group or a chord."""
    yield signature
    inner = signature["kwargs"] if signature.get("subtask_type") else {}
    found = [*map(inner.get, ("tasks", "header", "body")), signature["options"].get("link")]
    for part in chain.from_iterable(maybe_list(parts) or () for parts in found):
        yield from signature_parts(part)
