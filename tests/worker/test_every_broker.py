"""R7 and R12: whatever the broker, a run that cannot start at once is not lost, and no two come.

The table is in ``brokers.py``, and in ``brokers.md``.
"""

from __future__ import annotations

import re
import time
from collections import Counter
from functools import partial
from uuid import uuid4

import celery
import psutil
import pytest
from amqp.exceptions import NotFound

import broker_tasks
from brokers import (
    BROKERS,
    FIFO,
    FIFO_GROUPS,
    LIST,
    MAX_RECEIVES,
    MISHAPS,
    PREDEFINED,
    REDIS_BROADCAST,
    REDRIVE,
    SHORT_VISIBILITY,
    TWO_QUEUES,
)
from lock_watch import executes
from patience import patient
from rabbitmq_server import CONFIRMING, GivenRabbitmq
from rabbitmq_troubles import troubled
from servers import redis_or_skip
from timeline import overlaps
from waiting import wait_until
from worker_app import open_gate

pytestmark = [pytest.mark.table, pytest.mark.by_version]

WAITS = "(?:was requeued|is waiting in line)"
GOES_BACK = "was requeued"
HAS_ENDED = "(?:succeeded in|ignored|raised|rejected|is being requeued)"


@pytest.fixture(scope="session")  # an app looks its store up once
def store():
    """A Redis for locks that these tests may end."""
    with redis_or_skip() as server:
        yield server


@pytest.fixture(scope="module")
def redis_broker():
    with redis_or_skip() as server:
        yield server


@pytest.fixture(scope="session")
def sender(app, settings, store, close_app):
    """The app of these tests, as this process sends with it."""
    changed = {**settings, "singleton_store_url": patient(store.url())}
    broker_tasks.app.conf.update(changed)
    vars(broker_tasks.app._local).clear()  # a result backend that another test has asked for
    yield broker_tasks.app
    close_app(broker_tasks.app)


@pytest.fixture(scope="module")
def fleets(request, launch, sender):
    """Two workers for each broker, which the tests share."""
    fleets = {}

    def fleet_of(broker):
        if broker.kind == "quorum" and celery.VERSION < (5, 5):
            pytest.skip("Celery 5.4 cannot consume from quorum queues")
        if broker not in fleets and broker.server == "sqs":
            fleets[broker] = SqsFleet(broker, request.getfixturevalue("sqs"), launch, sender)
        elif broker not in fleets:
            is_rabbitmq = broker.server == "rabbitmq"
            server = request.getfixturevalue("rabbitmq" if is_rabbitmq else "redis_broker")
            url = server.url if is_rabbitmq else server.url()
            fleets[broker] = Fleet(broker, url, server, launch, sender)
        return fleets[broker]

    yield fleet_of
    for fleet in fleets.values():
        fleet.end()


@pytest.fixture
def label(store):
    """The name of one thing to lock, which is free in the end (R3)."""
    label = uuid4().hex[:12]
    yield label
    open_gate(label)
    with store.client() as client:
        wait_until(lambda: not list(client.scan_iter(broker_tasks.LOCK_KEYS)), "no lock is held")


