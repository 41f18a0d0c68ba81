"""Tasks that catch their soft time limit, as a loop with ``except Exception`` does."""

from __future__ import annotations

from contextlib import suppress

from celery.exceptions import SoftTimeLimitExceeded

from support.apps.worker_app import _recorded, _wait_at_gate, by_label


def _hang(task, label):
    with _recorded(task, label):
        with suppress(SoftTimeLimitExceeded):
            _wait_at_gate(label)
        _wait_at_gate(label)


@by_label(on_conflict="skip")
def skipping(self, label):
    """Other calls are skipped meanwhile."""
    _hang(self, label)


@by_label(on_conflict="wait")
def waiting(self, label):
    """Other calls wait in line meanwhile."""
    _hang(self, label)
