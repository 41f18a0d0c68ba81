"""Nothing that comes over the wire ends a worker, fails a good run, or takes what is another's."""

from __future__ import annotations

import json
import logging
from uuid import uuid4

import pytest
from celery import Celery
from celery.app.trace import build_tracer
from hypothesis import example, given, settings
from hypothesis import strategies as st
from kombu.message import Message

from celery_singleton_lock import SingletonTask
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.body.run import Run
from celery_singleton_lock.locking.stores.base import Claimant, LockRequest, Place
from celery_singleton_lock.messages.delivery import DELIVERY, UNSEEN, Delivery
from celery_singleton_lock.messages.headers import (
    GENERATION,
    HEADER,
    RESERVED,
    Waiting,
    read_generation,
    read_reserved_key,
)
from celery_singleton_lock.worker.request_class import combined_request

OURS = (HEADER, GENERATION, RESERVED, DELIVERY)
#: Where a run keeps its state: Celery makes attributes of headers, so they may be there already.
ATTRIBUTES = tuple(
    f"singleton_{name}"
    for name in ("lease", "abort", "loss", "called", "shared", "waits", "queue_is_gone", "call")
)
ANYTHING = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=20),
    lambda inner: (
        st.lists(inner, max_size=10) | st.dictionaries(st.text(max_size=5), inner, max_size=3)
    ),
    max_leaves=12,
)
NEARLY_RIGHT = st.tuples(
    st.none() | st.floats() | st.integers(),
    st.integers() | st.booleans(),
    st.booleans() | st.none(),
    st.none() | st.floats() | st.integers(),
    st.integers(),
    st.integers(),
    st.text(max_size=3) | st.none(),
    st.floats() | st.integers(),
    ANYTHING,
).map(list)
FORGED = st.dictionaries(
    st.sampled_from((*OURS, *ATTRIBUTES)), ANYTHING | NEARLY_RIGHT, min_size=1, max_size=4
)


@pytest.fixture(scope="module")
def app():
    app = Celery("tests", broker="memory://", backend="cache+memory://", set_as_current=False)
    app.conf.singleton_store_url = "memory://"
    app.conf.task_default_queue = uuid4().hex
    yield app
    app.close()


@pytest.fixture(scope="module", params=["skip", "rerun", "join", "one_in_total", "hold"])
def task(app, request):
    options = {"on_conflict": request.param} if request.param in ("skip", "rerun", "join") else {}
    if request.param == "one_in_total":
        options["lock_scope"] = "one_in_total"
    if request.param == "hold":
        options["lock_on_retry"] = "hold"
    late = {"acks_late": True, "reject_on_worker_lost": True}
    name = f"wire.{request.param}"
    return app.task(base=SingletonTask, name=name, shared=False, **late, **options)(body)


def body():
    return "ran"


def received(task, headers, properties=None, body=((), {}, {})):
    """What the worker's main process makes of a message."""
    task_id = uuid4().hex
    message = Message(
        body=json.dumps(body),
        content_type="application/json",
        content_encoding="utf-8",
        headers={"id": task_id, "task": task.name, "retries": 1, **headers},
        properties={"correlation_id": task_id, **(properties or {})},
        delivery_info={"exchange": "", "routing_key": "nobody's"},
    )
    task = task.app.tasks[task.name]  # not the proxy for it
    return combined_request(type(task))(message, app=task.app, task=task, headers=message.headers)


@given(args=ANYTHING, kwargs=ANYTHING)
def test_arguments_of_any_shape_reach_the_run_unchanged(task, args, kwargs):
    body = [args, kwargs, {}]

    request = received(task, {}, body=body)

    assert request.body == json.dumps(body)


def run(task, request):
    tracer = build_tracer(task.name, task, app=task.app)
    return tracer(request.id, request.args, request.kwargs, request.request_dict)


