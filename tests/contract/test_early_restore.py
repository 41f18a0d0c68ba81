"""The list of waiting messages in a real Redis broker, and how workers keep and read it."""

from __future__ import annotations

import threading
import time
from contextlib import suppress
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from kombu import Connection, Consumer, Queue
from redis.exceptions import NoPermissionError

from celery_singleton_lock.worker.brokers import redis_restore as early_restore
from celery_singleton_lock.worker.brokers.redis_restore import EarlyRestore
from support.lapsing import let_entries_lapse
from support.waiting import DEADLINE, wait_until

QUEUE = "celery"


def request_of(message, info):
    return SimpleNamespace(
        message=message, delivery_info=info, acknowledged=False, is_in_pool=False
    )


@pytest.fixture
def new_worker(private_server, monkeypatch):
    """What Celery's consumer has of one connection, and the messages that it has fetched."""
    monkeypatch.setattr(early_restore, "POLL_INTERVAL", 0.01)
    workers = []

    def new_worker(prefix=""):
        connection = Connection(
            private_server.url(), transport_options={"global_keyprefix": prefix}
        )
        fetched, soon = [], []

        def receive(message):
            info = message.delivery_info
            fetched.append(request_of(message, info))
            worker.early.note_received(fetched[-1])

        consumer = Consumer(connection, Queue(QUEUE), on_message=receive)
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
        worker.early = EarlyRestore(worker)
        workers.append(worker)
        return worker

    yield new_worker
    for opened in workers:
        opened.early.close()
        opened.connection.close()


@pytest.fixture
def deliver():
    """Publishes so many messages, and has a worker fetch them."""

    def deliver(worker, count):
        with worker.connection.Producer() as producer:
            for number in range(count):
                producer.publish({"number": number}, routing_key=QUEUE)
        fetch(worker, count)

    return deliver


def fetch(worker, count):
    while len(worker.fetched) < count:
        worker.connection.drain_events(timeout=DEADLINE)


def noted(client, prefix=""):
    """Delivery tag → since when nobody has said that its worker lives."""
    return dict(client.zrange(f"{prefix}unacked_index:held-back", 0, -1, withscores=True))


@pytest.mark.parametrize("prefix", ["", "shop:"])
def test_the_messages_of_a_dead_worker_are_requeued_by_another_worker(
    private_server, new_worker, deliver, monkeypatch, prefix
):
    dead, other = new_worker(prefix), new_worker(prefix)
    assert EarlyRestore.is_needed(dead)
    deliver(dead, 250)
    with private_server.client() as client:
        wait_until(lambda: len(noted(client, prefix)) == 250, "all are noted")

        dead.early.close()
        monkeypatch.setattr(early_restore, "RETURNS_AFTER", 0.1)

        queue = prefix + QUEUE
        wait_until(lambda: other.loop() or client.llen(queue) == 250, "all have come back")
        assert noted(client, prefix) == {}


def test_the_entry_of_a_message_is_renewed_until_the_worker_forgets_it(
    private_server, new_worker, deliver
):
    worker = new_worker()
    deliver(worker, 1)
    with private_server.client() as client:
        (first,) = wait_until(lambda: noted(client).values(), "it is noted")
        wait_until(lambda: next(iter(noted(client).values())) > first, "it is noted again")

        worker.early.forget(worker.fetched[0])

        wait_until(lambda: noted(client) == {}, "its entry is removed")


def test_a_stopping_worker_requeues_its_waiting_messages_at_once(
    private_server, new_worker, deliver
):
    worker = new_worker()
    deliver(worker, 3)
    with private_server.client() as client:
        wait_until(lambda: len(noted(client)) == 3, "all are noted")
        with pytest.raises(TimeoutError):  # leaves a BRPOP that would take the first one again
            worker.connection.drain_events(timeout=0.01)

        worker.early.requeue(has_pool_stopped=False)

        assert (client.llen(QUEUE), client.hlen("unacked"), noted(client)) == (3, 0, {})
        other = new_worker()
        fetch(other, 3)
        assert [request.message.payload["number"] for request in other.fetched] == [0, 1, 2]
        worker.connection.close()
        assert (client.llen(QUEUE), client.hlen("unacked")) == (0, 3)


