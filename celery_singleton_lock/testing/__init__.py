"""Test what your code does when a lock is held, lost or out of reach.

::

    from celery_singleton_lock.testing import assert_duplicate, held

    def test_an_order_is_placed_once(singleton_locks):
        with held(place_order.lock(7)) as holder:
            result = place_order.delay(7)

        assert_duplicate(result, of=holder)

``singleton_locks`` is a pytest fixture. Without pytest, write ``with fresh_locks(app):``. All of it
works with eager tasks and with a worker in a thread (``celery.contrib.testing``).

Set the scene, each for one ``with`` block:

- ``fresh_locks``: locks live in memory, and none is held.
- ``held``: another run holds a lock.
- ``store_away``: the lock store does not answer.
- ``settings``: the app has other settings.

``lose`` takes a lock away from the run that holds it. ``let_time_pass`` ends the time for which a
lock is kept, rate limited or paused, and runs the debounced calls and retries that are due by then.

Then assert: ``assert_duplicate``, ``assert_not_run``, ``assert_free``.

``store_suite`` has tests for a lock store of your own.
"""

from .asserting import assert_duplicate, assert_free, assert_not_run
from .staging import fresh_locks, held, let_time_pass, lose, settings, store_away

__all__ = [
    "assert_duplicate",
    "assert_free",
    "assert_not_run",
    "fresh_locks",
    "held",
    "let_time_pass",
    "lose",
    "settings",
    "store_away",
]
