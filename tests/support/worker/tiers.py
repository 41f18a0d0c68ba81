"""Short names for the marks of tiers, and rows that have them."""

from __future__ import annotations

from typing import Any

import pytest

from support.tasks.queue_kinds import QUORUM_KINDS
from support.worker.worker_fleet import needs_quorum_queues

QUICK = pytest.mark.quick
#: The second tier needs no mark.
IN_CI = ()
SLOW = pytest.mark.nightly(part="slow")
HOSTED = pytest.mark.nightly(part="hosted")
ORDER = pytest.mark.nightly(part="order")


def row(tier: Any, *values: Any, **options: Any) -> Any:
    """A row for ``parametrize`` in that tier. With a quorum queue, it needs a Celery for that."""
    marks = [tier] if tier else []
    if any(isinstance(value, str) and value in QUORUM_KINDS for value in values):
        marks.append(needs_quorum_queues)
    return pytest.param(*values, marks=marks, **options)


def for_each(name: str, *, indirect: bool = False, **tiers: Any) -> pytest.MarkDecorator:
    """Parametrize with a tier for each value: ``for_each("pool", prefork=QUICK, solo=SLOW)``."""
    rows = [row(tier, value) for value, tier in tiers.items()]
    return pytest.mark.parametrize(name, rows, indirect=indirect)


def on_pools(*others: str, prefork: Any = IN_CI) -> pytest.MarkDecorator:
    """Run a test on the shared prefork worker, and at night on the workers of these pools too."""
    rows = [pytest.param(pool, marks=[SLOW, pytest.mark.by_version]) for pool in others]
    return pytest.mark.parametrize("worker", [row(prefork, "prefork"), *rows], indirect=True)
