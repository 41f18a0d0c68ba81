"""On a broker that is not supported, a run reaches its queue again, or the worker is told."""

from __future__ import annotations

import sqlite3
from contextlib import closing, contextmanager
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from celery import Celery
from celery.concurrency import prefork
from kombu import Exchange, Queue, pools

from celery_singleton_lock import SingletonTask
from celery_singleton_lock.messages.headers import Waiting
from celery_singleton_lock.messages.requeueing import RequeueError
from celery_singleton_lock.worker.other_brokers import HandBack
from celery_singleton_lock.worker.startup_warnings import warnings_on_setup, warnings_on_tasks
from support.tasks.other_transports import NOLOAD, TRANSPORTS, url_of
from support.unit.messages import Hands

pytestmark = [pytest.mark.by_version, pytest.mark.filterwarnings(NOLOAD)]

BROKERS = [*TRANSPORTS, "filesystem"]
#: How the queue "orders" is bound → the exchange and the routing key of a call.
ROUTES = {"by name": ("orders", "orders"), "by another key": ("shop", "order.new")}


class Scene:
    """A worker's main process, and a caller that is another app, with other connections."""

    def __init__(self, broker, folder, route="by another key", is_shared=False, **settings):
        self._broker, self._folder = broker, folder
        exchange, key = ROUTES[route]
        names = ["orders", "audit"] if is_shared else ["orders"]
        settings["task_queues"] = [Queue(name, Exchange(exchange), key) for name in names]
        self.app, caller = self._app(settings, "in", "out"), self._app(settings, "out", "in")
        self.hands = Hands(self.app, self.app.amqp.queues["orders"])
        self.hand_back = HandBack(self.hands)
        with caller.connection_for_write() as connection:
            route = {"exchange": exchange, "routing_key": key, "declare": settings["task_queues"]}
            caller.send_task("book", (7,), connection=connection, countdown=60, **route)
        self.message = self.hands.receive()

    def _app(self, settings, reads, writes):
        app = Celery("tests", set_as_current=False, changes=dict(settings))
        app.conf.update(singleton_store_url="memory://", task_default_queue="orders")
        if self._broker == "filesystem":
            folders = {"data_folder_in": reads, "data_folder_out": writes, "control_folder": "to"}
            for name in folders.values():
                (self._folder / name).mkdir(exist_ok=True)
            options = {option: str(self._folder / name) for option, name in folders.items()}
            app.conf.update(broker_url="filesystem://", broker_transport_options=options)
        else:
            app.conf.broker_url = url_of(self._broker, self._folder) + "?timeout=0.05"
        app.task(base=SingletonTask, name="book", shared=False)(book)
        return app

    def count(self, queue):
        if self._broker == "filesystem":
            return len(list(self._folder.glob(f"in/*.{queue}.msg")))
        # Not by kombu, whose older releases also count the messages that were received.
        tables = "kombu_message JOIN kombu_queue ON queue_id = kombu_queue.id"
        query = f"SELECT count(*) FROM {tables} WHERE visible AND name = ?"
        with closing(sqlite3.connect(self._folder / "broker.db")) as database:
            return database.execute(query, (queue,)).fetchone()[0]

    @contextmanager
    def refusing(self):
        if self._broker == "database":
            with closing(sqlite3.connect(self._folder / "broker.db")) as another:
                another.execute("BEGIN IMMEDIATE")
                yield
        elif self._broker == "filesystem":
            away = (self._folder / "in").rename(self._folder / "away")
            yield
            away.rename(self._folder / "in")
        else:
            with patch.object(self.hands.connection.transport.Channel, "refuses", True):
                yield


def book(order):
    """Is never run."""


@pytest.fixture
def new_scene(tmp_path):
    scenes = []

    def new_scene(broker, *args, **kwargs):
        scenes.append(Scene(broker, tmp_path, *args, **kwargs))
        return scenes[-1]

    # reset() closes all pools of the process, so hide those of apps that other tests share.
    with patch.dict(pools.connections, clear=True), patch.dict(pools.producers, clear=True):
        yield new_scene
        for scene in scenes:
            channel = scene.hands.task_consumer.channel
            channel.do_restore = False
            channel.state.clear()  # the filesystem transport has one for the whole process
            scene.hands.close()
        pools.reset()


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("broker", BROKERS)
def test_a_run_reaches_its_queue_each_time_that_it_is_requeued(new_scene, broker, route):
    scene = new_scene(broker, route)
    message = scene.message

    for _ in range(2):
        scene.hands.requeue(message)
        assert scene.count("orders") == 1
        message = scene.hands.receive()

    assert message.headers["id"] == scene.message.headers["id"]


