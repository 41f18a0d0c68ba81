"""A real kombu channel on a real Redis, which pops and records each message in one step."""

from __future__ import annotations

import json
import time
from contextlib import ExitStack, suppress
from itertools import product
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import redis
from celery import Celery
from kombu import Connection, Consumer, Exchange, Queue

from celery_singleton_lock.celery_glue.internals import ensure_fetch, finish_fetch
from celery_singleton_lock.celery_glue.required_names import UNRECORDED
from celery_singleton_lock.worker.backlog import open_broker
from celery_singleton_lock.worker.brokers import redis_pop
from support.started.fleets import SentinelFleet
from support.waiting import DEADLINE, wait_until

pytestmark = pytest.mark.by_version

NAMES = ("orders", "emails", "reports")
EXCHANGE = Exchange('shop/"ü"')
OPTIONS = {
    "defaults": {},
    "prefix": {"global_keyprefix": "shop:"},
    "unset-prefix": {"global_keyprefix": None},
    "own-keys": {"unacked_key": "held", "unacked_index_key": "held-since"},
    "own-steps": {"sep": ":", "priority_steps": list(range(10))},
    "sorted": {"queue_order_strategy": "sorted"},
    "priority": {"queue_order_strategy": "priority"},
}
with_all_options = pytest.mark.parametrize("options", OPTIONS.values(), ids=OPTIONS)


class Worker:
    """What Celery's consumer has of one connection. By default, its queue has a backlog."""

    def __init__(self, connection, has_backlog=True, no_ack=(), **settings):
        self.connection = connection
        self.channel = connection.default_channel
        self.app = Celery(set_as_current=False, changes=settings)
        self.pool = SimpleNamespace(uses_semaphore=True, num_processes=2)
        self.hub = None
        self.initial_prefetch_count = 4
        self.parked = 0
        self.is_line_growing = True
        self.received = []
        queues = [Queue(name, EXCHANGE, name, no_ack=name in no_ack) for name in NAMES]
        self.task_consumer = Consumer(self.channel, queues, on_message=self.received.append)
        broker = open_broker(self.app, connection)
        broker.start(self)
        broker.protect_reads(lambda: self.parked, lambda: has_backlog, lambda: self.is_line_growing)
        self.task_consumer.consume()

    def publish(self, body="order", queue="orders", **options):
        self.connection.Producer().publish(body, queue, exchange=EXCHANGE, **options)

    def ask(self):
        """The first half of a round of the loop."""
        self.connection.transport.cycle.on_poll_start()

    def look(self):
        """A whole round."""
        self.connection.drain_events(timeout=DEADLINE)

    def receive(self, count=1):
        """The bodies of the next messages."""
        before = len(self.received)
        give_up_at = time.monotonic() + DEADLINE
        while len(self.received) < before + count:
            assert time.monotonic() < give_up_at
            self.look()
        return [message.payload for message in self.received[before:]]


@pytest.fixture
def client(private_server):
    with private_server.client() as client:
        yield client


@pytest.fixture
def new_worker(private_server):
    with ExitStack() as stack:

        def new_worker(options=None, **kwargs):
            connection = Connection(private_server.url(), transport_options=options)
            return Worker(stack.enter_context(connection), **kwargs)

        yield new_worker


def calls(client, *commands):
    stats = client.info("commandstats")
    return sum(stats.get(f"cmdstat_{name}", {}).get("calls", 0) for name in commands)


def warnings(caplog):
    lines = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
    return [line for line in lines if UNRECORDED in line]


# --- the same as kombu ---


@with_all_options
def test_messages_come_in_kombus_order_and_are_recorded_as_by_kombu(new_worker, client, options):
    publisher = new_worker(options)
    sent = list(product(range(2), (9, 0, 4, 1), (*NAMES, "orders")))
    for number, (_, priority, queue) in enumerate(sent):
        publisher.publish(number, queue, priority=priority)
    snapshot = {key: client.dump(key) for key in client.scan_iter()}

    def read_all(has_backlog):
        client.flushdb()
        for key, value in snapshot.items():
            client.restore(key, 0, value)
        worker = new_worker(options, has_backlog=has_backlog)
        order = worker.receive(len(sent))
        prefix = worker.channel.global_keyprefix or ""
        entries = client.hgetall(prefix + worker.channel.unacked_key)
        tags = client.zrange(prefix + worker.channel.unacked_index_key, 0, -1)
        return order, [(tag, json.loads(entries[tag])) for tag in tags]

    ours = read_all(has_backlog=True)
    assert calls(client, "brpop") == 0
    assert calls(client, "hset") == len(sent)
    assert ours == read_all(has_backlog=False)
    assert calls(client, "brpop") == len(sent)


