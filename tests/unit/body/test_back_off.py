"""``self.back_off()``: for how long it pauses the lock, and when the retry is due."""

from __future__ import annotations

import math
import time
from datetime import datetime, timedelta, timezone
from decimal import Decimal
from email.utils import formatdate

import pytest
from celery import Celery
from celery.app.trace import build_tracer
from celery.exceptions import MaxRetriesExceededError, Retry

from celery_singleton_lock import ConfigurationError, SingletonTask, locks
from celery_singleton_lock.app.locks import AppLocks
from support.unit.delivered import delivered

NOW = 1_800_000_000.0


@pytest.fixture
def app(store):
    app = Celery("shop", broker="memory://", backend="cache+memory://", set_as_current=False)
    app.conf.update(singleton_store_url="memory://", task_default_queue="of_back_off")
    AppLocks.of(app).store = store
    yield app
    app.control.purge()
    app.close()


@pytest.fixture
def backs_off(app, monkeypatch):
    """Runs a body that backs off. Returns what that has raised, and the seconds of the pause."""

    @app.task(base=SingletonTask, bind=True, shared=False, default_retry_delay=42)
    def crawl(self):
        try:
            raise calls.pop()(self)
        except Exception as error:
            raised.append(error)
            raise

    def backs_off(retry_after, before=lambda key: None, retries=0, **options):
        key = crawl.lock().key
        calls.append(lambda task: before(key) or task.back_off(retry_after, **options))
        request = {"id": "a", "headers": {}, "delivery_info": {}, "retries": retries}
        build_tracer(crawl.name, crawl, app=app)("a", (), {}, delivered(app, request))
        AppLocks.of(app).store.is_down = False
        pause = locks(app).status(key).pause
        return raised.pop(), pause.ttl_left if pause else 0

    calls, raised = [], []
    monkeypatch.setattr(time, "time", lambda: NOW)
    return backs_off


@pytest.mark.parametrize(
    ("retry_after", "seconds"),
    [
        *((value, 120) for value in (120, 120.0, "120", " 120\r\n", b"120", "60, 120")),
        *((value, 1.5) for value in ("1.5", "1.5s", "1s500ms")),
        ("1m30s", 90),
        (timedelta(minutes=2), 120),
        (formatdate(NOW + 120, usegmt=True), 120),
        ("Friday, 15-Jan-27 08:02:00 GMT", 120),
        ("Fri Jan 15 08:02:00 2027", 120),
        ("2027-01-15T09:02:00+01:00", 120),
        ("2027-01-15T08:02:00Z", 120),
        (datetime.fromtimestamp(NOW + 120, timezone.utc), 120),
        *((value, 0) for value in (0, "0", -5, "-5", formatdate(NOW - 5, usegmt=True))),
        *((value, 3600) for value in (86400, math.inf, "9" * 400, "30000")),
        *((value, 120) for value in (NOW + 120, f"{NOW + 120:.3f}", f"{(NOW + 120) * 1000:.0f}")),
        *((value, 120) for value in ("120,120", "120,60", "2m, 2m", ["60", b"120"], Decimal(120))),
        (f"{formatdate(NOW + 60, usegmt=True)}, {formatdate(NOW + 120, usegmt=True)}", 120),
        *((value, 42) for value in ("3,600", "30, soon", [], Decimal("sNaN"))),
        *(
            (value, 42)
            for value in (None, "", "soon", "nan", math.nan, "Fri, 99 Jan 2027 08:02:00")
        ),
    ],
    ids=lambda value: repr(value)[:40],
)
def test_the_lock_is_paused_until_the_retry(backs_off, retry_after, seconds):
    retry, paused_for = backs_off(retry_after)

    assert isinstance(retry, Retry)
    assert (retry.when, paused_for) == (seconds, pytest.approx(seconds))


@pytest.mark.parametrize(
    ("retry_after", "line"), [("soon", "default_retry_delay"), (90, "its max_wait of 60 s")]
)
def test_back_off_warns_when_it_does_not_follow_the_retry_after_header(
    backs_off, caplog, retry_after, line
):
    backs_off(retry_after, max_wait=timedelta(minutes=1))

    assert [record.levelname for record in caplog.records if line in record.getMessage()] == [
        "WARNING"
    ]


def test_back_off_does_not_shorten_a_longer_pause_by_an_operator(app, backs_off):
    retry, paused_for = backs_off("2", before=lambda key: locks(app).pause(key, 3600))

    assert (retry.when, paused_for) == (2, pytest.approx(3600))


def test_back_off_pauses_the_lock_even_when_max_retries_is_exceeded(backs_off):
    error, paused_for = backs_off(5, retries=2, max_retries=2)

    assert isinstance(error, MaxRetriesExceededError)
    assert paused_for == pytest.approx(5)


def test_the_run_is_retried_although_the_store_is_down(backs_off, store, caplog):
    retry, paused_for = backs_off(5, before=lambda _: setattr(store, "is_down", True))

    assert (retry.when, paused_for) == (5, 0)
    assert "will not back off" in caplog.text


@pytest.mark.parametrize(
    ("retry_after", "options", "advice"),
    [
        ({"Retry-After": "5"}, {}, "response.headers.get"),
        (5, {"countdown": 9}, "does not accept countdown"),
        (5, {"max_wait": "long"}, "max_wait of back_off"),
    ],
)
def test_wrong_arguments_raise_a_configuration_error_and_pause_nothing(
    backs_off, retry_after, options, advice
):
    error, paused_for = backs_off(retry_after, **options)

    assert isinstance(error, ConfigurationError)
    assert (advice in str(error), paused_for) == (True, 0)


def test_a_direct_call_has_no_lock_to_pause(app):
    @app.task(base=SingletonTask, bind=True, shared=False)
    def crawl(self):
        raise self.back_off(5)

    with pytest.raises(Retry):
        crawl()
    assert list(locks(app)) == []