class Fleet:
    """Two workers, and what they have done with the messages of one broker."""

    def __init__(self, broker, url, server, launch, sender):
        self.broker = broker
        self.url = url
        self.server = server
        self.name = f"{broker.kind}-{uuid4().hex[:8]}"
        self._launch = launch
        self._sender = sender
        self._settings = {"broker_url": url}
        self._all = []
        self.workers = []

    def start(self):
        """Starts those that are missing; all are ready then."""
        for n in range(2):
            if len(self.workers) <= n:
                self.workers.append(self._start_one(n))
            elif self.workers[n].container.status == "exited":
                self.workers[n] = self._start_one(n)
        assert all(worker.ready() for worker in self.workers)
        if self.broker.is_copied:
            self._wait_for_subscriptions()

    def _wait_for_subscriptions(self):
        """What is sent to a broadcast on Redis before a worker listens never comes to it.

        It listens a little after it is ready.
        """
        arrived = re.compile(r"broker_tasks\.arrive\[[^]]+\] received")

        def all_listen():
            self._publish(broker_tasks.arrive, ())
            return all(arrived.search(worker.logs()) for worker in self.workers)

        wait_until(all_listen, "both workers get broadcasts")

    def _start_one(self, n):
        worker = self._launch(
            name=f"{self.broker.kind}-{n}",
            concurrency=4,
            app_module=broker_tasks.__name__,
            include=None,
            singleton_store_url=self._sender.conf.singleton_store_url,
            broker_kind=self.broker.kind,
            broker_name=self.name,
            **{**self._settings, "task_default_queue": self.queues[n % len(self.queues)]},
        )
        self._all.append(worker)
        return worker

    @property
    def copies(self):
        """Of each message."""
        return 2 if self.broker.is_copied else 1

    @property
    def queues(self):
        """By name."""
        queues = broker_tasks.queues_of(self.broker.kind, self.name)
        return [queue.alias or queue.name for queue in queues]

    def send(self, task, label, *args, **options):
        """Publishes a call."""
        return self._publish(task, (label, *args), **options)

    def _publish(self, task, args, **options):
        route = {**options, **broker_tasks.route_of(self.broker.kind, self.name)}
        with self._sender.connection(self.url, transport_options=CONFIRMING) as connection:
            return task.apply_async(args, connection=connection, **route)

    def count(self, what, *results, workers=None):
        """How often it is logged of these calls."""
        ids = "|".join(result.id for result in results)
        pattern = re.compile(rf"\[(?:{ids})\] {what}")
        return sum(len(pattern.findall(worker.logs())) for worker in workers or self._all)

    def wait_for_waiting(self, *results):
        """All copies of these calls that a worker has."""
        alive = [each for each in self.workers if each.container.status == "running"]
        for each in results:
            for group in [[each] for each in alive] if self.copies > 1 else [alive]:
                wait_until(
                    lambda each=each, group=group: self.count(WAITS, each, workers=group),
                    f"{each.id} waits",
                )

    def runs_other_tasks(self):
        """Wait until a task without a lock has run, which is behind all that was sent."""
        wait_until(self._publish(broker_tasks.answer, ()).ready, "a task without a lock has run")

    def is_at_rest(self, results):
        """Whether no worker that lives has any of these calls, and no queue has a message."""
        alive = [each for each in self.workers if each.container.status == "running"]
        received = self.count("received", *results, workers=alive)
        return (
            received == self.count(HAS_ENDED, *results, workers=alive) and not self.messages_left()
        )

    def messages_left(self):
        """How many are in the queues, and on Redis in the hands of workers."""
        if self.broker.kind == "broadcast":
            return 0  # its queues are the workers' own
        with self._sender.connection(self.url) as connection:
            if self.broker.server == "redis":
                client = connection.default_channel.client
                return client.llen(self.name) + client.hlen("unacked")
            return sum(_messages(connection, name) for name in self.queues)

    def kill_owner_of(self, run):
        """As the kernel does when memory is short; its children end by themselves."""
        parent = psutil.Process(run.pid).ppid()
        (owner,) = [each for each in self.workers if each.container.process.pid == parent]
        owner.container.process.kill()
        owner.container.process.wait()

    def end_visibility_timeout(self):
        """Now is late enough for Redis messages that nobody has acknowledged to come again."""
        with self._sender.connection(self.url) as connection:
            client = connection.default_channel.client
            for tag in client.zrange("unacked_index", 0, -1):
                client.zadd("unacked_index", {tag: 0}, xx=True)

    def end(self):
        """End the workers; what they have not acknowledged is in its queues again."""
        for worker in self.workers:
            worker.teardown()


class SqsFleet(Fleet):
    """The same on Amazon SQS."""

    def __init__(self, broker, sqs, launch, sender):
        super().__init__(broker, sqs.caller_url, sqs, launch, sender)
        if broker in (FIFO, FIFO_GROUPS):
            self.name += ".fifo"
        elif broker is PREDEFINED:
            sqs.create(self.name)
        elif broker is REDRIVE:
            sqs.create(self.name, SHORT_VISIBILITY, MAX_RECEIVES)
        self._settings = sqs.settings(self.name, predefined=broker is PREDEFINED)
        options = self._settings["broker_transport_options"]
        self._connection = sender.connection(self.url, transport_options=options)

    def _publish(self, task, args, **options):
        if self.broker is FIFO_GROUPS:
            options.update(MessageGroupId=uuid4().hex, MessageDeduplicationId=uuid4().hex)
        route = broker_tasks.route_of(self.broker.kind, self.name)
        return task.apply_async(args, connection=self._connection, **route, **options)

    def messages_left(self):
        """How many are in the queue, also in flight."""
        assert not self.server.dead_letters(self.name)
        return self.server.count(self.name)

    def end_visibility_timeout(self):
        """Now is late enough for messages that nobody has acknowledged to come again."""
        if self.broker is not REDRIVE:  # its timeout is short enough to wait for
            self.server.end_visibility_timeout(self.name)


