"""Debouncing. A call stays PENDING until its time has passed, or you call ``get()`` on its result.

That only works for ``delay()`` and ``apply_async()``. In an eager chain or group, it runs at once.
"""

from shop import app, reindex

from celery_singleton_lock.testing import let_time_pass


def test_it_runs_once_five_seconds_after_the_last_edit():
    first = reindex.delay(7, "draft")
    let_time_pass(app, 3)
    last = reindex.delay(7, "final")

    let_time_pass(app, 4)
    assert (first.state, last.state) == ("REVOKED", "PENDING")

    let_time_pass(app, 1)
    assert last.state == "SUCCESS"


def test_constant_edits_are_still_indexed_within_50_seconds():
    results = []
    for second in range(50):
        results.append(reindex.delay(7, f"draft {second}"))
        let_time_pass(app, 1)
    assert sum(result.successful() for result in results) == 1
