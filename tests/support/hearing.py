"""The signals that are emitted about the locks of one app."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from celery.utils.dispatch import Signal

from celery_singleton_lock import signals

SIGNALS = [signal for signal in vars(signals).values() if isinstance(signal, Signal)]


class Emitted(NamedTuple):
    """One signal that was emitted."""

    name: str
    sender: Any
    event: Any


@contextmanager
def hearing(app: Any, *asked: Any) -> Iterator[list[Emitted]]:
    """Collect the signals that are emitted meanwhile: those asked for, or all of them.

    Not of other apps: a lock that another test has abandoned is released at any time.
    """
    emitted: list[Emitted] = []

    def note(signal: Any, sender: Any, event: Any, **_: Any) -> None:
        if getattr(sender, "app", sender) in (app, None):
            emitted.append(Emitted(signal.name, sender, event))

    for wanted in asked or SIGNALS:
        wanted.connect(note)
    try:
        yield emitted
    finally:
        for wanted in asked or SIGNALS:
            wanted.disconnect(note)
