"""Which faults of a real Redis stop a starting worker, and which it waits out."""

from __future__ import annotations

import pytest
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


def test_a_store_of_the_users_own_is_waited_for_unless_it_refuses():
    assert is_outage(StoreError("etcd timed out"))
    assert not is_outage(StoreError("etcd says no", is_refused=True))
