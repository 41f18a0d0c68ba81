"""An estimated wait is never wrong about a line that only a rate holds back."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from celery_singleton_lock import Holder
from celery_singleton_lock.inspection.descriptions import describe_rate
from celery_singleton_lock.inspection.snapshots import LockSnapshot
from celery_singleton_lock.inspection.waits import expected_wait
from celery_singleton_lock.locking.stores.base import Seat
from celery_singleton_lock.locking.stores.limits import Limits, Override, RateUse
from celery_singleton_lock.locking.stores.terms import Rate

FULL = RateUse(Rate(100, 60.0), 100, 2.6)


def lock(*rates, **more):
    return LockSnapshot("key", None, limits=Limits(rates, **more))


@given(st.integers(1, 6), st.lists(st.integers(-59, 0), max_size=8), st.integers(0, 30))
def test_the_real_wait_lies_within_the_estimate(starts, log, ahead):
    log.sort()  # it has more than the rate allows if an operator has lowered that
    use = RateUse(Rate(starts, 60.0), len(log), log[-starts] + 60.0 if len(log) >= starts else 0.0)
    for _ in range(ahead + 1):
        log.append(log[-starts] + 60 if len(log) >= starts else 0)

    least, most = expected_wait(lock(use), ahead) or (0, 0)

    assert least <= log[-1] <= most <= least + 60


@pytest.mark.parametrize(
    ("status", "ahead", "text"),
    [
        (lock(FULL), 0, "about 3 s"),
        (lock(FULL), 50, "about 3 s to 60 s"),
        (lock(FULL), 6050, "about 1h 1m"),
        (lock(RateUse(Rate(10, 1.0), 10, 0.2), FULL), 0, "about 3 s"),
        (lock(FULL)._replace(seats=[Seat(Holder("a", "w", 7, 0.0, 1))]), 100, "at least 63 s"),
        (
            lock(FULL, rate_override=Override((FULL.rate,), False, "ann", 90.0)),
            900,
            "at least 90 s",
        ),
        (lock(FULL._replace(used=5, next_in=0.0)), 3, "None"),
    ],
)
def test_an_estimate_is_shown_as_a_value_or_a_range(status, ahead, text):
    assert str(expected_wait(status, ahead)) == text


def test_the_rate_that_is_named_is_the_one_that_a_run_waits_for():
    status = lock(RateUse(Rate(10, 1.0), 10, 0.2), FULL, RateUse(Rate(1000, 3600.0), 100, 0.0))

    assert describe_rate(status) == "Rate limit reached (100 per 60 s); next start in 3 s"
