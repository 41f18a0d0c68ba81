"""Where the locks are: found in the app's configuration, without connecting."""

from __future__ import annotations

import ssl

import pytest
import redis
from celery import Celery

from celery_singleton_lock.app.address import find_store
from celery_singleton_lock.errors import ConfigurationError
from celery_singleton_lock.locking.stores import store_from_url
from celery_singleton_lock.locking.stores.base import ALL_REPLICAS
from celery_singleton_lock.locking.stores.client.endpoint import COMMAND_TIMEOUT
from celery_singleton_lock.locking.stores.memory import MemoryStore
from celery_singleton_lock.locking.stores.redis import RedisStore

pytestmark = pytest.mark.by_version

SECRET = "s3cr3t-pw"


def an_app(**settings):
    app = Celery("address", set_as_current=False)
    app.conf.update({"broker_url": "memory://", **settings})
    return app


def connection_kwargs(store: RedisStore) -> dict:
    return store._connections._new_connection.keywords


def test_the_store_url_setting_wins_over_the_result_backend():
    address = find_store(
        an_app(singleton_store_url="redis://locks:1234/5", result_backend="redis://results/1")
    )

    assert str(address.new_store()) == "redis://locks:1234/5"
    assert address.origin == "singleton_store_url"
    assert address.key_prefix == "singleton:"


def test_the_store_defaults_to_the_result_backend_with_all_its_options():
    address = find_store(
        an_app(
            result_backend=f"redis://user:{SECRET}@results:1234/5",
            redis_socket_keepalive=True,
            redis_backend_health_check_interval=17,
            result_backend_transport_options={"global_keyprefix": "shop"},
        )
    )
    store = address.new_store()
    kwargs = connection_kwargs(store)

    assert str(store) == "redis://results:1234/5"
    assert address.origin == "result_backend"
    assert (kwargs["username"], kwargs["password"]) == ("user", SECRET)
    assert kwargs["socket_keepalive"] is True
    assert kwargs["health_check_interval"] == 17
    assert address.key_prefix == "shop_singleton:"  # as Celery puts it before its own keys


def test_the_store_inherits_tls_from_the_result_backend():
    address = find_store(
        an_app(
            result_backend="rediss://results:1234/0",
            redis_backend_use_ssl={"ssl_cert_reqs": "required", "ssl_ca_certs": "/ca.pem"},
        )
    )

    store = address.new_store()
    assert str(store) == "rediss://results:1234/0"
    assert issubclass(store._connections._new_connection.func, redis.SSLConnection)
    assert connection_kwargs(store)["ssl_ca_certs"] == "/ca.pem"


def test_the_store_inherits_a_unix_socket_from_the_result_backend():
    address = find_store(an_app(result_backend="redis+socket:///run/redis.sock?virtual_host=3"))

    assert str(address.new_store()) == "unix:///run/redis.sock?db=3"


def test_the_store_does_not_inherit_the_result_backends_socket_timeout():
    kwargs = connection_kwargs(
        find_store(an_app(result_backend="redis://results", redis_socket_timeout=120)).new_store()
    )

    assert kwargs["socket_timeout"] == kwargs["socket_connect_timeout"] == COMMAND_TIMEOUT


def test_redis_py_retries_are_turned_off():
    store = find_store(an_app(singleton_store_url="redis://locks")).new_store()
    connection = store._connections._new_connection()

    assert connection.retry._retries == 0


def test_the_url_may_set_its_own_socket_timeout():
    store = store_from_url("redis://locks/0?socket_timeout=0.5", "x")

    assert connection_kwargs(store)["socket_timeout"] == 0.5


@pytest.mark.parametrize(
    ("url", "address"),
    [
        ("redis://", "redis://localhost:6379/0"),
        ("redis://host", "redis://host:6379/0"),
        ("redis://[::1]:1", "redis://[::1]:1/0"),
        (f"redis://user:{SECRET}@host:1/2", "redis://host:1/2"),
        (f"redis://host/1?password={SECRET}", "redis://host:6379/1"),
        ("rediss://host?ssl_cert_reqs=CERT_REQUIRED", "rediss://host:6379/0"),
        ("unix:///run/redis.sock?db=2", "unix:///run/redis.sock?db=2"),
        ("redis+socket:///run/redis.sock?virtual_host=2", "unix:///run/redis.sock?db=2"),
    ],
)
def test_a_store_url_is_displayed_in_a_normalised_form(url, address):
    assert str(store_from_url(url, "x")) == address


