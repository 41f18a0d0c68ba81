"""Without pytest. The same decorators work in Django's ``TestCase``.

In an ``async`` test, use them as context managers, because a decorated one is never awaited. Don't
replace ``settings()`` with ``app.conf.update()``, because before Celery 5.7 the ``CELERY_`` names
in Django's settings would win. Django's ``TestCase`` never commits, so ``delay_on_commit`` sends
nothing unless you save inside ``with self.captureOnCommitCallbacks(execute=True):``.
"""

from unittest import TestCase

from shop import app, place_order

from celery_singleton_lock.testing import assert_duplicate, fresh_locks, held, settings


class PlaceOrderTest(TestCase):
    @fresh_locks(app, longest_wait=0)
    @settings(app, task_always_eager=True, broker_url="memory://", result_backend="cache+memory://")
    def test_an_order_is_placed_once(self):
        with held(place_order.lock(7)):
            assert_duplicate(place_order.delay(7))
