"""A run that is requeued is the message that it was, whatever its call has said."""

from __future__ import annotations

import inspect
import json
import time
from datetime import datetime, timedelta, timezone
from unittest.mock import Mock
from uuid import uuid4

import pytest
from amqp.exceptions import AccessRefused, ChannelError
from celery import Celery, Task
from celery.exceptions import SoftTimeLimitExceeded
from kombu import Connection, Exchange, Producer, Queue, binding
from kombu.common import Broadcast
from kombu.exceptions import OperationalError
from kombu.serialization import register, unregister

from celery_singleton_lock import SingletonTask
from celery_singleton_lock.messages import requeueing
from celery_singleton_lock.messages.delivery import _CONSUMER
from celery_singleton_lock.messages.headers import HEADER, Waiting
from celery_singleton_lock.messages.requeueing import BrokerDownError, RequeueError
from support.unit.messages import OPTIONS, Hands, parts

pytestmark = pytest.mark.by_version

#: What is said to the publisher, and not sent.
NOT_OF_A_MESSAGE = {
    "add_to_parent",
    "args",
    "body",
    "callbacks",  # link
    "confirm_timeout",
    "connection",
    "content_encoding",  # of a body that is encoded already
    "content_type",
    "create_sent_event",
    "declare",
    "errbacks",  # link_error
    "event_dispatcher",
    "exchange",
    "exchange_type",
    "immediate",
    "kwargs",
    "mandatory",
    "message",
    "name",
    "now",
    "producer",
    "publisher",
    "queue",
    "result_cls",
    "retry",
    "retry_policy",
    "route_name",
    "router",
    "routing_key",
    "task_type",
    "timeout",
    "timezone",
}


@pytest.fixture
def app():
    app = Celery("tests", broker="memory://", backend="cache+memory://", set_as_current=False)
    app.conf.singleton_store_url = "memory://"
    app.conf.task_default_queue = uuid4().hex  # a broker in memory is the whole process's
    app.conf.accept_content = ["json", "pickle", "spaced"]
    register("spaced", _with_spaces, json.loads, "application/x-spaced")  # somebody's own
    yield app
    unregister("spaced")
    app.close()


def _with_spaces(body):
    return json.dumps(body).replace(": ", ":  ")


@pytest.fixture
def task(app):
    @app.task(base=SingletonTask, name="book", shared=False)
    def book(*args, **kwargs):
        return "booked"

    return book


@pytest.fixture
def hands(app, task):
    hands = Hands(app)
    yield hands
    hands.close()


@pytest.mark.parametrize("theirs", [{"id": "req-77", "task": "x"}, {"tenant": 1}, 5, "x", [1]])
def test_a_header_that_is_named_headers_is_requeued_as_it_came(task, hands, theirs):
    task.apply_async((1,), headers={"headers": theirs, "mine": 2})
    first = hands.receive()

    hands.requeue(first)

    assert parts(hands.receive()) == parts(first)


def test_the_requeue_tests_cover_every_publish_option_of_celery():
    app = Celery(set_as_current=False)
    known = set()
    for func in (
        Task.apply_async,
        app.send_task,
        app.amqp.as_task_v2,
        app.amqp.send_task_message,
        Producer.publish,
    ):
        known |= {
            p.name for p in inspect.signature(func).parameters.values() if p.kind != p.VAR_KEYWORD
        }

    assert known - {"self", "options", "kwargs", "properties"} <= OPTIONS.keys() | NOT_OF_A_MESSAGE


@pytest.mark.parametrize("option", [None, *OPTIONS, "all"])
def test_a_requeue_preserves_every_publish_option(app, task, hands, option):
    options = {}
    if option:
        options = dict(OPTIONS) if option == "all" else {option: OPTIONS[option]}
    if option == "all":
        del options["countdown"]  # or an eta
    task.apply_async((1, "secret"), {"sku": ["anvil"]}, stamp="a stamp", **options)
    first = hands.receive()

    hands.requeue(first)
    hands.requeue(hands.receive())

    third = hands.receive()
    assert parts(third) == parts(first)
    assert third.headers["eta"] is None
    assert Waiting.from_headers(third.headers) == Waiting(requeues=2)
    assert third.delivery_info["routing_key"] == app.conf.task_default_queue


@pytest.mark.parametrize("serializer", ["json", "pickle", "spaced"])
@pytest.mark.parametrize("compression", [None, "zlib", "bzip2"])
def test_a_requeue_preserves_the_message_body(app, task, hands, serializer, compression):
    app.send_task("book", ("ä" * 500,), serializer=serializer, compression=compression)
    first = hands.receive()

    hands.requeue(first)

    second = hands.receive()
    assert parts(second)["body"] == first.body
    assert second.headers.get("compression") == first.headers.get("compression")
    assert hands.request(second).args in (["ä" * 500], ("ä" * 500,))


def test_a_message_of_the_older_protocol_is_requeued_too(app, task, hands):
    app.conf.task_protocol = 1
    task.apply_async((1,), {"sku": "anvil"}, headers={"mine": 1}, retries=2, task_id="its id")
    first = hands.receive()
    assert "task" not in first.headers

    hands.requeue(first)

    request = hands.request(hands.receive())
    fields = request.request_dict
    assert (request.id, list(request.args), request.kwargs) == ("its id", [1], {"sku": "anvil"})
    assert (fields["retries"], fields["mine"]) == (2, 1)