@pytest.mark.parametrize(
    "url",
    [
        "",
        5,
        f"amqp://user:{SECRET}@host",
        f"redis://:{SECRET}@host:port",
        f"redis://:{SECRET}/with/slashes@host:1",
        "redis://host/zero",
        f"redis://:12#{SECRET}@host:6379/0",
        f"redis://:12?{SECRET}@host",
        "rediss://host/0?ssl_cert_reqs=bogus",
        "redis://host/0?socket_timeout=soon",
        f"redis://host/0?passwrod={SECRET}",
        "memory://host",
    ],
)
def test_a_wrong_url_names_the_setting_and_never_the_password(url):
    with pytest.raises(ConfigurationError, match="The setting singleton_store_url") as caught:
        store_from_url(url, "The setting singleton_store_url")

    assert SECRET not in str(caught.value)
    assert caught.value.__cause__ is None
    assert caught.value.__suppress_context__ or caught.value.__context__ is None


def test_the_repr_of_an_address_hides_its_password():
    for settings in (
        {"singleton_store_url": f"redis://:{SECRET}@locks/0"},
        {"result_backend": f"redis://:{SECRET}@results/0"},
    ):
        assert SECRET not in repr(find_store(an_app(**settings)))


def test_without_any_redis_the_error_says_what_to_set():
    with pytest.raises(ConfigurationError, match="Set singleton_store_url"):
        find_store(an_app(result_backend="cache+memory://"))


SENTINELS = f"sentinel://:{SECRET}@a:26379/3;sentinel://b:26380"


def test_the_store_inherits_the_result_backends_sentinels_and_their_options():
    address = find_store(
        an_app(
            result_backend=SENTINELS,
            result_backend_transport_options={
                "master_name": "main",
                "sentinel_kwargs": {"password": "theirs", "ssl": True},
            },
            redis_backend_use_ssl={"ssl_cert_reqs": "none"},
        )
    )
    store = address.new_store()
    primary = store._connections._new_connection

    assert str(store) == "rediss+sentinel://a:26379,b:26380/main/3"
    assert address.origin == "result_backend"
    assert primary._new_connection.keywords["password"] == SECRET
    assert primary._new_connection.keywords["ssl_cert_reqs"] is ssl.CERT_NONE
    sentinel = primary._sentinels[0]
    assert issubclass(sentinel.func, redis.SSLConnection)
    assert sentinel.keywords["password"] == "theirs"
    assert sentinel.keywords["socket_timeout"] < COMMAND_TIMEOUT
    assert SECRET not in repr(address)


@pytest.mark.parametrize("setting", ["result_backend", "broker_url"])
def test_a_sentinel_url_without_master_name_is_an_error_that_names_the_option(setting):
    with pytest.raises(ConfigurationError, match=r"Set master_name in \w+_transport_options"):
        find_store(an_app(**{setting: SENTINELS}))


@pytest.mark.parametrize(
    ("settings", "confirmed_by"),
    [
        ({"singleton_store_url": "redis://locks"}, 0),
        ({"singleton_store_url": "redis://locks", "singleton_store_confirm": 2}, 2),
        ({"singleton_store_url": "redis://locks?confirm=1", "singleton_store_confirm": 2}, 1),
        ({"singleton_store_url": "redis+cluster://locks"}, 1),
        (
            {
                "singleton_store_url": "sentinel://a?master_name=m;sentinel://b",
                "singleton_store_confirm": 2,
            },
            2,
        ),
        ({"singleton_store_url": "redis+sentinel://a,b/main", "singleton_store_confirm": 0}, 0),
        ({"result_backend": "redis://results"}, 0),
        ({"result_backend": "redis://results", "singleton_store_confirm": 1}, 1),
        ({"result_backend": "redis://results", "singleton_store_confirm": "all"}, ALL_REPLICAS),
        ({"singleton_store_url": "redis://locks", "singleton_store_confirm": "all"}, ALL_REPLICAS),
        ({"singleton_store_url": "redis://locks", "singleton_store_confirm": "ALL "}, ALL_REPLICAS),
        ({"result_backend": "redis://results", "SINGLETON_STORE_CONFIRM": " 2"}, 2),
    ],
)
def test_the_settings_decide_how_many_replicas_confirm_a_lock(settings, confirmed_by):
    assert find_store(an_app(**settings)).new_store().endpoint.confirmed_by == confirmed_by


@pytest.mark.parametrize("value", [-1, True, "one", 1.5])
def test_the_error_for_a_wrong_number_of_replicas_names_the_setting(value):
    with pytest.raises(ConfigurationError, match="The setting singleton_store_confirm"):
        find_store(an_app(singleton_store_url="redis://locks", singleton_store_confirm=value))


def test_eager_mode_without_a_redis_locks_in_memory():
    assert isinstance(find_store(an_app(task_always_eager=True)).new_store(), MemoryStore)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"singleton_key_prefix": "{shop}:"}, "The setting singleton_key_prefix"),
        ({"singleton_key_prefix": 5}, "The setting singleton_key_prefix"),
        (
            {"result_backend_transport_options": {"global_keyprefix": "{shop}"}},
            "The global_keyprefix of result_backend",
        ),
    ],
)
def test_the_error_for_a_wrong_key_prefix_names_the_setting(settings, message):
    with pytest.raises(ConfigurationError, match=message):
        find_store(an_app(result_backend="redis://results", **settings))