def _messages(connection, queue):
    try:
        with connection.channel() as channel:
            return channel.queue_declare(queue, passive=True).message_count
    except NotFound:
        return 0


# --- what is played: each returns the results of its calls --------------------------------------


def play_wait(fleet, history, label, store):
    first = fleet.send(broker_tasks.wait, label)
    history.wait_for_starts(label)
    others = [fleet.send(broker_tasks.wait, label) for _ in range(2)]
    fleet.wait_for_waiting(*others)
    fleet.runs_other_tasks()
    open_gate(label)
    return [first, *others]


def play_join(fleet, history, label, store):
    first = fleet.send(broker_tasks.join, label)
    history.wait_for_starts(label)
    second = fleet.send(broker_tasks.join, label)
    fleet.wait_for_waiting(second)
    open_gate(label)
    return [first, second]


def play_rerun(fleet, history, label, store):
    first = fleet.send(broker_tasks.rerun, label)
    history.wait_for_starts(label)
    second = fleet.send(broker_tasks.rerun, label, 2)
    if fleet.broker is not FIFO:
        fleet.wait_for_waiting(second)
    third = fleet.send(broker_tasks.rerun, label, 3)
    if fleet.broker is not FIFO:
        fleet.wait_for_waiting(third)
    open_gate(label)
    return [first, second, third]


def play_queued_and_running(fleet, history, label, store):
    first = fleet.send(broker_tasks.one_ahead, label)
    history.wait_for_starts(label)
    second = fleet.send(broker_tasks.one_ahead, label)
    third = fleet.send(broker_tasks.one_ahead, label)
    assert (second.is_duplicate, third.is_duplicate, third.id) == (False, True, second.id)
    fleet.wait_for_waiting(second)
    open_gate(label)
    return [first, second]


def play_killed(fleet, history, label, store):
    first = fleet.send(broker_tasks.wait_late, label)
    (run,) = history.wait_for_starts(label)
    fleet.kill_owner_of(run)
    wait_until(lambda: not executes(run.pid), "the child is dead")
    # Not before: what kombu takes from a Redis list while it is killed is lost.
    second = fleet.send(broker_tasks.wait_late, label)
    wait_until(
        lambda: (
            fleet.broker is FIFO  # it is behind the dead run's message
            or fleet.count(WAITS, second)
            or second.id in {each.task_id for each in history.runs(label)}
        ),
        "it waits, or the lock of the dead run was over",
    )
    open_gate(label)
    if fleet.broker is LIST or fleet.broker.server == "sqs":
        fleet.end_visibility_timeout()
    if fleet.broker in (TWO_QUEUES, LIST):
        fleet.start()
    return [first, second]


def play_store_away(fleet, history, label, store):
    open_gate(label)
    store.kill()
    results = [fleet.send(broker_tasks.wait, label) for _ in range(2)]
    for each in results:
        wait_until(lambda each=each: fleet.count("received", each) >= fleet.copies, "it came")
    if fleet.broker.can_requeue:
        wait_until(lambda: fleet.count(HAS_ENDED, *results), "one has asked for its lock")
    store.restart()
    return results


def play_refused(trouble, fleet, history, label, store):
    if isinstance(fleet.server, GivenRabbitmq):
        pytest.skip("rabbitmqctl tells RabbitMQ to be troubled, but not one that was given")
    first = fleet.send(broker_tasks.wait, label)
    history.wait_for_starts(label)
    # They come before the trouble, and meet the lock in it
    others = [fleet.send(broker_tasks.wait, label, countdown=DUE_IN) for _ in range(2)]
    for each in others:
        wait_until(lambda each=each: fleet.count("received", each) >= fleet.copies, "it came")
    with troubled(fleet.server, trouble):
        fleet.wait_for_waiting(*others)
        open_gate(label)
        wait_until(lambda: all(each.ready() for each in others), "they need no broker to run")
    return [first, *others]


def play_denied(fleet, history, label, store):
    with fleet.server.denying("SendMessage", fleet.name):
        results = play_wait(fleet, history, label, store)
        wait_until(lambda: all(each.ready() for each in results), "they run all the same")
    fleet.end()  # for 30 s these workers would not try to requeue a run
    return results


def play_long_wait(fleet, history, label, store):
    open_gate(label)
    with broker_tasks.wait.lock(label):
        results = [fleet.send(task, label) for task in (broker_tasks.wait, broker_tasks.fail)]
        fleet.wait_for_waiting(*results)
        time.sleep(SHORT_VISIBILITY * (MAX_RECEIVES + 0.5))
        for worker in [*fleet.workers]:
            worker.container.kill("SIGTERM")
            worker.container.wait_for_exit()
            fleet.start()
    return results