def test_a_run_in_the_pool_of_a_stopping_worker_stays_listed_until_it_starts_or_the_pool_stops(
    private_server, new_worker, deliver
):
    worker = new_worker()
    deliver(worker, 2)
    starts, stays = worker.fetched
    starts.is_in_pool = stays.is_in_pool = True
    with private_server.client() as client:
        worker.early.requeue(has_pool_stopped=False)
        wait_until(lambda: len(noted(client)) == 2, "both are noted")

        worker.early.forget(starts)
        wait_until(lambda: list(noted(client)) == [stays.message.delivery_tag], "one is left")

        worker.early.requeue(has_pool_stopped=True)
        assert (client.llen(QUEUE), client.hlen("unacked"), noted(client)) == (1, 1, {})


def test_an_urgent_message_is_listed_by_the_thread_before_its_next_look(
    private_server, new_worker, monkeypatch
):
    writers = []
    update = EarlyRestore._update

    def note_and_update(*args):
        writers.append(threading.current_thread())
        return update(*args)

    monkeypatch.setattr(EarlyRestore, "_update", note_and_update)
    monkeypatch.setattr(early_restore, "POLL_INTERVAL", 2 * DEADLINE)
    worker = new_worker()
    wait_until(lambda: writers, "the first look has begun")

    worker.early.note_received(request_of(SimpleNamespace(delivery_tag="7"), {}), is_urgent=True)

    with private_server.client() as client:
        wait_until(lambda: list(noted(client)) == ["7"], "it is listed")
    assert threading.current_thread() not in writers


def test_the_thread_ends_with_its_worker(new_worker):
    worker = new_worker()
    (thread,) = [
        thread for thread in threading.enumerate() if thread.name == "singleton-early-return"
    ]

    worker.early.close()

    wait_until(lambda: not thread.is_alive(), "it has ended")


def test_early_restore_is_off_for_other_brokers_and_short_visibility_timeouts(new_worker):
    worker = new_worker()
    worker.task_consumer.channel.visibility_timeout = 60
    assert not EarlyRestore.is_needed(worker)

    with Connection("memory://") as connection:
        in_memory = SimpleNamespace(connection=connection)
        assert not EarlyRestore.is_needed(in_memory)


@pytest.fixture
def without_thread(new_worker, monkeypatch):
    """Workers look only when a test says so, and take no slow test for an outage of the broker."""
    monkeypatch.setattr(EarlyRestore, "_run", lambda _: None)
    monkeypatch.setattr(early_restore, "POLL_INTERVAL", DEADLINE)


@pytest.mark.usefixtures("without_thread")
@pytest.mark.parametrize("count", [0, 20])
def test_a_worker_renews_its_entries_and_checks_for_dead_workers_in_one_round_trip(
    private_server, new_worker, deliver, count
):
    worker = new_worker()
    deliver(worker, count)
    worker.early._poll(renews_all=True)
    for request in worker.fetched[::2]:
        worker.early.forget(request)
    with private_server.client() as client:
        before = client.info("stats")["total_reads_processed"]

        worker.early._poll(renews_all=True)

        assert client.info("stats")["total_reads_processed"] - before == 1 + 1  # INFO itself
        assert noted(client).keys() == {
            request.message.delivery_tag for request in worker.fetched[1::2]
        }


@pytest.mark.usefixtures("without_thread")
def test_the_end_of_a_run_leaves_the_entry_of_a_later_delivery(private_server, new_worker):
    worker = new_worker()
    earlier, later = (request_of(SimpleNamespace(delivery_tag="7"), {}) for _ in range(2))
    worker.early.note_received(later)

    worker.early.forget(earlier)
    worker.early._poll(renews_all=True)

    with private_server.client() as client:
        assert list(noted(client)) == ["7"]


@pytest.mark.usefixtures("without_thread")
def test_thousands_of_entries_come_and_go_in_the_form_that_earlier_releases_read(
    private_server, new_worker
):
    worker = new_worker()
    with private_server.client() as client:
        for numbers in (range(10_000), range(9000, 11_500)):
            for request in worker.fetched:
                worker.early.forget(request)
            worker.fetched[:] = [
                request_of(SimpleNamespace(delivery_tag=str(n)), {}) for n in numbers
            ]
            for request in worker.fetched:
                worker.early.note_received(request)
            client.script_flush()  # as a restart does
            began, _ = client.time()

            worker.early._poll(renews_all=True)

            entries = noted(client)
            assert entries.keys() == set(map(str, numbers))
            assert began <= min(entries.values()) <= max(entries.values()) < client.time()[0] + 1
            assert client.ttl("unacked_index:held-back") > 0


