"""Stand-ins for workers on a real Redis broker, whose main loops turn when a test says so."""

from __future__ import annotations

from contextlib import ExitStack, suppress
from types import SimpleNamespace

import pytest
from celery import Celery
from kombu import Connection, Consumer, Queue
from redis.exceptions import NoPermissionError

from celery_singleton_lock.worker.brokers import redis_list, redis_restore
from celery_singleton_lock.worker.brokers.redis_list import WaitingList
from celery_singleton_lock.worker.brokers.redis_restore import EarlyRestore, allow_restore
from celery_singleton_lock.worker.received import note_in_pool
from support.lapsing import LIST
from support.waiting import DEADLINE

QUEUE = "celery"


class Request:
    """What the list and the restore read of a request."""

    acknowledged = False
    is_in_pool = False
    is_under_way = False

    def __init__(self, message, delivery_info):
        self.message = message
        self.delivery_info = delivery_info

    def go_to_pool(self):
        self.is_in_pool = True
        self.is_under_way = True
        note_in_pool(self)


def request_for(tag):
    """A request whose message is only a delivery tag."""
    return Request(SimpleNamespace(delivery_tag=tag), {})


class Worker:
    """What Celery's consumer has of one connection, and the messages that it has fetched."""

    def __init__(self, server, queue, lock_ttl, transport_options):
        self.app = Celery(set_as_current=False, changes={"singleton_lock_ttl": lock_ttl})
        self.server = server
        self.queue = queue
        self.connection = Connection(server.url(), transport_options=transport_options)
        self.task_consumer = Consumer(self.connection, queue, on_message=self._receive)
        self.task_consumer.consume()
        self.timer = self
        self.pool = SimpleNamespace(is_green=False)
        self.fetched = []
        self.takes_locks = True
        self._next_turn = None
        self._is_idle = False
        self.early = EarlyRestore(self)
        self.waiting = self.early.waiting

    def _receive(self, message):
        self.fetched.append(Request(message, message.delivery_info))
        if self.takes_locks:
            allow_restore(message)
            self.waiting.note_received(self.fetched[-1])

    def call_soon(self, call, *args):
        self._next_turn = call, args

    def call_after(self, seconds, call, args):
        self._next_turn = call, args
        self._is_idle = seconds >= redis_restore.POLL_INTERVAL

    def turn(self):
        """Let the main loop run its next timer."""
        call, args = self._next_turn
        self._is_idle = True
        call(*args)

    def loop(self):
        """Let the main loop run until it has nothing to do, or the broker has failed."""
        self.turn()
        while not self._is_idle:
            self.turn()

    def look(self):
        """Let the list's thread renew its entries, and look for those of dead workers."""
        self.waiting._renew_all()

    def sweep(self):
        """Look for the messages of dead workers, and restore them."""
        self.look()
        self.loop()

    def publish(self, number, **options):
        route = {"exchange": self.queue.exchange, "routing_key": self.queue.routing_key or QUEUE}
        self.connection.Producer().publish({"number": number}, **route | options)

    def fetch(self, count):
        for _ in range(count):
            self.connection.drain_events(timeout=DEADLINE)

    def deliver(self, count):
        """Publish so many messages, and fetch them."""
        for number in range(count):
            self.publish(number)
        self.fetch(count)

    def fetch_all(self):
        self.fetch(self.task_consumer.channel._size(self.queue.name))

    def numbers(self):
        return [request.message.payload["number"] for request in self.fetched]

    def lose_connection(self, can_restore=False):
        """What Celery does: it closes the channel, which has kombu try to restore its messages."""
        with self.server.client() as client:
            if not can_restore:
                client.execute_command("ACL", "SETUSER", "default", "-watch")
            with suppress(NoPermissionError):
                self.task_consumer.channel.close()
            client.execute_command("ACL", "SETUSER", "default", "+watch")
        self.early.disconnect()

    def reconnect(self):
        self.task_consumer = Consumer(self.connection.channel())
        self.early.connect()

    def die(self):
        """End without a word to the broker."""
        self.waiting._is_over = True
        self.task_consumer.channel.qos.restore_at_shutdown = False
        self.connection.close()


@pytest.fixture
def new_worker(private_server, monkeypatch):
    monkeypatch.setattr(redis_list, "POLL_INTERVAL", 0.01)
    monkeypatch.setattr(redis_list, "ROUNDS", 300)
    with ExitStack() as stack:

        def new_worker(queue=None, lock_ttl=None, **transport_options):
            worker = Worker(private_server, queue or Queue(QUEUE), lock_ttl, transport_options)
            stack.callback(worker.connection.close)
            stack.callback(worker.waiting.close)
            return worker

        yield new_worker


@pytest.fixture
def without_thread(new_worker, monkeypatch):
    """Workers look only when a test says so, and take no slow test for an outage of the broker."""
    monkeypatch.setattr(WaitingList, "_run", lambda _: None)
    monkeypatch.setattr(redis_list, "POLL_INTERVAL", DEADLINE)
    monkeypatch.setattr(redis_list, "ROUNDS", 1 / DEADLINE)


@pytest.fixture
def client(private_server):
    with private_server.client() as client:
        yield client


def listed(client, prefix=""):
    """Delivery tag → when its worker last renewed its entry."""
    return dict(client.zrange(prefix + LIST, 0, -1, withscores=True))
