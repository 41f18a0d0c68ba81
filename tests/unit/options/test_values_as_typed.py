"""Settings as environment variables, Flask and Django give them."""

from __future__ import annotations

import math
import sys
from types import SimpleNamespace

import pytest
from celery import Celery

from celery_singleton_lock import ConfigurationError, SingletonTask, lock, locks
from celery_singleton_lock.app.address import find_store
from celery_singleton_lock.options.limits import warn_of_thousands
from celery_singleton_lock.options.lock_options import is_enabled, longest_wait, own_setting
from celery_singleton_lock.options.names import ATTRIBUTES, SETTINGS
from celery_singleton_lock.testing import fresh_locks, held
from celery_singleton_lock.worker.startup_warnings import warnings_on_setup


def new_app(namespace=None, **settings):
    app = Celery("shop", broker="memory://", set_as_current=False)
    app.config_from_object(settings, namespace=namespace)
    return app


def effective(app, **options):
    def buy():
        """Does nothing."""

    task = app.task(base=SingletonTask, shared=False, lazy=False, **{"lock_args": ()} | options)(
        buy
    )
    return {name: repr(getattr(task, name)) for name in ATTRIBUTES}


@pytest.mark.parametrize(
    ("option", "value", "texts"),
    [
        ("lock_ttl", 90, ["90", " 90 ", "90.0", "90s", "1.5m", "1.5 MIN", "1m 30s", "'90'"]),
        ("lock_wait_timeout", 0.25, ["250ms", ".25"]),
        ("lock_min_hold_from_start", 0, ["0", "0s"]),
        ("lock_reservation_ttl", 1209600, ["2 weeks", "14D"]),
        ("lock_debounce", 5, ["5s"]),
        ("lock_limit", 3, ["3", " 3\n"]),
        ("lock_limit", math.inf, ["inf", "Infinity", "unlimited"]),
        ("on_conflict", "wait", ["WAIT", "wait "]),
        ("lock_scope", "workflow", [" Workflow"]),
        ("lock_on_retry", "hold", ["HOLD"]),
        ("on_lease_lost", "abort", ["Abort "]),
    ],
)
@pytest.mark.filterwarnings("ignore:.*lost if its worker crashes")
def test_an_option_means_the_same_as_text(option, value, texts):
    others = {"lock_rate": "10/s"} if option == "lock_limit" else {}
    expected = effective(new_app(), **{option: value}, **others)

    for text in texts:
        assert effective(new_app(), **{option: text}, **others) == expected
        if setting := ATTRIBUTES[option]:
            assert effective(new_app(**{setting: text})) == expected
            assert effective(new_app(**{setting.upper(): text})) == expected


@pytest.mark.parametrize(
    ("is_on", "values"), [(True, ["True", "1", "yes", "ON ", 1]), (False, ["False", "0", "no", 0])]
)
def test_locking_can_be_switched_with_text(is_on, values):
    assert {is_enabled(new_app(singleton_enabled=value)) for value in values} == {is_on}


@pytest.mark.parametrize("text", ["None", "maybe", "1,000", "1h 30", "5M", "-5", "inf"])
@pytest.mark.parametrize("name", ["lock_ttl", "longest_wait", "enabled", "on_conflict"])
def test_the_error_for_an_ambiguous_text_names_the_setting_as_it_was_spelt(name, text):
    upper = f"SINGLETON_{name.upper()}"
    for namespace, spelt in [(None, upper.lower()), (None, upper), ("CELERY", f"CELERY_{upper}")]:
        with pytest.raises(ConfigurationError, match=f"The setting {spelt} must be"):
            effective(new_app(namespace, **{spelt: text}))


EMPTY = ["", " ", "\r", '""', "''"]


@pytest.mark.parametrize("empty", EMPTY, ids=repr)
@pytest.mark.parametrize("option", sorted({*ATTRIBUTES} - {"lock_args", "lock_idempotency_key"}))
def test_an_empty_option_is_not_set(option, empty):
    expected = effective(new_app(), **{option: None})
    if option == "lock_name" and empty:  # it has always been part of the keys
        expected["lock_name"] = repr(empty)

    assert effective(new_app(), **{option: empty}) == expected


@pytest.mark.parametrize("empty", EMPTY, ids=repr)
@pytest.mark.parametrize("name", sorted({*SETTINGS} - {"singleton_key_prefix"}))
def test_an_empty_setting_is_not_set(name, empty):
    upper = name.upper()
    for namespace, spelt in [(None, name), (None, upper), ("CELERY", f"CELERY_{upper}")]:
        app = new_app(namespace, result_backend="redis://results", **{spelt: empty})

        assert effective(app) == effective(new_app())
        assert find_store(app).key_prefix == "singleton:"
        assert own_setting(app, name) is None


@pytest.mark.parametrize("option", ["lock_rate", "lock_headers"])
def test_an_empty_list_of_values_is_not_set(option):
    empty = ""

    assert effective(new_app(), **{option: empty.split(",")}) == effective(
        new_app(), **{option: None}
    )


@pytest.mark.parametrize("empty", [*EMPTY, [""]], ids=repr)
@pytest.mark.parametrize("option", ["lock_args", "lock_idempotency_key"])
def test_an_empty_name_of_an_argument_does_not_switch_its_option_off(option, empty):
    with pytest.raises(ConfigurationError, match=f"{option} of task"):
        effective(new_app(), **{option: empty})


def test_an_empty_value_hides_neither_a_setting_nor_its_other_spelling():
    app = new_app(singleton_lock_ttl=60, SINGLETON_LOCK_TTL="")

    assert effective(app, lock_ttl="")["lock_ttl"] == "60.0"


def test_an_empty_key_prefix_is_still_no_prefix():
    app = new_app(singleton_store_url="memory://", singleton_key_prefix="")

    assert find_store(app).key_prefix == ""