@with_all_options
def test_kombu_restores_a_message_whose_answer_was_never_read(new_worker, options):
    worker = new_worker({**options, "visibility_timeout": 0})
    worker.publish(priority=6)
    worker.ask()
    assert worker.channel.client.connection.can_read(DEADLINE)
    worker.channel.client.connection.disconnect()

    worker.channel.qos.restore_visible(interval=1)

    assert new_worker(options).receive() == ["order"]


def test_an_acknowledgement_removes_the_record(new_worker, client):
    worker = new_worker()
    worker.publish()
    worker.receive()

    worker.received[0].ack()

    assert not client.exists("unacked", "unacked_index")


def test_only_the_messages_of_a_no_ack_queue_are_not_recorded(new_worker, client):
    worker = new_worker(OPTIONS["prefix"], no_ack=["emails"])
    worker.publish()
    worker.publish("email", "emails", priority=9)

    assert worker.receive(2) == ["order", "email"]
    assert client.hkeys("shop:unacked") == [worker.received[0].delivery_tag]


@pytest.mark.parametrize("end", ["cancel", "close"])
def test_a_message_that_is_on_its_way_at_the_end_returns_to_its_queue(new_worker, client, end):
    worker = new_worker()
    worker.publish()
    worker.ask()

    if end == "cancel":
        worker.task_consumer.cancel()
        finish_fetch(worker.channel)
    else:
        worker.channel.close()

    assert client.llen("orders") == 1
    assert not client.exists("unacked", "unacked_index")


def broken(body="", **properties):
    info = {"exchange": "", "routing_key": "orders"}
    usual = {"delivery_tag": "tag", "delivery_info": info, "body_encoding": "base64"}
    return json.dumps({"body": body, "properties": usual | properties})


@pytest.mark.parametrize(
    "text",
    ["not JSON", b"\xff", "{}", "null", broken("a"), broken(delivery_info={})],
    ids=["text", "bytes", "empty", "null", "base64", "no-route"],
)
def test_a_broken_message_raises_what_kombu_raises_and_never_comes_again(new_worker, client, text):
    errors = []
    for has_backlog in (True, False):
        client.lpush("orders", text)
        with pytest.raises((ValueError, TypeError, KeyError)) as raised:
            new_worker(has_backlog=has_backlog).receive()
        errors.append(repr(raised.value))
        assert not client.exists("orders", "unacked", "unacked_index")

    assert errors[0] == errors[1]


def test_kombu_records_a_message_that_only_python_can_decode(new_worker, client, caplog):
    worker = new_worker()
    for _ in range(2):
        worker.publish(headers={"file": "\udcff"})

    assert worker.receive(2) == ["order", "order"]
    assert client.hlen("unacked") == 2
    assert len(warnings(caplog)) == 1


# --- when it is used ---


@pytest.mark.parametrize(
    ("held", "parked", "prefetch_count", "settings", "uses_script"),
    [
        pytest.param(5, 0, 9, {}, False, id="only-countdowns"),
        pytest.param(3, 3, 7, {}, False, id="below-the-limit"),
        pytest.param(4, 1, 5, {}, True, id="at-the-limit"),
        pytest.param(5, 5, 0, {}, False, id="no-limit"),
        pytest.param(1, 1, 5, {"worker_disable_prefetch": True}, False, id="a-slot-is-left"),
        pytest.param(2, 2, 6, {"worker_disable_prefetch": True}, True, id="no-slot-is-left"),
    ],
)
def test_without_a_backlog_kombu_reads_until_waiting_runs_would_fill_a_plain_worker(
    new_worker, client, held, parked, prefetch_count, settings, uses_script
):
    worker = new_worker(has_backlog=False, **settings)
    worker.task_consumer.qos(prefetch_count=prefetch_count)
    for _ in range(held + 2):
        worker.publish()
    worker.receive(held)

    worker.parked = parked
    worker.receive()
    worker.received[0].ack()
    worker.parked = 0
    worker.receive()

    assert calls(client, "eval", "evalsha") == uses_script
    assert client.hlen("unacked") == held + 1


def test_the_script_reads_only_while_the_line_grows(new_worker, client):
    worker = new_worker()
    scripts = []

    for worker.is_line_growing in (True, False, False, True):
        worker.publish()
        worker.receive()
        scripts.append(calls(client, "eval", "evalsha"))

    assert scripts == [1, 1, 1, 2]
    assert client.hlen("unacked") == 4


