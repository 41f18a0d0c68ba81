"""A rate limit and its back-off, without sleeping.

After ``back_off()``, the task stays in the state RETRY until you have let enough time pass.
"""

from unittest.mock import patch
from urllib.error import HTTPError

from shop import app, call_api

from celery_singleton_lock import LockHeldError
from celery_singleton_lock.testing import let_time_pass


@patch("shop.urlopen")
def test_the_101st_call_in_a_minute_has_to_wait(urlopen):
    assert all(call_api.delay("/orders").successful() for _ in range(100))
    assert isinstance(call_api.delay("/orders").result, LockHeldError)  # it would wait

    let_time_pass(app, 60)
    assert call_api.delay("/orders").successful()


@patch("shop.urlopen")
def test_all_calls_back_off_after_a_429(urlopen):
    urlopen.side_effect = HTTPError("/orders", 429, "", {"Retry-After": "30"}, None)
    result = call_api.delay("/orders")
    urlopen.side_effect = None
    assert isinstance(call_api.delay("/other").result, LockHeldError)  # it would wait

    let_time_pass(app, 29)
    assert result.state == "RETRY"

    let_time_pass(app, 1)
    assert result.state == "SUCCESS"
