"""Which messages a worker returns to their queues in a real Redis broker, and how."""

from __future__ import annotations

import json
from contextlib import suppress
from itertools import count
from types import SimpleNamespace

import pytest
from kombu import Connection, Exchange, Queue
from redis.connection import AbstractConnection
from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import ResponseError

from celery_singleton_lock.worker.brokers import redis_restore
from celery_singleton_lock.worker.brokers.base import BYTES_AT_ONCE
from celery_singleton_lock.worker.brokers.redis_restore import (
    EarlyRestoreStep,
    allow_restore,
    get_early_restore,
)
from support.contract.restoring_workers import QUEUE, listed
from support.lapsing import LIST, let_entries_lapse
from support.waiting import DEADLINE

pytestmark = pytest.mark.usefixtures("without_thread")

#: Its bindings are in Redis, so a restore has to ask for them.
ROUTED = Queue(QUEUE, Exchange("shop", "topic"), "orders")


def left_in(client, prefix=""):
    """How many messages are queued, are unacknowledged, and have an entry."""
    unacked = client.hlen(prefix + "unacked")
    assert client.zcard(prefix + "unacked_index") == unacked
    return client.llen(prefix + QUEUE), unacked, client.zcard(prefix + LIST)


def fail_to_record(worker, client, number):
    """Have a worker fetch a message, which Redis then refuses to record."""
    worker.publish(number)
    client.execute_command("ACL", "SETUSER", "default", "-hset")
    with pytest.raises(ResponseError):
        worker.fetch(1)
    client.execute_command("ACL", "SETUSER", "default", "+hset")


# --- Why a worker restores messages. Each function gets the worker that has fetched them, and
# returns the one that restores them, and how it does that.


def its_worker_died(worker, client, new_worker):
    worker.die()
    let_entries_lapse(client, prefix=worker.task_consumer.channel.global_keyprefix)
    other = new_worker(worker.queue, **worker.connection.transport_options)
    return other, other.sweep


def its_worker_stops(worker, client, new_worker):
    return worker, lambda: worker.early.requeue(has_pool_stopped=True)


def the_connection_was_lost(worker, client, new_worker):
    worker.lose_connection()
    worker.early.disconnect()  # Celery stops its steps after each failure to start them
    worker.reconnect()
    worker.task_consumer.add_queue(worker.queue)
    worker.task_consumer.declare()
    return worker, worker.loop


REASONS = its_worker_died, its_worker_stops, the_connection_was_lost


@pytest.mark.parametrize("queue", [None, ROUTED], ids=["direct", "topic"])
@pytest.mark.parametrize("prefix", ["", "shop:"])
@pytest.mark.parametrize("reason", REASONS)
def test_each_message_returns_once_with_its_priority_and_in_order_ahead_of_its_queue(
    client, new_worker, reason, prefix, queue
):
    worker = new_worker(queue, global_keyprefix=prefix)
    for number in range(250):
        worker.publish(number, priority=9 if number % 10 == 0 else 0)
        worker.fetch(1)
    worker.look()
    worker.publish("queued")
    _, restore = reason(worker, client, new_worker)

    restore()

    assert left_in(client, prefix) == (226, 0, 0)
    heir = new_worker(queue, global_keyprefix=prefix)
    heir.fetch_all()
    urgent = [number for number in range(250) if number % 10]
    assert heir.numbers() == [*urgent, "queued", *range(0, 250, 10)]
    for request in heir.fetched:
        is_restored = request.message.payload["number"] != "queued"
        assert request.delivery_info.get("redelivered", False) == is_restored
        assert request.message.headers.get("redelivered", False) == is_restored
    worker.connection.close()
    assert left_in(client, prefix)[:2] == (0, 251), "kombu has restored them again"


def test_a_batch_may_go_to_more_lists_than_lua_can_unpack(client, new_worker):
    worker = new_worker(ROUTED)
    others = [Queue(f"other {n}", ROUTED.exchange, ROUTED.routing_key) for n in range(99)]
    for queue in others:
        queue(worker.connection.default_channel).declare()
    worker.deliver(100)

    worker.early.requeue(has_pool_stopped=True)

    assert left_in(client) == (100, 0, 0)


# --- the round trips of a restore ---


class Killed(BaseException):
    """Ends a worker wherever it is."""


