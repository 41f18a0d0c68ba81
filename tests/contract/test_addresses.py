"""Stores that are found through Celery's own connections, against a real server."""

from __future__ import annotations

import pytest
from celery import Celery, Task
from kombu.exceptions import OperationalError

from celery_singleton_lock import SingletonTask
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.errors import StoreError
from celery_singleton_lock.locking.stores.base import Claimant, LockRequest
from redis_server import RedisServer
from support.servers import socket_path

ME = Claimant("me", "celery@here", 11)
PASSWORD = "s3cr3t-pw"


@pytest.fixture(scope="module")
def server():
    """A server that wants a password and listens on a socket too."""
    with (
        socket_path() as socket,
        RedisServer("--requirepass", PASSWORD, "--unixsocket", str(socket)) as server,
    ):
        server.socket = socket
        yield server


def locks_of(**settings):
    app = Celery("address", set_as_current=False)
    app.conf.update({"broker_url": "memory://", "result_backend": "cache+memory://", **settings})
    return AppLocks.of(app)


def with_password(server, database):
    return server.url(database).replace("//", f"//:{PASSWORD}@")


@pytest.mark.parametrize("setting", ["broker_url", "result_backend", "singleton_store_url"])
def test_locks_are_stored_in_the_redis_that_the_setting_names(server, setting):
    locks = locks_of(**{setting: with_password(server, 3)})

    locks.check()
    assert locks.store.acquire(LockRequest("singleton:{1}:1:here", "a", 60.0, ME)).is_acquired

    assert locks.address.origin == setting
    with server.client(database=3, password=PASSWORD) as client:
        assert client.exists("singleton:{1}:1:here")
        client.flushdb()
    locks.store.close()


@pytest.mark.parametrize("setting", ["broker_url", "result_backend", "singleton_store_url"])
def test_the_store_address_can_be_a_unix_socket(server, setting):
    locks = locks_of(**{setting: f"redis+socket://:{PASSWORD}@{server.socket}?virtual_host=4"})

    locks.check()
    assert locks.store.acquire(LockRequest("singleton:{1}:1:here", "a", 60.0, ME)).is_acquired

    assert str(locks.store) == f"unix://{server.socket}?db=4"
    with server.client(database=4, password=PASSWORD) as client:
        assert client.exists("singleton:{1}:1:here")
        client.flushdb()
    locks.store.close()


@pytest.mark.parametrize("setting", ["broker_url", "result_backend"])
def test_always_eager_falls_back_to_memory_if_celerys_redis_is_down(setting, nowhere, caplog):
    locks = locks_of(**{setting: f"redis://{nowhere}/0", "task_always_eager": True})

    assert str(locks) == "memory:// (from task_always_eager)"
    assert locks.store.acquire(LockRequest("singleton:{1}:1:here", "a", 60.0, ME)).is_acquired
    (warning,) = caplog.messages
    for part in ("redis://", "'memory://'", "singleton_enabled"):
        assert part in warning
    with pytest.raises(StoreError, match="did not answer"):
        locks.check()  # of a worker, which is not alone


@pytest.mark.parametrize("setting", ["broker_url", "result_backend"])
def test_always_eager_uses_celerys_redis_if_it_is_up(server, setting):
    locks = locks_of(**{setting: with_password(server, 3), "task_always_eager": True})

    assert locks.address.origin == setting
    locks.store.close()


def test_always_eager_never_replaces_an_explicit_store_url(nowhere):
    locks = locks_of(singleton_store_url=f"redis://{nowhere}/0", task_always_eager=True)

    assert str(locks.store) == f"redis://{nowhere}/0"


@pytest.mark.parametrize("setting", ["broker", "result_backend"])
def test_a_global_key_prefix_of_none_is_no_prefix(server, setting):
    url = {setting.replace("broker", "broker_url"): with_password(server, 0)}
    locks = locks_of(**url, **{f"{setting}_transport_options": {"global_keyprefix": None}})

    assert locks.address.key_prefix == "singleton:"
    locks.store.close()


def test_the_brokers_global_key_prefix_is_prepended_to_lock_keys(server):
    locks = locks_of(
        broker_url=with_password(server, 0),
        broker_transport_options={"global_keyprefix": "shop:"},
    )

    assert locks.address.key_prefix == "shop:singleton:"
    locks.store.close()


@pytest.mark.parametrize(
    "options",
    [
        {"base": Task},
        {},
        {"lock_scope": "one_in_total"},
        {"lock_scope": "one_queued_one_running"},
        {"lock_idempotency_key": "order"},
        {"lock_debounce": 1, "lock_args": "order"},
    ],
    ids=str,
)
def test_the_first_call_of_a_process_fails_like_a_plain_one_if_the_broker_is_down(options, nowhere):
    def buy(order): ...

    with Celery(broker=f"redis://{nowhere}/0", set_as_current=False) as app:
        app.conf.broker_transport_options = {"max_retries": 0}
        task = app.task(**{"base": SingletonTask, "shared": False, **options})(buy)

        with pytest.raises(OperationalError):
            task.apply_async((7,), retry=False)