def sweep(worker):
    """Have a worker look for the messages of dead workers, and put them back."""
    worker.early._poll(renews_all=True)
    worker.loop()


@pytest.mark.usefixtures("without_thread")
def test_a_run_that_starts_before_the_next_poll_costs_the_broker_nothing(
    private_server, new_worker, deliver
):
    worker = new_worker()
    deliver(worker, 1)
    worker.early.forget(worker.fetched[0])
    with private_server.client() as client:
        before = client.info("stats")["total_reads_processed"]

        worker.early._poll(renews_all=False)

        assert client.info("stats")["total_reads_processed"] - before == 1  # INFO itself


@pytest.mark.usefixtures("without_thread")
@pytest.mark.parametrize("is_answer_lost", [False, True])
@pytest.mark.parametrize("moment", ["during a look", "after it", "after a lost connection"])
def test_a_run_that_has_started_leaves_no_entry(
    private_server, new_worker, deliver, monkeypatch, moment, is_answer_lost
):
    worker = new_worker()
    deliver(worker, 1)
    early, (request,), update = worker.early, worker.fetched, worker.early._update

    def update_with_accidents(*tags):
        if moment == "during a look":
            early.forget(request)
        update(*tags)
        if is_answer_lost:
            raise ConnectionError

    with monkeypatch.context() as patch, suppress(ConnectionError):
        patch.setattr(early, "_update", update_with_accidents)
        early._poll(renews_all=False)
    if moment == "after a lost connection":
        early.disconnect()
    if moment != "during a look":
        early.forget(request)
    early._poll(renews_all=False)

    with private_server.client() as client:
        assert noted(client) == {}


@pytest.mark.usefixtures("without_thread")
@pytest.mark.parametrize("has_looked", [False, True])
def test_an_entry_from_a_lost_connection_does_not_take_the_message_from_the_next_worker(
    private_server, new_worker, deliver, has_looked
):
    first = new_worker()
    deliver(first, 1)
    first.early._poll(renews_all=True)
    first.connection.close()  # kombu requeues the message
    first.early.disconnect()
    second = new_worker()
    fetch(second, 1)
    second.early.forget(second.fetched[0])
    with private_server.client() as client:
        let_entries_lapse(client, are_deliveries_old=has_looked)
        if has_looked:
            second.early._poll(renews_all=False)

        sweep(new_worker())

        assert (client.llen(QUEUE), client.hlen("unacked")) == (0, 1)


@pytest.mark.usefixtures("without_thread")
@pytest.mark.parametrize("is_stopping", [False, True])
def test_messages_that_a_worker_could_not_requeue_are_restored_from_their_entries(
    private_server, new_worker, deliver, is_stopping
):
    worker = new_worker()
    deliver(worker, 2)
    worker.early._poll(renews_all=True)
    with private_server.client() as client:
        if is_stopping:
            client.execute_command("ACL", "SETUSER", "default", "-watch")
            worker.early.requeue(has_pool_stopped=False)
            client.execute_command("ACL", "SETUSER", "default", "+watch")
        else:
            worker.early.disconnect()
        let_entries_lapse(client)
        worker.early._poll(renews_all=True)

        sweep(new_worker())

        assert (client.llen(QUEUE), noted(client)) == (2, {})


@pytest.mark.usefixtures("without_thread")
def test_a_message_whose_move_has_failed_is_restored_from_its_entry(
    private_server, new_worker, deliver
):
    worker = new_worker()
    deliver(worker, 1)
    worker.early._poll(renews_all=True)
    with private_server.client() as client:
        worker.early.forget(worker.fetched[0], is_moved=True)
        let_entries_lapse(client)

        sweep(worker)

        assert (client.llen(QUEUE), noted(client)) == (1, {})


