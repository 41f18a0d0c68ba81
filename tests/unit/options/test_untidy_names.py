"""Names as the loaders of ``.env`` files pass them on."""

from __future__ import annotations

import pytest
from celery import Celery

from celery_singleton_lock import SingletonTask, lock
from celery_singleton_lock.cli.doctor import _NoWorker
from celery_singleton_lock.options.limits import parse_rates
from celery_singleton_lock.options.untidy_names import warnings_on_untidy_settings
from celery_singleton_lock.worker.startup_warnings import warnings_on_setup

WITH_WORDS = ["shop  # production", "shop #production", '"shop" # 100%s', "# unset", "None"]
WITH_MARKS = ['"shop"', "'shop'", "\u201cshop\u201d", " shop", "shop ", "shop\r", "shop\xa0"]
TIDY = ["shop:", "my shop:", "shop#1", "till #1", "joe's:", "b\xe4cker:"]


def new_app(**settings):
    settings = {"singleton_store_url": "memory://", **settings}
    return Celery("shop", broker="memory://", set_as_current=False, changes=settings)


@pytest.mark.lengthy
@pytest.mark.parametrize("text", [*WITH_WORDS, *WITH_MARKS, *TIDY])
@pytest.mark.parametrize(
    "name",
    ["singleton_key_prefix", "singleton_lock_headers", "lock_name", "lock_args", "lock_headers"],
)
def test_each_process_and_doctor_warn_once_of_an_untidy_name(name, text, caplog):
    is_setting = name.startswith("singleton_")
    app = new_app(**{name: text}) if is_setting else new_app()
    options = {} if is_setting else {name: text}

    @app.task(base=SingletonTask, shared=False, on_conflict="wait", **options)
    def buy(**_):
        """Does nothing."""

    buy.apply()
    buy.apply()

    logged = [line for line in caplog.messages if ".env" in line]
    is_untidy = text in WITH_WORDS or (text in WITH_MARKS and "headers" not in name)
    assert [name in line and repr(text) in line for line in logged] == [True] * is_untidy
    assert [line for line in warnings_on_setup(_NoWorker(app)) if ".env" in line] == logged


@pytest.mark.parametrize("text", [*WITH_WORDS, *WITH_MARKS])
def test_the_prefix_is_used_as_it_is(text):
    assert lock(new_app(singleton_key_prefix=text), "stock").key.startswith(text + "{")


@pytest.mark.parametrize(("store_url", "count"), [(None, 1), ("memory://", 0)])
@pytest.mark.parametrize("name", ["broker_transport_options", "result_backend_transport_options"])
def test_celerys_own_prefix_counts_if_the_locks_are_in_celerys_redis(name, store_url, count):
    app = new_app(singleton_store_url=store_url, **{name: {"global_keyprefix": "shop: "}})

    assert len(list(warnings_on_untidy_settings(app))) == count


def test_a_rate_may_have_quotes():
    assert parse_rates('"10/m"\r', "") == parse_rates("10/m", "")
