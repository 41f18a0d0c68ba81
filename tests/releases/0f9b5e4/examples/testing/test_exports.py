"""A concurrency limit. Without ``seats``, ``held`` takes the whole lock, whatever the limit."""

from shop import export_by_plan as export

from celery_singleton_lock import LockHeldError
from celery_singleton_lock.testing import held


def test_a_tenant_runs_three_exports_at_a_time():
    with held(export.lock("zenith", 0), seats=2):
        assert export.delay("zenith", 1).successful()
    with held(export.lock("zenith", 0), seats=3):
        assert isinstance(export.delay("zenith", 1).result, LockHeldError)  # it would wait
        assert export.delay("another tenant", 1).successful()


def test_a_premium_tenant_runs_ten():
    with held(export.lock("acme", 0), seats=9):
        assert export.delay("acme", 1).successful()
    with held(export.lock("acme", 0), seats=10):
        assert isinstance(export.delay("acme", 1).result, LockHeldError)
