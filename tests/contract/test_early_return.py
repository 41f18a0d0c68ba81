"""What a worker holds back comes to another one soon after its death: with a real Redis broker."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from kombu import Connection, Consumer, Queue

from celery_singleton_lock.worker import early_return
from celery_singleton_lock.worker.early_return import EarlyReturn
from waiting import wait_until

QUEUE = "celery"


@pytest.fixture
def new_worker(private_server, monkeypatch):
    """What Celery's consumer has of one connection, and the messages that it has fetched."""
    monkeypatch.setattr(early_return, "LOOK_EVERY", 0.01)
    workers = []

    def new_worker(prefix=""):
        connection = Connection(
            private_server.url(), transport_options={"global_keyprefix": prefix}
        )
        fetched, soon = [], []
        consumer = Consumer(connection, Queue(QUEUE), on_message=fetched.append)
        consumer.consume()
        worker = SimpleNamespace(
            connection=connection,
            task_consumer=consumer,
            call_soon=lambda call, *args: soon.append((call, args)),
            timer=SimpleNamespace(call_after=lambda _, call, args: soon.append((call, args))),
            fetched=fetched,
        )

        def loop():
            """One turn of its main loop."""
            while soon:
                call, args = soon.pop()
                call(*args)

        worker.loop = loop
        worker.early = EarlyReturn(worker, lambda: {each.delivery_tag for each in fetched})
        workers.append(worker)
        return worker

    yield new_worker
    for each in workers:
        each.early.close(is_worker_stopping=False)
        each.connection.close()


@pytest.fixture
def deliver():
    """Publishes so many messages, and has a worker fetch them."""

    def deliver(worker, count):
        with worker.connection.Producer() as producer:
            for number in range(count):
                producer.publish({"number": number}, routing_key=QUEUE)
        while len(worker.fetched) < count:
            worker.connection.drain_events(timeout=10)

    return deliver


def noted(client, prefix=""):
    """Delivery tag → since when nobody has said that its worker lives."""
    return dict(client.zrange(f"{prefix}unacked_index:held-back", 0, -1, withscores=True))


@pytest.mark.parametrize("prefix", ["", "shop:"])
def test_the_messages_of_a_dead_worker_come_to_another_one(
    private_server, new_worker, deliver, monkeypatch, prefix
):
    dead, other = new_worker(prefix), new_worker(prefix)
    assert EarlyReturn.is_needed(dead)
    deliver(dead, 250)
    with private_server.client() as client:
        wait_until(lambda: len(noted(client, prefix)) == 250, "all are noted")

        dead.early.close(is_worker_stopping=False)
        monkeypatch.setattr(early_return, "RETURNS_AFTER", 0.1)

        queue = prefix + QUEUE
        wait_until(lambda: other.loop() or client.llen(queue) == 250, "all have come back")
        assert noted(client, prefix) == {}


def test_a_message_stays_as_long_as_its_worker_lives(private_server, new_worker, deliver):
    worker = new_worker()
    deliver(worker, 1)
    with private_server.client() as client:
        (first,) = wait_until(lambda: noted(client).values(), "it is noted")
        wait_until(lambda: next(iter(noted(client).values())) > first, "it is noted again")

        message = worker.fetched.pop()

        wait_until(lambda: noted(client) == {}, "it is no longer held back")
        message.ack()
        assert client.hlen("unacked") == 0


def test_a_worker_that_stops_gives_its_messages_back_before_its_runs_have_ended(
    private_server, new_worker, deliver
):
    worker = new_worker()
    deliver(worker, 3)

    worker.early.close(is_worker_stopping=True)

    with private_server.client() as client:
        assert (client.llen(QUEUE), client.hlen("unacked"), noted(client)) == (3, 0, {})


def test_a_thread_ends_with_its_connection(new_worker):
    worker = new_worker()
    (thread,) = [
        each for each in early_return.threading.enumerate() if each.name == "singleton-early-return"
    ]

    worker.early.close(is_worker_stopping=False)

    wait_until(lambda: not thread.is_alive(), "it has ended")


def test_a_broker_that_returns_them_soon_or_by_itself_needs_no_such_thing(new_worker):
    worker = new_worker()
    worker.task_consumer.channel.visibility_timeout = 60
    assert not EarlyReturn.is_needed(worker)

    with Connection("memory://") as connection:
        in_memory = SimpleNamespace(connection=connection)
        assert not EarlyReturn.is_needed(in_memory)


@pytest.fixture
def without_thread(monkeypatch):
    """Workers look only when a test says so."""
    monkeypatch.setattr(EarlyReturn, "_go_on", lambda _: None)


@pytest.mark.usefixtures("without_thread")
@pytest.mark.parametrize("count", [0, 20])
def test_a_worker_renews_its_entries_and_looks_for_dead_workers_in_one_round_trip(
    private_server, new_worker, deliver, count
):
    worker = new_worker()
    deliver(worker, count)
    worker.early._look(renews_all=True)
    del worker.fetched[::2]
    with private_server.client() as client:
        before = client.info("stats")["total_reads_processed"]

        worker.early._look(renews_all=True)

        assert client.info("stats")["total_reads_processed"] - before == 1 + 1  # INFO itself
        assert noted(client).keys() == {each.delivery_tag for each in worker.fetched}


@pytest.mark.usefixtures("without_thread")
def test_thousands_of_entries_come_and_go_in_the_form_that_earlier_releases_read(
    private_server, new_worker
):
    worker = new_worker()
    with private_server.client() as client:
        for numbers in (range(10_000), range(9000, 11_500)):
            worker.fetched[:] = [SimpleNamespace(delivery_tag=str(each)) for each in numbers]
            client.script_flush()  # as a restart does
            began, _ = client.time()

            worker.early._look(renews_all=True)

            entries = noted(client)
            assert entries.keys() == set(map(str, numbers))
            assert began <= min(entries.values()) <= max(entries.values()) < client.time()[0] + 1
            assert client.ttl("unacked_index:held-back") > 0