@pytest.mark.usefixtures("without_thread")
def test_a_renewal_that_fails_just_before_the_connection_is_lost_removes_no_entry(
    private_server, new_worker, deliver, monkeypatch
):
    worker = new_worker()
    deliver(worker, 1)
    worker.early._poll(renews_all=True)
    with monkeypatch.context() as patch, suppress(ConnectionError):
        patch.setattr(worker.early, "_update", Mock(side_effect=ConnectionError))
        worker.early._poll(renews_all=True)

    worker.early.disconnect()
    worker.early._poll(renews_all=False)

    with private_server.client() as client:
        assert len(noted(client)) == 1


def lose_connection(worker, client, can_restore=False):
    """What Celery does: it closes the channel, which has kombu try to restore its messages."""
    if not can_restore:
        client.execute_command("ACL", "SETUSER", "default", "-watch")
    with suppress(NoPermissionError):
        worker.task_consumer.channel.close()
    client.execute_command("ACL", "SETUSER", "default", "+watch")
    worker.early.disconnect()


def reconnect(worker):
    worker.task_consumer = Consumer(worker.connection.channel())
    worker.early.connect()


@pytest.mark.usefixtures("without_thread")
@pytest.mark.parametrize("prefix", ["", "shop:"])
def test_a_reconnected_worker_restores_in_order_what_kombu_could_not(
    private_server, new_worker, deliver, prefix
):
    # Given messages without entries: one has ended, one has started, and the others wait
    worker = new_worker(prefix)
    deliver(worker, 250)
    ended, started = worker.fetched[:2]
    ended.message.ack()
    worker.early.forget(ended)
    worker.early.forget(started)
    with private_server.client() as client:
        lose_connection(worker, client)
        worker.early.disconnect()  # Celery stops its steps after each failure to start them

        reconnect(worker)
        worker.loop()

        assert (client.llen(prefix + QUEUE), client.hlen(prefix + "unacked")) == (249, 0)
    other = new_worker(prefix)
    fetch(other, 249)
    assert [request.message.payload["number"] for request in other.fetched] == list(range(1, 250))


@pytest.mark.usefixtures("without_thread")
@pytest.mark.parametrize("restored_by", ["kombu", "its entry"])
def test_a_reconnected_worker_takes_no_message_from_another_worker(
    private_server, new_worker, deliver, restored_by
):
    worker, other = new_worker(), new_worker()
    deliver(worker, 1)
    worker.early._poll(renews_all=True)
    with private_server.client() as client:
        lose_connection(worker, client, can_restore=restored_by == "kombu")
        let_entries_lapse(client)
        sweep(other)
        fetch(other, 1)
        if restored_by == "kombu":  # so soon that clocks cannot tell who got it last
            client.zincrby("unacked_index", -5, other.fetched[0].message.delivery_tag)

        reconnect(worker)
        worker.loop()

        assert (client.llen(QUEUE), client.hlen("unacked")) == (0, 1)


@pytest.mark.usefixtures("without_thread")
def test_a_reconnected_worker_retries_a_refused_restore_and_leaves_plain_tasks_alone(
    private_server, new_worker, deliver, monkeypatch
):
    worker = new_worker()
    deliver(worker, 1)
    monkeypatch.setattr(worker.early, "note_received", lambda _: None)  # as for a plain task
    deliver(worker, 2)
    with private_server.client() as client:
        lose_connection(worker, client)
        client.execute_command("ACL", "SETUSER", "default", "-watch")
        later = []
        worker.timer.call_after = lambda _, call, args: later.append(call)
        reconnect(worker)
        worker.loop()
        client.execute_command("ACL", "SETUSER", "default", "+watch")
        before = client.llen(QUEUE)

        later.pop()()

        assert (client.llen(QUEUE) - before, client.hlen("unacked"), later) == (1, 1, [])


@pytest.mark.usefixtures("without_thread")
def test_after_an_outage_of_the_broker_living_workers_get_time_to_renew_their_entries(
    private_server, new_worker, deliver
):
    late, first = new_worker(), new_worker()
    deliver(late, 1)
    late.early._poll(renews_all=True)
    first.early._renewed_at = time.monotonic() - 100 * DEADLINE
    with private_server.client() as client:
        let_entries_lapse(client)

        sweep(first)
        assert client.llen(QUEUE) == 0

        sweep(first)
        assert client.llen(QUEUE) == 1