def test_without_ack_emulation_nothing_is_recorded(new_worker, client):
    worker = new_worker({"ack_emulation": False})
    worker.publish()

    assert worker.receive() == ["order"]
    assert not client.exists("unacked")


def test_a_kombu_that_lacks_a_name_is_left_alone(new_worker, client, monkeypatch):
    with monkeypatch.context() as patch:
        patch.delattr("kombu.transport.redis.Channel._brpop_start")
        worker = new_worker()
    worker.publish()

    assert worker.receive() == ["order"]
    assert calls(client, "brpop") == 1


# --- empty lists ---


def test_pauses_grow_until_a_message_comes(new_worker, monkeypatch):
    worker = new_worker()
    pauses = []
    clock = SimpleNamespace(time=time.time, monotonic=time.monotonic, sleep=pauses.append)
    monkeypatch.setattr(redis_pop, "time", clock)

    for _ in range(5):
        worker.look()
    worker.publish()
    worker.receive()
    worker.look()

    assert pauses == [0.005, 0.01, 0.02, 0.04, 0.04, 0.005]


@pytest.fixture
def paused(new_worker, monkeypatch):
    """A worker with an event loop, in a pause that outlasts the test."""
    monkeypatch.setattr(redis_pop, "SHORTEST_PAUSE", 3600)
    worker = new_worker({"socket_timeout": DEADLINE})
    worker.hub = Mock()
    worker.look()
    worker.hub.call_later.assert_called_once()
    return worker


def test_nothing_takes_a_message_during_a_pause(paused, client):
    paused.publish()

    ensure_fetch(paused.channel)
    finish_fetch(paused.channel)

    assert client.llen("orders") == 1


def test_a_socket_that_is_readable_during_a_pause_does_not_block_the_loop(paused):
    paused.publish()

    paused.channel.handlers["BRPOP"]()

    assert len(paused.received) == 1


def test_a_connection_that_is_lost_during_a_pause_raises_the_usual_error(paused, client):
    client.client_kill_filter(_type="normal", skipme=True)

    with pytest.raises(redis.ConnectionError):
        paused.look()


# --- troubles in Redis ---


def test_a_full_redis_still_hands_out_and_records_messages(new_worker, client, caplog):
    worker = new_worker()
    for number in range(3):
        worker.publish(number, priority=9)

    client.config_set("maxmemory", 1)
    try:
        assert worker.receive(3) == [0, 1, 2]
    finally:
        client.config_set("maxmemory", 0)

    assert client.hlen("unacked") == client.zcard("unacked_index") == 3
    assert not warnings(caplog)


@pytest.mark.parametrize("refused", ["@scripting", "rpop"])
def test_kombu_reads_while_the_script_is_refused_and_the_worker_warns_once(
    new_worker, client, caplog, monkeypatch, refused
):
    clock = Mock(wraps=time)
    monkeypatch.setattr(redis_pop, "time", clock)
    worker = new_worker()

    for attempt, sign in enumerate("--+"):
        client.execute_command("ACL", "SETUSER", "default", sign + refused)
        clock.monotonic.return_value = attempt * redis_pop.UNTRIED_FOR
        worker.publish(attempt)
        assert worker.receive() == [attempt]

    assert calls(client, "brpop") == 2
    assert client.hlen("unacked") == 3
    assert len(warnings(caplog)) == 1


def test_the_script_is_sent_again_when_redis_has_forgotten_it(new_worker, client, caplog):
    worker = new_worker()
    worker.look()
    client.script_flush()
    worker.publish()

    assert worker.receive() == ["order"]
    assert calls(client, "brpop") == 0
    assert not warnings(caplog)


def test_a_health_check_goes_before_the_script(new_worker, client):
    worker = new_worker()
    worker.look()
    worker.channel.client.connection.next_health_check = 0
    worker.publish()

    assert worker.receive() == ["order"]
    assert calls(client, "brpop") == 0


@pytest.mark.nightly(part="failovers")
def test_behind_sentinel_it_records_and_notices_that_its_primary_has_become_a_replica():
    with SentinelFleet() as fleet, fleet.primary().client() as client:
        connection = Connection(fleet.celery_url(), transport_options={"master_name": fleet.name})
        worker = Worker(connection)
        worker.publish()
        worker.ask()
        wait_until(lambda: client.hlen("unacked"), "the message is recorded")
        assert worker.receive() == ["order"]
        worker.received[0].ack()

        client.replicaof("127.0.0.1", fleet.servers[-1].port)

        with pytest.raises(redis.ConnectionError):
            worker.receive()
        with suppress(redis.RedisError):
            connection.close()
