"""Messages that TLS has read ahead do not wait for the next event."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from celery_singleton_lock.worker.brokers.tls_buffer import TlsBuffer

pytestmark = pytest.mark.by_version


@pytest.fixture
def worker():
    """A worker's consumer, and what is in the buffer of its connection."""
    buffer = [1, 2, 3]

    def drain_events(timeout):
        assert timeout == 0
        if buffer.pop() == 1:
            raise TimeoutError("half a message")

    sock = SimpleNamespace(pending=lambda: len(buffer))
    connection = SimpleNamespace(connection=SimpleNamespace(sock=sock), drain_events=drain_events)
    return SimpleNamespace(connection=connection, hub=SimpleNamespace(on_tick=set())), buffer


def test_a_round_of_the_event_loop_empties_the_buffer(worker):
    consumer, buffer = worker
    tls_buffer = TlsBuffer(consumer)

    for tick in consumer.hub.on_tick:
        tick()

    assert buffer == []
    tls_buffer.close()
    assert consumer.hub.on_tick == set()


def test_without_tls_or_an_event_loop_there_is_nothing_to_do(worker):
    consumer, _ = worker
    consumer.hub = None
    TlsBuffer(consumer).close()

    consumer.hub = SimpleNamespace(on_tick=set())
    del consumer.connection.connection.sock.pending
    TlsBuffer(consumer).close()
    assert consumer.hub.on_tick == set()