def test_a_requeue_delay_becomes_an_eta(app, task, hands):
    before = datetime.now(timezone.utc)
    task.delay()

    hands.requeue(hands.receive(), countdown=3.0)

    eta = datetime.fromisoformat(hands.receive().headers["eta"])
    assert timedelta(seconds=3) <= eta - before < timedelta(seconds=60)


def test_a_message_goes_to_the_one_queue_that_it_came_from(app, task):
    # Given an exchange that copies each message into two queues, and a worker of one of them
    exchange = Exchange(uuid4().hex, type="topic")
    mine, other = (Queue(uuid4().hex, exchange, routing_key="orders.*") for _ in range(2))
    hands = Hands(app, mine)
    with app.connection() as connection:
        other(connection.default_channel).declare()
        task.apply_async(exchange=exchange, routing_key="orders.new")

        hands.requeue(hands.receive())

        # Then it is there, and not in the other one
        assert hands.receive().headers["id"]
        assert connection.default_channel.queue_purge(other.name) == 1
    hands.close()


@pytest.mark.parametrize("kind", ["two queues that both got it", "a broadcast", "nobody's"])
def test_a_message_whose_queue_is_not_certain_is_not_requeued(app, task, kind):
    name = uuid4().hex
    exchange = Exchange(name, type="topic")
    queues = [Queue(uuid4().hex, [binding(exchange, routing_key=key)]) for key in ("a.*", "*.b")]
    if kind == "a broadcast":
        exchange, queues = Exchange(name, type="fanout"), [Broadcast(name)]
    hands = Hands(app, *queues)
    task.apply_async(exchange=exchange, routing_key="a.b")
    message = hands.receive()
    if kind == "nobody's":
        _CONSUMER.set(app, None)

    with pytest.raises(RequeueError):
        hands.requeue(message)

    if kind != "a broadcast":
        assert hands.receive(), "that of the other queue"
    assert hands.receive(0.1) is None, "nothing was sent"
    hands.close()


@pytest.mark.parametrize("deaths", ["forged", ["forged"], [{"queue": 1}], [None]])
def test_forged_x_death_headers_do_not_prevent_a_requeue(task, hands, deaths):
    task.apply_async(headers={"x-death": deaths, "x-first-death-queue": deaths})

    hands.requeue(hands.receive())

    assert hands.receive().headers["x-death"] == deaths


def test_a_message_from_a_delay_queue_of_release_0_1_keeps_its_expiration(task, hands):
    ours = {"queue": "singleton-delay.100.orders", "original-expiration": "60000"}
    theirs = {"queue": "theirs", "original-expiration": "5"}
    task.apply_async(headers={"x-death": [theirs, ours]})

    hands.requeue(hands.receive())

    assert hands.receive().properties["expiration"] == "60000"


@pytest.mark.parametrize(
    "error", [ChannelError("it is full"), OperationalError("it is away"), OSError(), KeyError()]
)
def test_any_client_library_error_becomes_a_requeue_error(task, hands, monkeypatch, error):
    task.delay()
    monkeypatch.setattr(requeueing, "_publish", Mock(side_effect=error))

    with pytest.raises(RequeueError):
        hands.requeue(hands.receive())


@pytest.mark.parametrize(
    ("error", "is_down"),
    [(AccessRefused("a new password"), False), (OperationalError("no route"), True)],
)
def test_a_broker_that_refuses_a_login_is_not_down(task, hands, monkeypatch, error, is_down):
    task.delay()
    monkeypatch.setattr(requeueing, "_publish", Mock(side_effect=error))
    monkeypatch.setattr(Connection, "ensure_connection", Mock(side_effect=error))

    with pytest.raises(RequeueError) as raised:
        hands.requeue(hands.receive())

    assert isinstance(raised.value, BrokerDownError) is is_down


def test_a_queue_that_has_refused_a_message_is_not_tried_again_for_a_while(
    task, hands, monkeypatch, clock
):
    monkeypatch.setattr(time, "monotonic", clock)
    publish = Mock(side_effect=ChannelError("it is full"))
    monkeypatch.setattr(requeueing, "_publish", publish)
    task.delay()
    message = hands.receive()

    def tries(**how):
        before = publish.call_count
        with pytest.raises(RequeueError):
            hands.requeue(message, **how)
        return publish.call_count - before

    assert [tries(), tries(), tries(is_last=True)] == [1, 0, 1]
    clock.advance(requeueing.UNTRIED_FOR)
    assert tries() == 1


def test_a_soft_time_limit_during_a_requeue_is_not_turned_into_a_requeue_error(
    task, hands, monkeypatch
):
    task.delay()
    monkeypatch.setattr(requeueing, "_publish", Mock(side_effect=SoftTimeLimitExceeded))

    with pytest.raises(SoftTimeLimitExceeded):
        hands.requeue(hands.receive())


def test_a_run_that_was_requeued_still_knows_that_it_was_redelivered(task, hands):
    task.apply_async((1,), headers={HEADER: Waiting(is_redelivered=True).next_header()})

    request = hands.request(hands.receive())

    assert request.request_dict["delivery_info"]["redelivered"] is True
    assert not request.delivery_info["redelivered"]  # this delivery is a first one


def test_with_protocol_1_a_hook_that_changes_the_arguments_does_not_change_the_requeue(
    app, task, hands
):
    app.conf.task_protocol = 1
    task.apply_async((1,), {"sku": ["anvil"]})
    request = hands.request(hands.receive())

    request.kwargs["sku"].clear()

    assert request.delivery.body[1] == {"sku": ["anvil"]}