@pytest.mark.parametrize("broker", BROKERS)
def test_a_queue_with_the_same_binding_gets_no_second_copy(new_scene, broker):
    scene = new_scene(broker, is_shared=True)
    copies = scene.count("audit")

    if broker == "pubsub":  # so the run waits in its slot
        with pytest.raises(RequeueError):
            scene.hands.requeue(scene.message)
    else:
        scene.hands.requeue(scene.message)

    assert scene.count("audit") == copies


@pytest.mark.parametrize("broker", BROKERS)
def test_a_refused_requeue_raises_and_the_next_try_succeeds(new_scene, broker):
    scene = new_scene(broker)

    with scene.refusing(), pytest.raises(RequeueError):
        scene.hands.requeue(scene.message)
    scene.hands.requeue(scene.message, is_last=True)

    assert scene.count("orders") == 1


@pytest.mark.parametrize("protocol", [1, 2])
@pytest.mark.parametrize("broker", BROKERS)
def test_a_run_is_handed_back_once_with_its_eta_and_as_redelivered(new_scene, broker, protocol):
    scene = new_scene(broker, task_protocol=protocol)
    eta = scene.hands.request(scene.message).eta

    scene.hand_back.requeue_all()
    scene.hands.task_consumer.channel.qos.restore_unacked_once()  # as when the channel is closed

    assert scene.count("orders") == 1
    again = scene.hands.request(scene.hands.receive())
    assert (again.eta, replace(again.waiting, original=())) == (eta, Waiting(is_redelivered=True))
    assert again.request_dict["delivery_info"]["routing_key"] == "order.new"


@pytest.mark.parametrize("broker", BROKERS)
def test_a_run_that_cannot_be_handed_back_is_logged_with_its_arguments(new_scene, broker, caplog):
    scene = new_scene(broker)

    with scene.refusing():
        scene.hand_back.requeue_all()

    assert f"Task book[{scene.message.headers['id']}] may be lost" in caplog.text
    assert "args=[7] kwargs={}" in caplog.text


def test_a_worker_never_sees_the_file_of_a_requeued_run_before_it_is_complete(new_scene):
    scene, seen = new_scene("filesystem"), []

    # kombu locks the file after it has created it, and before it writes to it.
    with patch("kombu.transport.filesystem.lock", lambda *_: seen.append(scene.count("orders"))):
        scene.hands.requeue(scene.message)

    assert (set(seen), scene.count("orders")) == ({0}, 1)


def test_a_parked_run_uses_the_azure_service_bus_lock_duration_as_its_visibility_timeout(new_scene):
    scene = new_scene("database")
    scene.hands.task_consumer.channel.peek_lock_seconds = 60

    scene.hands.requeue(scene.message)

    assert scene.hands.request(scene.hands.receive()).delivery.visibility_timeout == 60


@pytest.mark.parametrize(
    ("url", "name"),
    [
        ("sqla+sqlite://", "sqlalchemy"),
        ("filesystem://me:secret@", "filesystem"),
        *((f"{scheme}://localhost:1", None) for scheme in ("amqp", "amqps", "pyamqp", "memory")),
        *((f"{scheme}://localhost:1", None) for scheme in ("redis", "rediss", "sentinel")),
    ],
)
def test_a_worker_warns_once_that_its_broker_is_untested(url, name):
    app = Celery("tests", set_as_current=False, broker=url)
    worker = SimpleNamespace(app=app, pool_cls=prefork.TaskPool, time_limit=60, soft_time_limit=0)

    lines = list(warnings_on_tasks(worker))

    assert [line.partition(" is untested")[0] for line in lines] == [f"The broker {name}"] * bool(
        name
    )
    assert "secret" not in str(lines)
    assert not list(warnings_on_setup(worker))  # doctor would exit with 1 for ever