@pytest.fixture
def wire(client, monkeypatch):
    """Calls ``wire.on_trip(send)`` in the place of each request that a worker sends."""
    wire = SimpleNamespace(on_trip=None)
    send_packed = AbstractConnection.send_packed_command

    def intercept(connection, *args, **kwargs):
        def send(until_done=False):
            send_packed(connection, *args, **kwargs)
            if until_done:
                assert connection.can_read(DEADLINE)

        on_trip, wire.on_trip = wire.on_trip, None  # what it sends itself is not counted
        try:
            on_trip(send) if on_trip else send_packed(connection, *args, **kwargs)
        except (Killed, RedisConnectionError):
            connection.disconnect()
            raise
        finally:
            wire.on_trip = on_trip

    monkeypatch.setattr(AbstractConnection, "send_packed_command", intercept)
    return wire


def killed_before(send, client):
    raise Killed


def killed_after(send, client):
    send(until_done=True)
    raise Killed


def cut_off_before(send, client):
    raise RedisConnectionError


def cut_off_after(send, client):
    send(until_done=True)
    raise RedisConnectionError


def redis_is_full(send, client):
    client.config_set("maxmemory", 1)
    send()


def one_was_not_recorded(worker, client, new_worker):
    fail_to_record(worker, client, 5)
    return the_connection_was_lost(worker, client, new_worker)


@pytest.mark.parametrize(
    "mishap", [killed_before, killed_after, cut_off_before, cut_off_after, redis_is_full]
)
@pytest.mark.parametrize("reason", [*REASONS, one_was_not_recorded])
def test_a_mishap_at_any_round_trip_of_a_restore_loses_doubles_and_strands_no_message(
    client, new_worker, wire, monkeypatch, reason, mishap
):
    monkeypatch.setattr(redis_restore, "RESTORED_AT_ONCE", 2)
    for at_trip in count():
        client.flushall()
        client.script_flush()
        worker, heir = new_worker(ROUTED), new_worker(ROUTED)
        worker.deliver(5)
        worker.look()
        restorer, restore = reason(worker, client, new_worker)
        trips = count()
        queued_then = []

        def on_trip(send, trips=trips, at_trip=at_trip, queued_then=queued_then):
            if next(trips) != at_trip:
                return send()
            queued_then.append(client.llen(QUEUE))
            return mishap(send, client)

        wire.on_trip = on_trip
        with suppress(Killed, RedisConnectionError):  # the list's thread would log the second
            restore()
        wire.on_trip = None
        client.config_set("maxmemory", 0)
        if not queued_then:
            break
        if mishap is redis_is_full:
            assert [client.llen(QUEUE)] == queued_then
        expected = set(range(6 if reason is one_was_not_recorded else 5))
        heir.fetch_all()  # at once, so that a second restore would take a message from it

        if mishap in (killed_before, killed_after):
            restorer.die()
            if not heir.fetched and client.hlen("unacked") == 5:
                expected.discard(5)  # it had just fetched that one, and had no time to record it
            let_entries_lapse(client)
            heir.sweep()
        else:
            restore()
            restorer.connection.close()

        heir.fetch_all()
        assert sorted(heir.numbers()) == sorted(expected), f"at round trip {at_trip}"
        heir.look()
        assert left_in(client) == (0, len(expected), len(expected))
        heir.die()
    assert at_trip >= 9, "three batches take three round trips each"


@pytest.mark.parametrize("reason", REASONS)
def test_the_round_trips_of_a_restore_do_not_depend_on_what_else_the_broker_does(
    client, new_worker, wire, reason
):
    def count_trips(is_busy):
        worker = new_worker()
        worker.deliver(250)
        worker.look()
        restorer, restore = reason(worker, client, new_worker)
        restorer.early._client.ping()
        restorer.early._client.script_load(redis_restore._READ)
        restorer.early._client.script_load(redis_restore._RESTORE)
        trips = []

        def on_trip(send):
            trips.append(None)
            if is_busy and len(trips) < 1000:  # as when another worker receives a message
                client.hset("unacked", "other", len(trips))
            send()

        wire.on_trip = on_trip
        restore()
        wire.on_trip = None
        assert client.llen(QUEUE) == 250
        client.flushall()
        return len(trips)

    to_find_them = 3 if reason is its_worker_died else 0
    assert count_trips(is_busy=True) == count_trips(is_busy=False) == to_find_them + 3 * 2


