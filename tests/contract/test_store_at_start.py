"""Which faults of a real Redis stop a starting worker, and which it waits out."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
import redis
from celery import Celery

from celery_singleton_lock import StoreError
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.worker.store_check import is_outage


@pytest.mark.parametrize(
    ("url", "command", "is_waited_out"),
    [
        ("redis://{nowhere}", "PING", True),
        ("redis+cluster://{nowhere}", "PING", True),
        ("redis+sentinel://{nowhere}/locks", "PING", True),
        ("redis://{server}?confirm=1", "PING", True),
        ("redis://{server}", "CONFIG SET maxmemory 1", True),
        ("redis://{server}", "CONFIG SET maxclients 1", True),
        ("redis://{server}", "CONFIG SET min-replicas-to-write 1", True),
        ("redis://{server}", "CONFIG SET requirepass secret", False),
        ("redis://:wrong@{server}", "CONFIG SET requirepass secret", False),
        ("redis://{server}", "ACL SETUSER default -evalsha", False),
        ("redis://{server}", "REPLICAOF {nowhere}", False),
        ("redis://{server}/99", "PING", False),
        ("redis+cluster://{server}", "PING", False),
        ("redis+sentinel://{server}/locks", "PING", False),
        ("redis+sentinel://{server}/locks", "CONFIG SET requirepass secret", False),
        ("redis+cluster://{server}", "CONFIG SET requirepass secret", False),
    ],
)
def test_only_a_wrong_setup_stops_a_worker(private_server, nowhere, url, command, is_waited_out):
    url = url.format(server=f"127.0.0.1:{private_server.port}", nowhere=nowhere)
    locks = AppLocks.of(Celery(set_as_current=False, changes={"singleton_store_url": url}))
    with private_server.client() as client:
        client.execute_command(*command.format(nowhere=nowhere.replace(":", " ")).split())

        with pytest.raises(StoreError) as caught:
            locks.check()

    locks.store.close()
    assert is_outage(caught.value) is is_waited_out, caught.value


def error_of_check(url):
    locks = AppLocks.of(Celery(set_as_current=False, changes={"singleton_store_url": url}))
    with pytest.raises(StoreError) as caught:
        locks.check()
    return caught.value


WORDS = ["authentication", "ClientAuthenticationError", "AuthenticationError", "noauth"]
WORDS += ["wrongpass", "CERTIFICATE_STORE", "WRONG_VERSION_NUMBER", "BUSY", "OOM", "maxmemory"]


@pytest.mark.parametrize("word", WORDS)
def test_a_store_that_is_down_is_waited_for_whatever_its_address_is(word):
    error = error_of_check(f"unix:///missing/{word}.sock")

    assert is_outage(error), error
    assert "password" not in str(error)


@pytest.mark.parametrize("word", WORDS)
def test_a_failing_credential_provider_is_waited_for_whatever_it_raises(
    private_server, monkeypatch, word
):
    fault = type(word, (Exception,), {})
    monkeypatch.setattr("support.tasks.token_provider.fetch", Mock(side_effect=fault))

    error = error_of_check(
        f"{private_server.url()}?credential_provider=support.tasks.token_provider.Tokens"
    )

    assert word in str(error)
    assert is_outage(error), error


@pytest.mark.parametrize("word", WORDS)
@pytest.mark.parametrize(
    ("answer", "is_waited_out"),
    [
        ("max concurrent connections exceeded", True),
        ("max daily request limit exceeded. Limit: 10000", True),
        ("DB capacity quota exceeded", True),
        ("max number of clients + cluster connections reached", True),
        ("this user has no permissions to run the 'evalsha' command", False),
    ],
)
def test_only_its_answer_decides_whether_a_refusal_is_waited_out(
    monkeypatch, word, answer, is_waited_out
):
    refuse = Mock(side_effect=redis.ResponseError(answer))
    monkeypatch.setattr(redis.UnixDomainSocketConnection, "connect", refuse)

    error = error_of_check(f"unix:///missing/{word}.sock")

    assert error.is_refused
    assert is_outage(error) is is_waited_out, error


def test_a_store_of_the_users_own_is_waited_for_unless_it_refuses():
    assert is_outage(StoreError("etcd timed out"))
    assert not is_outage(StoreError("etcd says no", is_refused=True))