def play_shutdown(fleet, history, label, store):
    first = fleet.send(broker_tasks.wait, label)
    history.wait_for_starts(label)
    second = fleet.send(broker_tasks.wait, label)
    fleet.wait_for_waiting(second)
    for worker in fleet.workers:
        worker.container.kill("SIGTERM")
    for worker in fleet.workers:
        wait_until(lambda worker=worker: "Warm shutdown" in worker.logs(), "it stops")
    if fleet.broker is REDIS_BROADCAST:
        wait_until(lambda: fleet.count("is lost", first, second) == 3, "all that wait are told")
    open_gate(label)
    stopped, fleet.workers = fleet.workers, []
    fleet.start()
    for worker in stopped:
        worker.container.wait_for_exit()
    if fleet.broker.server == "sqs" and not fleet.count("received", second, workers=fleet.workers):
        fleet.end_visibility_timeout()
    return [first, second]


PLAYS = {
    "wait": play_wait,
    "join": play_join,
    "rerun": play_rerun,
    "one_queued_one_running": play_queued_and_running,
    "the lock Redis is away": play_store_away,
    "memory is short": partial(play_refused, "memory is short"),
    "the queue is full": partial(play_refused, "the queue is full"),
    "workers may not send": play_denied,
    "a long wait": play_long_wait,
    "a worker is killed": play_killed,
    "a warm shutdown": play_shutdown,
}
#: Here a broker may deliver a message again, or a run goes back and only the debug log tells.
COUNTED = ("wait", "join", "rerun", "one_queued_one_running")
#: Seconds; on a busy machine the trouble may begin later, and is no trouble then.
DUE_IN = 4.0
#: Deliveries of one copy of one message, more than any wait here takes.
MOST_DELIVERIES = 30


@pytest.mark.parametrize(
    ("broker", "mishap"),
    [
        pytest.param(
            broker,
            mishap,
            id=f"{broker.name}-{mishap.name}".replace(" ", "_"),
            marks=[pytest.mark.sqs] if broker.server == "sqs" else [],
        )
        for broker in BROKERS
        for mishap in MISHAPS
        if broker.name in mishap.outcomes
    ],
)
def test_what_becomes_of_runs_that_cannot_start_at_once(
    broker, mishap, fleets, history, label, store, new_log
):
    fleet, outcome = fleets(broker), mishap.outcomes[broker.name]
    if mishap.name == "a warm shutdown" and celery.VERSION < (5, 7):
        # It may hang then, and is killed. Workers whose queue has just refused a run would have
        # kept the next ones, and those would be lost.
        fleet.end()
    fleet.start()
    for worker in fleet.workers:
        new_log(worker)

    results = PLAYS[mishap.name](fleet, history, label, store)

    # Each call comes to its end, in as many bodies as the table says, one at a time
    ids = [each.id for each in results]
    expected = Counter(dict(zip(ids, outcome.bodies, strict=True)))
    most = Counter(dict(zip(ids, outcome.most_bodies or outcome.bodies, strict=True)))
    published = fleet.copies * len(results)
    # With a short visibility timeout, workers publish waiting runs again in time.
    is_counted = mishap.name in COUNTED and broker is not REDRIVE

    def bodies():
        return Counter(run.task_id for run in history.runs(label) if run.is_over)

    def received():
        return fleet.count("received", *results)

    def sent():
        return published + fleet.count(GOES_BACK, *results)

    wait_until(lambda: bodies() >= expected, f"{outcome.bodies} bodies have ended")
    if is_counted:
        wait_until(lambda: received() >= sent(), "all that was sent is delivered")
    wait_until(lambda: fleet.is_at_rest(results), "all that was delivered is done with")
    for each, state in zip(results, outcome.states, strict=True):
        allowed = state.split(" or ")
        wait_until(lambda each=each, ok=allowed: each.state in ok, f"{each.id} is {state}")
    assert expected <= bodies() <= most
    assert overlaps([run for run in history.runs(label) if run.is_over]) == 0

    # And what goes back is one message, which does not multiply
    if is_counted:
        assert received() == sent()
    else:
        assert received() <= published * MOST_DELIVERIES
    if mishap.name == "a warm shutdown":  # the last one
        fleet.end()
        wait_until(lambda: fleet.messages_left() == 0, "no queue holds a message")