def test_a_batch_of_large_messages_is_bounded_in_bytes(client, new_worker):
    worker = new_worker()
    for number in range(10):
        worker.publish(number, headers={"filling": "x" * (BYTES_AT_ONCE // 3)})
    worker.fetch(10)
    the_connection_was_lost(worker, client, new_worker)

    worker.turn()
    assert client.llen(QUEUE) == 3

    worker.loop()
    heir = new_worker()
    heir.fetch_all()
    assert heir.numbers() == list(range(10))


def test_two_workers_that_restore_the_same_messages_double_none(client, new_worker, wire):
    dead, slow, quick = new_worker(), new_worker(), new_worker()
    dead.deliver(3)
    dead.look()
    dead.die()
    let_entries_lapse(client)
    slow.look()

    def overtake(send):
        send(until_done=True)
        quick.sweep()
        quick.fetch_all()

    slow.early._client.script_load(redis_restore._READ)
    wire.on_trip = overtake  # once the slow one has read them
    slow.loop()
    wire.on_trip = None

    assert (quick.numbers(), client.llen(QUEUE)) == ([0, 1, 2], 0)


def test_a_worker_that_renews_its_entry_just_in_time_keeps_its_message(client, new_worker):
    frozen, other = new_worker(), new_worker()
    frozen.deliver(2)
    frozen.look()
    let_entries_lapse(client)
    other.look()

    frozen.waiting.forget(frozen.fetched[0])  # it has started
    frozen.look()
    other.loop()

    assert left_in(client) == (0, 2, 1)


@pytest.mark.parametrize(
    "entry",
    [
        b"\xff not JSON",
        "null",
        "[1, 2]",
        '["text", "", "celery"]',
        '[{"headers": null}, "", "celery"]',
        '[{"headers": {}, "properties": {"delivery_info": {}}}, ["exchange"], "celery"]',
    ],
)
@pytest.mark.parametrize("reason", REASONS)
def test_an_unreadable_entry_holds_up_no_other(client, new_worker, caplog, reason, entry):
    worker = new_worker()
    worker.deliver(3)
    worker.look()
    tag = worker.fetched[1].message.delivery_tag
    client.hset("unacked", tag, entry)
    _, restore = reason(worker, client, new_worker)

    restore()

    assert left_in(client)[:2] == (2, 1)
    let_entries_lapse(client)
    new_worker().sweep()
    assert left_in(client) == (2, 1, 0)
    assert f"Could not restore the unreadable message {tag}" in caplog.text


def test_a_header_of_a_type_that_only_another_app_knows_is_restored_as_it_is(client, new_worker):
    worker = new_worker()
    worker.deliver(1)
    worker.look()
    ((tag, entry),) = client.hgetall("unacked").items()
    payload, *route = json.loads(entry)
    payload["headers"]["price"] = {"__type__": "money", "__value__": 10**30}
    client.hset("unacked", tag, json.dumps([payload, *route]))
    _, restore = its_worker_died(worker, client, new_worker)

    restore()

    assert json.loads(client.rpop(QUEUE))["headers"]["price"] == payload["headers"]["price"]


def test_a_message_whose_queue_this_worker_cannot_find_is_left_to_one_that_can(client, new_worker):
    by_pattern = Queue(QUEUE, Exchange("shop", "topic"), "orders.#")
    dead = new_worker(by_pattern)
    dead.publish(0, routing_key="orders.new")
    dead.fetch(1)
    dead.look()
    dead.die()
    let_entries_lapse(client)

    new_worker(Queue("of another app")).sweep()
    assert left_in(client) == (0, 1, 1)

    new_worker(by_pattern).sweep()
    assert left_in(client) == (1, 0, 0)


# --- a shutdown ---


def test_a_stopping_worker_does_not_fetch_the_messages_that_it_requeues(client, new_worker):
    worker = new_worker()
    worker.deliver(3)
    with pytest.raises(TimeoutError):  # leaves a BRPOP that would take the first one again
        worker.connection.drain_events(timeout=0.01)

    worker.early.requeue(has_pool_stopped=False)

    assert left_in(client) == (3, 0, 0)


def test_a_run_in_the_pool_of_a_stopping_worker_stays_listed_until_it_starts_or_the_pool_stops(
    client, new_worker
):
    worker = new_worker()
    worker.deliver(2)
    starts, stays = worker.fetched
    starts.go_to_pool()
    stays.go_to_pool()

    worker.early.requeue(has_pool_stopped=False)
    worker.waiting.forget(starts)
    worker.look()
    assert list(listed(client)) == [stays.message.delivery_tag]

    worker.early.requeue(has_pool_stopped=True)
    assert left_in(client) == (1, 1, 0)


def test_a_broker_that_refuses_scripts_gets_its_messages_back_at_a_shutdown(client, new_worker):
    client.execute_command("ACL", "SETUSER", "default", "-@scripting")
    worker = new_worker()
    worker.deliver(3)

    worker.early.requeue(has_pool_stopped=False)
    worker.early.requeue(has_pool_stopped=True)
    worker.connection.close()

    assert left_in(client) == (3, 0, 0)


def test_what_a_stopping_worker_could_not_requeue_is_restored_once_and_its_running_task_is_not(
    client, new_worker
):
    worker, other = new_worker(), new_worker()
    worker.deliver(3)
    worker.fetched[0].go_to_pool()
    worker.look()
    client.config_set("maxmemory", 1)
    worker.early.requeue(has_pool_stopped=False)
    client.config_set("maxmemory", 0)

    let_entries_lapse(client)
    worker.look()
    other.sweep()
    other.fetch_all()
    assert other.numbers() == [1, 2]

    worker.fetched[0].message.ack()
    worker.early.requeue(has_pool_stopped=True)
    worker.connection.close()
    assert left_in(client)[:2] == (0, 2)


# --- a lost connection ---


def test_a_reconnected_worker_restores_only_singleton_tasks_that_celery_is_not_done_with(
    client, new_worker
):
    worker = new_worker()
    worker.deliver(3)
    acknowledged, failed_to_acknowledge, _ = worker.fetched
    acknowledged.message.ack()
    allow_restore(failed_to_acknowledge.message, False)
    worker.takes_locks = False
    worker.deliver(1)
    the_connection_was_lost(worker, client, new_worker)

    worker.loop()

    heir = new_worker()
    heir.fetch_all()
    assert heir.numbers() == [2]


@pytest.fixture
def survivor(client, new_worker):
    """A worker with a run that has outlived a restart of the broker, and is not listed yet."""
    worker = new_worker()
    worker.deliver(1)
    worker.fetched[0].go_to_pool()
    the_connection_was_lost(worker, client, new_worker)
    worker.sweep()
    assert left_in(client) == (0, 1, 1)
    return worker


def test_the_entry_of_a_run_that_outlives_its_connection_is_renewed_until_its_worker_dies(
    client, new_worker, survivor
):
    other = new_worker()
    the_connection_was_lost(survivor, client, new_worker)  # a second time

    let_entries_lapse(client)
    survivor.sweep()
    other.sweep()
    assert left_in(client) == (0, 1, 1)

    survivor.die()
    let_entries_lapse(client)
    other.sweep()
    assert left_in(client) == (1, 0, 0)


@pytest.mark.parametrize(("is_celery_done", "queued"), [(True, 0), (False, 1)])
def test_a_run_that_outlives_its_connection_is_restored_only_if_it_ends_unacknowledged(
    client, survivor, is_celery_done, queued
):
    (request,) = survivor.fetched
    allow_restore(request.message, not is_celery_done)
    request.is_under_way = False

    survivor.loop()

    assert client.llen(QUEUE) == queued


def test_a_run_that_outlives_its_connection_is_restored_at_a_cold_shutdown(client, survivor):
    survivor.early.requeue(has_pool_stopped=False)
    assert left_in(client) == (0, 1, 1)

    survivor.early.requeue(has_pool_stopped=True)
    assert left_in(client) == (1, 0, 0)


@pytest.mark.parametrize("is_running", [False, True])
@pytest.mark.parametrize("restored_by", ["kombu", "its entry"])
def test_a_reconnected_worker_takes_no_message_from_another_worker(
    client, new_worker, restored_by, is_running
):
    worker, other = new_worker(), new_worker()
    worker.deliver(1)
    worker.look()
    if is_running:
        worker.fetched[0].go_to_pool()
    worker.lose_connection(can_restore=restored_by == "kombu")
    let_entries_lapse(client)
    other.sweep()
    other.fetch(1)
    if restored_by == "kombu":  # so soon that clocks cannot tell who got it last
        client.zincrby("unacked_index", -5, other.fetched[0].message.delivery_tag)

    worker.reconnect()
    worker.loop()
    worker.early.requeue(has_pool_stopped=True)

    assert left_in(client)[:2] == (0, 1)


@pytest.mark.parametrize("has_looked", [False, True])
def test_an_entry_from_a_lost_connection_does_not_take_the_message_from_the_next_worker(
    client, new_worker, has_looked
):
    first, second = new_worker(), new_worker()
    first.deliver(1)
    first.look()
    first.lose_connection(can_restore=True)
    second.fetch(1)
    second.waiting.forget(second.fetched[0])
    let_entries_lapse(client, are_deliveries_old=has_looked)
    if has_looked:
        second.waiting.write()

    new_worker().sweep()

    second.waiting.write()
    assert left_in(client) == (0, 1, 0)


@pytest.mark.parametrize("failed", ["to reconnect", "to move it"])
def test_a_message_that_its_worker_has_given_up_is_restored_from_its_entry(
    client, new_worker, failed
):
    worker = new_worker()
    worker.deliver(1)
    worker.look()
    if failed == "to reconnect":
        worker.lose_connection()
    else:
        worker.waiting.forget(worker.fetched[0], is_moved=True)
    let_entries_lapse(client)
    worker.look()

    new_worker().sweep()

    assert left_in(client) == (1, 0, 0)


# --- a message that kombu has read, and could not record ---


@pytest.mark.parametrize("visibility_timeout", [3600, 5])
@pytest.mark.parametrize("has_arrived", [False, True])
def test_a_message_that_kombu_could_not_record_is_restored_whatever_its_task(
    client, new_worker, wire, has_arrived, visibility_timeout
):
    worker = new_worker(ROUTED, visibility_timeout=visibility_timeout)
    worker.takes_locks = False
    worker.deliver(1)  # so that it is connected
    worker.fetched[0].message.ack()
    worker.publish(1, priority=9, compression="zlib")
    mishap = cut_off_after if has_arrived else cut_off_before
    wire.on_trip = lambda send: send() if client.keys(f"{QUEUE}*") else mishap(send, client)
    with pytest.raises(RedisConnectionError):
        worker.fetch(1)
    wire.on_trip = None
    assert left_in(client) == (0, int(has_arrived), 0)
    the_connection_was_lost(worker, client, new_worker)

    worker.loop()

    heir = new_worker(ROUTED)
    heir.fetch_all()
    assert heir.numbers() == [1]
    assert heir.fetched[0].message.properties["priority"] == 9


@pytest.mark.parametrize("trouble", ["has not reconnected", "finds Redis full"])
def test_a_worker_that_stops_before_it_can_restore_an_unrecorded_message_leaves_it_to_others(
    client, new_worker, trouble
):
    worker = new_worker()
    fail_to_record(worker, client, 0)
    if trouble == "has not reconnected":
        worker.lose_connection()
    else:
        client.config_set("maxmemory", 1)

    worker.early.requeue(has_pool_stopped=True)
    worker.early.close()

    client.config_set("maxmemory", 0)
    let_entries_lapse(client)
    new_worker().sweep()
    assert left_in(client) == (1, 0, 0)


def test_a_worker_that_stops_while_the_broker_is_down_names_the_message_that_it_loses(
    private_server, client, new_worker, caplog
):
    worker = new_worker()
    worker.publish(0, headers={"task": "shop.buy_ticket"}, correlation_id="order-7")
    client.config_set("maxmemory", 1)
    with pytest.raises(ResponseError):
        worker.fetch(1)
    worker.lose_connection()
    private_server.kill()

    worker.early.close()

    assert "Task shop.buy_ticket[order-7] is lost" in caplog.text
    private_server.restart()


@pytest.mark.parametrize(
    ("options", "keeps_list"),
    [({}, True), ({"visibility_timeout": 60}, False), ({"ack_emulation": False}, False)],
)
def test_a_worker_keeps_no_list_if_kombu_is_as_quick_or_records_nothing(
    new_worker, options, keeps_list
):
    worker = new_worker(**options)

    EarlyRestoreStep(worker).start(worker)

    assert (get_early_restore(worker) is not None) == keeps_list


def test_a_worker_of_another_broker_restores_nothing(new_worker):
    worker = new_worker()
    worker.connection = Connection("memory://")

    EarlyRestoreStep(worker).start(worker)

    assert get_early_restore(worker) is None


@pytest.mark.parametrize(("lock_ttl", "seconds"), [(None, 30), ("10s", 10), (1, 5), ("1h", 30)])
@pytest.mark.parametrize("observers_ttl", [None, 10])
def test_entries_lapse_after_the_ttl_of_their_own_worker(
    client, new_worker, without_thread, lock_ttl, seconds, observers_ttl
):
    dead, observer = new_worker(lock_ttl=lock_ttl), new_worker(lock_ttl=observers_ttl)
    dead.deliver(1)
    dead.look()
    dead.die()
    (tag,) = listed(client)
    client.zincrby("unacked_index", -60, tag)

    client.zincrby(LIST, 4 - seconds, tag)
    observer.sweep()
    assert client.llen(QUEUE) == 0
    client.zincrby(LIST, -4, tag)
    observer.sweep()

    (message,) = client.lrange(QUEUE, 0, -1)
    assert json.loads(message)["headers"]["singleton_dead_workers"] == 1