def test_acquire_takes_empty_text_for_its_default_but_not_none_which_may_mean_for_ever():
    stock = lock(new_app(singleton_store_url="memory://"), "stock")

    with held(stock):
        assert stock.acquire(wait_timeout="") is None
        with pytest.raises(TypeError):
            stock.acquire(wait_timeout=None)


def test_a_manual_lock_has_its_defaults_for_empty_values():
    app = new_app(singleton_store_url="memory://", singleton_lock_wait_timeout=5)

    assert (
        lock(app, "stock", lock_limit="", wait_timeout="")._options == lock(app, "stock")._options
    )


@pytest.mark.parametrize(
    ("option", "text", "meant"),
    [
        ("lock_rate", "5.000/d", "5000/d"),
        ("lock_rate", "100/3.600s", "100/3600s"),
        ("lock_ttl", "3.600", "3600"),
        ("lock_reservation_ttl", "86.400s", "86400s"),
        *(("lock_rate", text, None) for text in ("5000/d", "0.500/s", "5.0/s", "5.0000/s")),
        *(("lock_ttl", text, None) for text in ("1.5m", "0.250", "1234.567", 3.625)),
    ],
)
def test_a_dot_that_may_separate_thousands_gets_one_warning(caplog, option, text, meant):
    warn_of_thousands.cache_clear()

    for _ in range(2):
        effective(new_app(), lock_limit=1, **{option: text})

    assert [line.partition("thousands, write ")[2] for line in caplog.messages] == (
        [repr(meant)] if meant else []
    )


def test_settings_in_upper_case_are_read_and_can_be_changed_for_a_test():
    app = new_app(SINGLETON_STORE_URL="redis://locks", SINGLETON_KEY_PREFIX="flask:")
    app.conf.SINGLETON_LONGEST_WAIT = "1m"

    assert locks(app).place == "redis://locks:6379/0 (from SINGLETON_STORE_URL)"
    with fresh_locks(app, longest_wait=2), lock(app, "stock"):
        assert (lock(app, "stock").key[:6], longest_wait(app)) == ("flask:", 2)
    assert longest_wait(app) == 60
    for text in ("True", "False"):
        app.conf.SINGLETON_ENABLED = text
        assert str(is_enabled(app)) == text


def test_two_spellings_of_a_setting_have_to_agree():
    assert is_enabled(new_app(singleton_enabled=False, SINGLETON_ENABLED=False)) is False
    with pytest.raises(ConfigurationError, match="SINGLETON_STORE_URL is also set in lower case"):
        find_store(new_app(singleton_store_url="redis://a", SINGLETON_STORE_URL="redis://b"))


def test_methods_take_durations_as_text():
    app = new_app(singleton_store_url="memory://")
    stock = lock(app, "stock", lock_limit="2")

    locks(app).pause(stock.key, "20m")

    assert locks(app).status(stock.key).pause.ttl_left == pytest.approx(1200, abs=60)
    assert stock.acquire("1ms") is None


@pytest.mark.parametrize("seconds", [math.inf, math.nan, None, 0, True, "soon", 10**9])
def test_a_pause_needs_a_valid_duration(seconds):
    app = new_app(singleton_store_url="memory://")

    with pytest.raises(ConfigurationError, match=r"pause\(\)"):
        locks(app).pause(lock(app, "stock").key, seconds)


@pytest.mark.parametrize(
    ("url", "location", "options", "is_shared"),
    [
        ("redis://localhost", "redis://:secret@127.0.0.1:6379/0", {}, True),
        ("redis://cache/1", ["redis://CACHE:6379/1", "redis://replica/1"], {}, True),
        ("redis://cache/1", "redis://cache/1,redis://replica/1", {}, True),
        ("redis://cache/1", "redis://cache", {"db": "1"}, True),
        ("unix:///run/redis.sock?db=2", "unix:///run/redis.sock?db=2", {}, True),
        ("redis+sentinel://a,b/Main/1", "redis://main/1", {"SENTINELS": [("a", 26379)]}, True),
        ("redis+cluster://a,b", "redis://b", {}, True),
        ("redis://cache/1", "redis://cache/2", {"db": 1}, False),
        ("redis://cache/1", "redis://cache:6380/1", {}, False),
        ("redis://cache/1", "redis://other/1", {}, False),
        ("redis://localhost", "localhost:6379", {}, False),
        ("redis://localhost", "", {}, False),
        ("memory://", "redis://localhost", {}, False),
    ],
)
def test_a_worker_warns_if_clearing_a_django_cache_would_release_its_locks(
    monkeypatch, url, location, options, is_shared
):
    caches = {"pages": {"LOCATION": location, "OPTIONS": options}}
    settings = SimpleNamespace(configured=True, CACHES=caches)
    monkeypatch.setitem(sys.modules, "django.conf", SimpleNamespace(settings=settings))
    app = new_app(**{"result_backend" if url.startswith("redis:") else "singleton_store_url": url})
    worker = SimpleNamespace(app=app, pool_cls="prefork", time_limit=60, soft_time_limit=None)

    assert ["cache 'pages'" in line for line in warnings_on_setup(worker)] == [True] * is_shared


@pytest.mark.parametrize("is_whole", [True, False])
def test_a_caches_dict_works_as_the_address_but_gets_a_warning(caplog, is_whole):
    entry = {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": "redis://:secret@cache/3"}
    app = new_app("CELERY", CELERY_SINGLETON_STORE_URL={"default": entry} if is_whole else entry)

    assert locks(app).place.startswith("redis://cache:6379/3")
    assert "CELERY_SINGLETON_STORE_URL is a dict" in caplog.text
    assert "secret" not in caplog.text