@settings(max_examples=settings().max_examples // 3)
@example({GENERATION: 1})
@example({})
@example({GENERATION: 1})
@given(forged=FORGED)
def test_a_forged_header_neither_fails_a_run_nor_drops_it(task, forged):
    # Given that no newer update has run: an older one would end for it, and rightly so
    AppLocks.of(task.app).store.lose_data()
    request = received(task, forged)

    answer = run(task, request)

    assert (answer.retval, answer.info) == ("ran", None), forged
    assert AppLocks.of(task.app).store.holder(request.delivery.key) is None


@settings(max_examples=settings().max_examples // 3)
@given(forged=FORGED)
def test_a_discarded_message_frees_no_other_runs_lock(task, forged):
    # Given a lock of somebody else, and a message that names it
    store = AppLocks.of(task.app).store
    request = received(task, {**forged, RESERVED: forged.get(RESERVED) or "singleton:{1}:x"})
    key = request.delivery.key
    store.acquire(LockRequest(key, "other", 60.0, Claimant("other", "there", 7)))

    request.free_kept_locks()

    assert store.holder(key).task_id == "other"
    store.release(key, "other")


@pytest.mark.parametrize("name", OURS)
@pytest.mark.parametrize("value", [5, ["x"], {"a": 1}, True, "x" * 10_000, [None, 10**400]])
def test_an_unreadable_header_is_logged_without_its_value(app, caplog, name, value):
    headers = {name: value}
    with caplog.at_level(logging.WARNING):
        Waiting.from_headers(headers)
        read_reserved_key(headers)
        read_generation(headers)

    if name in (HEADER, RESERVED):
        assert f"Ignored the message header {name}" in caplog.text
    assert "10000" not in caplog.text
    assert "xxx" not in caplog.text


@pytest.mark.parametrize("field", range(len(Waiting().next_header()) - 2))  # up to the original
@pytest.mark.parametrize(
    "number", [10**400, -(10**400), float("inf"), float("nan")], ids=["huge", "-huge", "inf", "nan"]
)
def test_a_number_out_of_range_makes_the_waiting_header_unreadable_in_any_field(field, number):
    header = Waiting(requeues=7).next_header()
    header[field] = number

    assert Waiting.from_headers({HEADER: header}) == Waiting(requeues=1)


@given(told=ANYTHING.filter(lambda value: value is not None) | NEARLY_RIGHT)
def test_an_unreadable_waiting_header_still_marks_the_run_as_requeued(told):
    waiting = Waiting.from_headers({HEADER: told})

    is_readable = isinstance(told, list) and waiting.next_header()[: len(told)] != [None, 2]
    assert waiting.requeues or is_readable
    assert waiting.seconds() >= 0


@given(
    waiting=st.builds(
        Waiting,
        st.none() | st.floats(0, 2e9),
        st.integers(0, 1000),
        st.booleans(),
        st.none() | st.floats(0, 2e9),
        st.integers(0, 2**53 - 1),
        st.integers(0, 1000),
        st.text(max_size=40),
        st.floats(0, 100),
    ),
    more=st.lists(ANYTHING, max_size=3),
)
def test_header_fields_from_a_later_release_are_ignored(waiting, more):
    told = Waiting.from_headers({HEADER: [*waiting.next_header(), *more]})

    assert told.next_header()[2:] == waiting.next_header()[2:]
    assert told.requeues == waiting.requeues + 1


@given(forged=ANYTHING)
def test_a_forged_delivery_property_is_ignored(task, forged):
    task.push_request(properties={DELIVERY: forged})
    try:
        assert Run(task).delivery is UNSEEN
    finally:
        task.pop_request()


def test_the_main_process_overwrites_a_delivery_property_sent_in_the_message(app, task):
    request = received(task, {}, {DELIVERY: {"owner_token": "forged"}})

    assert Delivery(*request.request_dict["properties"][DELIVERY]).owner_token != "forged"


def test_a_run_that_is_discarded_before_it_starts_frees_the_lock_kept_for_it(app):
    task = app.task(base=SingletonTask, name="wire.kept", shared=False, lock_on_retry="hold")(body)
    store = AppLocks.of(app).store
    request = received(task, {})
    key = request.delivery.key
    store.acquire(LockRequest(key, "first", 60.0, Claimant(request.id, "here", 7)))
    store.hold(key, "first", 60.0)
    store.release(key, "first")
    assert store.holder(key).task_id == request.id

    request.free_kept_locks()

    assert store.holder(key) is None


def test_a_run_that_is_discarded_in_its_queue_leaves_the_line(app):
    # Given a run that was put back with its place, and somebody behind it
    task = app.task(base=SingletonTask, name="wire.line", shared=False, on_conflict="wait")(body)
    store = AppLocks.of(app).store
    key = task._singleton_options.key("singleton:", (), {})
    store.acquire(LockRequest(key, "other", 60.0, Claimant("other", "there", 7)))
    request = received(task, {})
    mine, last = Claimant(request.id, "here", 7), Claimant("last", "here", 7)
    place = store.acquire(LockRequest(key, "before", 60.0, mine, Place(due_in=0.0))).place
    store.acquire(LockRequest(key, "last", 60.0, last, Place(due_in=5.0)))
    headers = {HEADER: Waiting(place=place.number).next_header(), "id": request.id}

    received(task, headers).free_kept_locks()
    store.release(key, "other")

    # Then the lock is not left for it
    assert store.acquire(LockRequest(key, "new", 60.0, Claimant("new", "here", 7))).is_acquired


@pytest.mark.parametrize("original", [7, "abc", [None], [None, "", 7], [None, "", "x" * 10**6]])
def test_a_run_keeps_its_place_although_its_original_eta_and_route_are_unreadable(original):
    header = [*Waiting(place=7).as_header()[:-2], original]

    assert Waiting.from_headers({HEADER: header}) == Waiting(place=7)


@pytest.mark.parametrize("count", [True, 1.0, "1", None, [1], -1, 10**400])
def test_an_unreadable_count_of_outage_requeues_lets_no_run_be_skipped(count):
    header = [*Waiting(requeues=1).as_header()[:-1], count]

    assert Waiting.from_headers({HEADER: header}) == Waiting(requeues=1)
