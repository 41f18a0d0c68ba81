"""Which queues get a message: one queue is one queue, behind whatever exchange."""

from __future__ import annotations

import re
from types import SimpleNamespace

import pytest
from celery import Celery
from hypothesis import example, given
from hypothesis import strategies as st
from kombu import Exchange, Queue, binding
from kombu.common import Broadcast

from celery_singleton_lock.messages.delivery import Delivery
from celery_singleton_lock.messages.routing import _overlap, message_source

pytestmark = pytest.mark.by_version

DIRECT, TOPIC, FANOUT, HEADERS, HASH = (
    Exchange(kind, type=kind) for kind in ("direct", "topic", "fanout", "headers", "x-random")
)


def seen_by_a_worker_of(queue, others, is_amqp=True):
    app = Celery("delivery", set_as_current=False)
    app.conf.task_queues = [queue, *others]
    task_consumer = SimpleNamespace(queues=[queue], _active_tags={queue.name: "tag"})
    consumer = SimpleNamespace(app=app, task_consumer=task_consumer)
    info = {"exchange": queue.exchange.name, "routing_key": queue.routing_key}
    if is_amqp:
        info["consumer_tag"] = "tag"
    message = SimpleNamespace(delivery_info=info, properties={})
    return Delivery.from_message(consumer, message, "token", None)


#: A queue, others that the app has, and whether none of those gets its messages.
CASES = {
    "one queue": (Queue("q", DIRECT, "new"), [], True),
    "another exchange": (Queue("q", DIRECT, "new"), [Queue("o", Exchange("o"), "new")], True),
    "another key": (Queue("q", DIRECT, "new"), [Queue("o", DIRECT, "old")], True),
    "the same key": (Queue("q", DIRECT, "new"), [Queue("o", DIRECT, "new")], False),
    "one behind a topic": (Queue("q", TOPIC, "task.#"), [], True),
    "topics apart": (Queue("q", TOPIC, "task.*"), [Queue("o", TOPIC, "mail.#")], True),
    "topics that overlap": (Queue("q", TOPIC, "task.#"), [Queue("o", TOPIC, "*.new")], False),
    "a topic and a direct exchange": (Queue("q", TOPIC, "#"), [Queue("o", DIRECT, "new")], True),
    "a second binding": (
        Queue("q", DIRECT, "new"),
        [Queue("o", bindings=[binding(TOPIC, "#"), binding(DIRECT, "new")])],
        False,
    ),
    "one behind a fanout": (Queue("q", FANOUT), [], True),
    "two behind a fanout": (Queue("q", FANOUT), [Queue("o", FANOUT)], False),
    "a broadcast": (Broadcast("q"), [], False),
    "a fanout to what goes with its worker": (Queue("q", FANOUT, exclusive=True), [], False),
    "one behind headers": (Queue("q", HEADERS), [], True),
    "two behind headers": (Queue("q", HEADERS), [Queue("o", HEADERS)], False),
    "two behind a hash": (Queue("q", HASH), [Queue("o", HASH)], True),
}


@pytest.mark.parametrize(("queue", "others", "is_alone"), CASES.values(), ids=CASES)
def test_a_queue_counts_as_alone_if_no_other_queue_gets_its_messages(queue, others, is_alone):
    delivery = seen_by_a_worker_of(queue, others)

    assert (delivery.queue, delivery.is_alone) == (queue.name, is_alone)


@pytest.mark.parametrize(
    ("queue", "others", "is_alone"),
    [
        (Queue("q", TOPIC, "task.new"), [], True),
        (Queue("q", TOPIC, "task.new"), [Queue("o", TOPIC, "mail.*")], True),
        # There, kombu has * stand for one word or more.
        (Queue("q", TOPIC, "task.new.big"), [Queue("o", TOPIC, "task.*")], False),
        (Queue("q", FANOUT), [], False),  # each consumer gets a copy
    ],
)
def test_a_queue_is_identified_without_a_consumer_tag_too(queue, others, is_alone):
    delivery = seen_by_a_worker_of(queue, others, is_amqp=False)

    assert (delivery.queue, delivery.is_alone) == ("q", is_alone)


def fits(pattern, key):
    """As RabbitMQ compares them."""
    parts = [{"*": "[^.]+", "#": ".*"}.get(word, word) for word in pattern]
    text = r"\.".join(parts)
    for before, after in ((r"\..*", r"(\..*)?"), (r".*\.", r"(.*\.)?")):
        text = text.replace(before, after)
    return re.fullmatch(text, ".".join(key)) is not None


PATTERNS = st.lists(st.sampled_from("ab*#"), max_size=4).map(tuple)


@given(PATTERNS, PATTERNS, st.lists(st.sampled_from("ab"), max_size=5))
@example(("a", "#"), ("a",), ["a"])
@example(("#", "b"), ("*",), ["b"])
def test_patterns_overlap_if_some_key_fits_both(one, other, key):
    if fits(one, key) and fits(other, key):
        assert _overlap(one, other)


def test_patterns_that_no_key_fits_do_not_overlap():
    for one, other in [("a.*", "a"), ("a.#.b", "b.#"), ("*.*", "a.b.#.c"), ("a.*.c", "*.b.d")]:
        assert not _overlap(tuple(one.split(".")), tuple(other.split(".")))


def test_routing_is_recomputed_only_if_the_queue_object_or_the_apps_queues_change():
    app, queue = Celery(set_as_current=False), Queue("a", DIRECT, "key")
    app.conf.task_queues = [queue]
    consumer = SimpleNamespace(app=app)
    first = message_source(consumer, queue, is_amqp=True)
    assert first.is_alone
    assert message_source(consumer, queue, is_amqp=True) is first

    app.amqp.queues.add(Queue("b", DIRECT, "key"))
    assert not message_source(consumer, queue, is_amqp=True).is_alone

    anew = Queue("a", DIRECT, "key", queue_arguments={"x-delivery-limit": 5})
    assert message_source(consumer, anew, is_amqp=True).limit == 5


def test_positional_values_end_up_in_the_right_delivery_fields():
    queue = Queue("a", DIRECT, "a", queue_arguments={"x-delivery-limit": 5})
    app, task_consumer = Celery(set_as_current=False), SimpleNamespace(queues=[queue])
    consumer = SimpleNamespace(app=app, task_consumer=task_consumer)
    message = SimpleNamespace(delivery_info={"routing_key": "a"}, properties={"message_id": "m"})
    passed = {name: name for name in ("number", "can_redeliver_locally")}
    sent = {name: name for name in ("body", "content_type", "content_encoding", "headers")}

    seen = Delivery.from_message(consumer, message, "token", "key", sent=tuple(sent), **passed)

    found = {"queue": "a", "can_requeue": True, "limit": 5, "message_id": "m"}
    expected = Delivery("token", "key", properties=message.properties, **found, **passed, **sent)
    assert seen._replace(received_at=0.0) == expected
