"""What a publish does when its scope begins there. The broker is kombu's, in memory."""

from __future__ import annotations

import time
from copy import copy
from datetime import datetime, timedelta, timezone
from uuid import UUID

import django
import pytest
from celery import Celery, chain, chord, group
from celery.exceptions import Retry
from celery.result import EagerResult
from django.db import transaction
from kombu.exceptions import EncodeError

from celery_singleton_lock import (
    ConfigurationError,
    KeyDerivationError,
    LockHeldError,
    SingletonTask,
    StoreError,
)
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.body.run import Run
from celery_singleton_lock.django import DjangoSingletonTask
from celery_singleton_lock.locking.keys import first_call_key, queued_key
from celery_singleton_lock.locking.stores.base import Claimant, LockRequest, Reserved
from celery_singleton_lock.messages.headers import RESERVED
from celery_singleton_lock.options.lock_options import ignores_result
from support import django_settings
from support.fake_clock import FakeClock
from support.unit.absent_store import AbsentStore

LIFETIME, QUEUED = "one_in_total", "one_queued_one_running"


@pytest.fixture
def clock():
    return FakeClock()


@pytest.fixture
def app(clock):
    app = Celery("shop", set_as_current=False, broker="memory://", backend="cache+memory://")
    app.conf.update(singleton_store_url="memory://", task_default_queue=f"queue-{id(app)}")
    AppLocks.of(app).store = store = AbsentStore(clock=clock)
    store.is_shared_between_processes = True  # as Redis is
    yield app
    with app.connection_for_write() as connection:
        connection.default_channel.queue_purge(app.conf.task_default_queue)


@pytest.fixture
def store(app):
    return AppLocks.of(app).store


@pytest.fixture
def sent(app):
    """The task ids of all messages that were published and nobody has taken."""

    def sent():
        with app.connection_for_write() as connection:
            queue = connection.SimpleQueue(app.conf.task_default_queue)
            messages = []
            while queue.qsize():
                messages.append(queue.get_nowait())
            for message in messages:
                message.requeue()
            return [message.headers["id"] for message in messages]

    return sent


def buy(sku, count=1):
    return sku


def publish_again(self, sku):
    """A body that is bound."""


def new_task(app, body=buy, base=SingletonTask, **options):
    options = {"name": "shop.task", "shared": False, "base": base, **options}
    return app.task(**options)(body)


def key_of(task, *args):
    return task._singleton_options.key("singleton:", args, {})


def starts(task, result, *args):
    """Its worker gets the message, and the run has its lock now."""
    options = task._singleton_options
    call = options.call_fingerprint(key_of(task, *args), args, {}, bool(task.ignore_result))
    claimant = Claimant(result.id, "celery@here", 1, call)
    reserved = Reserved(reserved_by(task, *args), options.longest_in_queue, 0, "message")
    store = AppLocks.of(task.app).store
    answer = store.acquire(
        LockRequest(key_of(task, *args), result.id, 60.0, claimant, reserved=reserved)
    )
    assert answer.is_acquired


def reserved_by(task, *args):
    """The key of the call's reservation: that of its lock, unless it has taken its own."""
    key = key_of(task, *args)
    own = first_call_key(key, task._singleton_options.call_digest(args, {}))
    return own if AppLocks.of(task.app).store.holder(own) else queued_key(key)


# what a second publish does ----------------------------------------------------------------------


@pytest.mark.parametrize("scope", [LIFETIME, QUEUED])
def test_a_second_publish_returns_the_firsts_result_and_publishes_nothing(app, sent, scope):
    task = new_task(app, lock_scope=scope)

    first, second = task.delay("anvil"), task.delay("anvil")

    assert sent() == [first.id]
    assert second.id == first.id
    assert (first.is_duplicate, first.holder) == (False, None)
    assert second.is_duplicate
    assert second.holder.task_id == first.id


@pytest.mark.parametrize("scope", [LIFETIME, QUEUED])
def test_the_same_call_spelt_differently_is_a_duplicate_and_another_call_is_not(app, sent, scope):
    task = new_task(app, lock_scope=scope)

    first = task.delay("anvil")
    assert task.apply_async(kwargs={"sku": "anvil", "count": 1}).is_duplicate
    other = task.delay("rope")

    assert not other.is_duplicate
    assert sent() == [first.id, other.id]


def test_without_a_scope_every_call_is_published_and_none_is_a_duplicate(app, sent):
    task = new_task(app)

    results = [task.delay("anvil"), task.delay("anvil")]

    assert sent() == [result.id for result in results]
    assert [(result.is_duplicate, result.holder) for result in results] == [(False, None)] * 2


def test_under_one_in_total_a_call_is_a_duplicate_of_the_running_one_too(app, sent):
    task = new_task(app, lock_scope=LIFETIME)
    first = task.delay("anvil")
    starts(task, first, "anvil")

    second = task.delay("anvil")

    assert second.is_duplicate
    assert second.holder.worker == "celery@here"
    assert sent() == [first.id]


def test_one_more_call_may_be_queued_while_one_runs(app, sent):
    task = new_task(app, lock_scope=QUEUED)
    first = task.delay("anvil")
    starts(task, first, "anvil")

    second, third = task.delay("anvil"), task.delay("anvil")

    assert not second.is_duplicate
    assert third.holder.task_id == second.id
    assert sent() == [first.id, second.id]


def test_after_the_run_a_call_is_published_again(app, store, sent):
    task = new_task(app, lock_scope=LIFETIME)
    first = task.delay("anvil")
    starts(task, first, "anvil")
    store.release(key_of(task, "anvil"), first.id)

    assert not task.delay("anvil").is_duplicate


def test_under_fail_the_caller_of_a_duplicate_gets_an_error(app, sent):
    task = new_task(app, lock_scope=LIFETIME, on_conflict="fail")
    first = task.delay("anvil")

    with pytest.raises(LockHeldError, match="not published") as raised:
        task.delay("anvil")

    assert raised.value.holder.task_id == first.id
    assert sent() == [first.id]


@pytest.mark.parametrize(
    ("on_conflict", "is_published"),
    [("skip", False), ("wait", True), (lambda conflict: "skip", True)],
)
def test_a_different_call_with_the_same_lock_is_dropped_only_under_skip(
    app, sent, on_conflict, is_published
):
    task = new_task(app, lock_scope=LIFETIME, lock_args="sku", on_conflict=on_conflict)
    first = task.delay("anvil", 1)

    same, other = task.delay("anvil", 1), task.delay("anvil", 2)

    assert same.is_duplicate
    assert other.is_duplicate is not is_published
    assert sent() == [first.id, *([other.id] if is_published else [])]


def test_different_calls_with_the_same_lock_are_each_queued(app, sent):
    task = new_task(app, lock_scope=QUEUED, lock_args="sku")
    first = task.delay("anvil", 1)

    other = task.delay("anvil", 2)

    assert not other.is_duplicate
    assert sent() == [first.id, other.id]


def test_a_lock_that_is_held_manually_has_no_result_so_the_call_is_published(app, sent):
    task = new_task(app, lock_scope=LIFETIME)

    with task.lock("anvil"):
        result = task.delay("anvil")

    assert not result.is_duplicate
    assert sent() == [result.id]


def test_a_run_may_publish_its_own_successor(app, sent):
    task = new_task(app, lock_scope=LIFETIME, bind=True, body=publish_again)
    first = task.delay("anvil")
    starts(task, first, "anvil")

    task.push_request(id=first.id)
    app.set_current()
    try:
        from celery._state import _task_stack

        _task_stack.push(task)
        successor = task.delay("anvil")
    finally:
        _task_stack.pop()
        task.pop_request()

    assert not successor.is_duplicate
    assert successor.id in sent()


def test_a_call_is_published_if_the_holders_result_is_already_stored(app, sent):
    task = new_task(app, lock_scope=LIFETIME)
    first = task.delay("anvil")
    starts(task, first, "anvil")
    app.backend.store_result(first.id, "done", "SUCCESS")

    second = task.delay("anvil")

    assert not second.is_duplicate
    assert sent() == [first.id, second.id]


# whose result is there to be had -----------------------------------------------------------------


@pytest.mark.parametrize("scope", [LIFETIME, QUEUED])
def test_a_call_that_wants_a_result_is_not_deduplicated_against_one_that_ignores_it(
    app, sent, scope
):
    task = new_task(app, lock_scope=scope)
    first = task.apply_async(("anvil",), ignore_result=True)

    indifferent = task.apply_async(("anvil",), ignore_result=True)
    curious = task.delay("anvil")

    assert indifferent.is_duplicate
    assert not curious.is_duplicate
    assert sent() == [first.id, curious.id]


def test_ignore_result_on_the_call_wins_over_the_task_option(app, sent):
    task = new_task(app, lock_scope=LIFETIME, ignore_result=True)
    task.delay("anvil")
    task.apply_async(("rope",), ignore_result=False)

    assert task.delay("anvil").is_duplicate
    assert not task.apply_async(("anvil",), ignore_result=False).is_duplicate
    assert task.apply_async(("rope",), ignore_result=False).is_duplicate


def test_a_call_that_wants_a_result_is_published_if_the_running_one_ignores_its_result(app):
    task = new_task(app, lock_scope=LIFETIME, ignore_result=True)
    first = task.delay("anvil")
    starts(task, first, "anvil")

    assert task.delay("anvil").holder.worker == "celery@here"
    assert not task.apply_async(("anvil",), ignore_result=False).is_duplicate


def test_under_fail_a_duplicate_raises_even_if_the_first_call_ignores_its_result(app):
    task = new_task(app, lock_scope=LIFETIME, on_conflict="fail")
    task.apply_async(("anvil",), ignore_result=True)

    with pytest.raises(LockHeldError, match="not published"):
        task.delay("anvil")


def test_a_call_in_the_minimum_hold_gets_the_finished_runs_result_while_it_is_stored(app, store):
    task = new_task(app, lock_scope=LIFETIME, lock_min_hold_from_start=60.0)
    first = task.delay("anvil")
    starts(task, first, "anvil")
    app.backend.store_result(first.id, "done", "SUCCESS")
    store.release(key_of(task, "anvil"), first.id, at_least_for=60.0)

    second = task.delay("anvil")
    first.forget()
    third, indifferent = task.delay("anvil"), task.apply_async(("anvil",), ignore_result=True)

    assert second.id == first.id
    assert not third.is_duplicate
    assert indifferent.is_duplicate


def test_a_call_is_a_duplicate_of_a_run_that_waits_for_its_retry(app, store):
    task = new_task(app, lock_scope=LIFETIME)
    first = task.delay("anvil")
    starts(task, first, "anvil")
    store.hold(key_of(task, "anvil"), first.id, 60.0)
    store.release(key_of(task, "anvil"), first.id)

    assert task.delay("anvil").is_duplicate


def test_with_the_rpc_backend_only_calls_that_ignore_their_result_are_deduplicated(app, sent):
    app.conf.result_backend = "rpc://"
    task = new_task(app, lock_scope=LIFETIME)
    first, second = task.delay("anvil"), task.delay("anvil")

    assert sent() == [first.id, second.id]
    assert task.apply_async(("anvil",), ignore_result=True).is_duplicate


def test_without_a_result_backend_calls_are_deduplicated(app):
    app.conf.result_backend = "disabled://"
    task = new_task(app, lock_scope=LIFETIME)
    task.delay("anvil")

    assert task.delay("anvil").is_duplicate


# what is always published ------------------------------------------------------------------------


@pytest.mark.parametrize("scope", [LIFETIME, QUEUED])
@pytest.mark.parametrize("what", ["task_id", "link", "link_error", "chain"])
def test_a_call_with_a_task_id_link_or_chain_is_never_deduplicated(app, sent, scope, what):
    task = new_task(app, lock_scope=scope)
    first = task.delay("anvil")

    values = {"task_id": "its own id", "chain": [task.si("rope")]}
    value = values.get(what, task.si("rope"))
    second = task.apply_async(("anvil",), **{what: value})

    assert not second.is_duplicate
    assert sent() == [first.id, second.id]


def test_members_of_a_canvas_are_always_published(app, sent):
    task = new_task(app, lock_scope=LIFETIME)
    first = task.delay("anvil")

    group([task.si("anvil"), task.si("anvil")], app=app).apply_async()
    assert len(sent()) == 3
    chain(task.si("anvil"), task.si("anvil"), app=app).apply_async()
    assert len(sent()) == 4
    chord([task.si("anvil"), task.si("anvil")], task.si("anvil"), app=app).apply_async()

    assert len(sent()) == 6
    assert first.id in sent()


def test_a_signature_is_deduplicated_like_a_plain_call(app, sent):
    task = new_task(app, lock_scope=LIFETIME)

    first, second = task.si("anvil").delay(), task.si("anvil").apply_async()

    assert second.is_duplicate
    assert sent() == [first.id]


def test_an_in_process_store_reserves_nothing(app, store, sent):
    store.is_shared_between_processes = False
    task = new_task(app, lock_scope=LIFETIME)

    results = [task.delay("anvil"), task.delay("anvil")]

    assert sent() == [result.id for result in results]
    assert store.holder(key_of(task, "anvil")) is None


def test_send_task_reserves_nothing(app, store, sent):
    task = new_task(app, lock_scope=LIFETIME)

    app.send_task("shop.task", ("anvil",))
    app.send_task("shop.task", ("anvil",))

    assert len(sent()) == 2
    assert store.holder(key_of(task, "anvil")) is None


def test_eager_runs_reserve_nothing(app, store):
    app.conf.task_always_eager = True
    task = new_task(app, lock_scope=LIFETIME)

    results = [task.delay("anvil"), task.delay("anvil")]

    assert [result.get() for result in results] == ["anvil"] * 2
    assert [result.is_duplicate for result in results] == [False] * 2
    assert isinstance(results[0], EagerResult)
    assert store.asked == 2 * 2, "to take it and to give it back"


# how long it is reserved -------------------------------------------------------------------------


def in_future(seconds):
    return datetime.now(timezone.utc) + timedelta(seconds=seconds)


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        ({}, 100.0),
        ({"countdown": 50}, 150.0),
        ({"eta": lambda: in_future(50)}, 150.0),
        ({"eta": lambda: in_future(50).isoformat()}, 150.0),
        ({"eta": lambda: in_future(50).replace(tzinfo=None)}, 150.0),
        ({"eta": lambda: in_future(50), "countdown": 0}, 150.0),
        ({"eta": lambda: in_future(50), "countdown": 20}, 120.0),
        ({"expires": 70}, 70.0),
        ({"expires": lambda: in_future(70)}, 70.0),
        ({"expires": 700}, 100.0),
        ({"expires": 120, "countdown": 50}, 120.0),
    ],
)
def test_the_reservation_of_a_lost_message_expires_after_its_ttl(app, clock, message, expected):
    task = new_task(app, lock_scope=LIFETIME, lock_reservation_ttl=100.0)
    began = time.monotonic()
    message = {name: value() if callable(value) else value for name, value in message.items()}
    task.apply_async(("anvil",), **message)
    late = time.monotonic() - began  # the time in a message is one of the real clock

    clock.advance(expected - late - 2)
    assert task.apply_async(("anvil",), expires=1).is_duplicate
    clock.advance(late + 4)
    assert not task.apply_async(("anvil",), expires=1).is_duplicate


def test_an_eager_result_counts_as_ignored_unless_it_is_stored(app):
    task = new_task(app)

    def is_ignored():
        return ignores_result(task, {"is_eager": True})

    assert is_ignored()
    app.conf.task_store_eager_result = True
    assert not is_ignored()


@pytest.mark.parametrize(
    "message", [{"parent_id": "before"}, {"task_id": "the body"}], ids=["link", "chord"]
)
def test_a_callback_without_a_lock_key_does_not_fail_the_run_that_publishes_it(app, sent, message):
    task = new_task(app, lock_args=lambda sku: sku["id"], on_conflict="skip")

    @app.task(bind=True, shared=False)
    def before(self):
        self.request.chord = {"options": {"task_id": "the body"}}
        return task.apply_async(("no mapping",), **message).id

    before.apply()

    assert len(sent()) == 1
    with pytest.raises(KeyDerivationError):
        task.apply_async(("no mapping",))


def test_a_chord_body_is_published_without_its_per_call_lock_option(app, sent, caplog):
    task = new_task(app)

    @app.task(bind=True, shared=False)
    def last_of_header(self):
        self.request.chord = {"options": {"task_id": "the body"}}
        task.apply_async(("anvil",), task_id="the body", on_conflict="wait")

    last_of_header.apply()

    assert sent() == ["the body"]
    assert "published without that option" in caplog.text


def test_a_body_that_is_called_directly_can_publish_a_group(app, sent):
    task = new_task(app)

    @app.task(shared=False)
    def plain():
        return group(task.s("anvil"), task.s("saw")).apply_async()

    plain()

    assert len(sent()) == 2


@pytest.mark.parametrize("ignore_result", [False, True])
def test_an_expiring_call_does_not_deduplicate_one_that_never_expires(app, ignore_result):
    task = new_task(app, lock_scope=LIFETIME, ignore_result=ignore_result)
    task.apply_async(("anvil",), expires=70)

    assert not task.delay("anvil").is_duplicate
    assert task.apply_async(("anvil",), expires=70).is_duplicate


def test_under_fail_an_expiring_call_does_not_refuse_one_that_never_expires(app):
    task = new_task(app, lock_scope=LIFETIME, on_conflict="fail")
    task.apply_async(("anvil",), expires=70)

    assert not task.delay("anvil").is_duplicate
    with pytest.raises(LockHeldError):
        task.apply_async(("anvil",), expires=70)


def test_a_reservation_ends_when_its_message_expires(app, clock):
    task = new_task(app, lock_scope=LIFETIME, expires=70)
    task.delay("anvil")

    clock.advance(72)

    assert not task.delay("anvil").is_duplicate


def test_the_reservation_ttl_defaults_to_an_hour_and_can_be_set_on_the_app_or_the_task(app):
    assert new_task(app).lock_reservation_ttl == 3600.0
    app.conf.singleton_lock_reservation_ttl = 60
    assert new_task(app, name="shop.second").lock_reservation_ttl == 60.0
    own = new_task(app, name="shop.third", lock_reservation_ttl=timedelta(minutes=2))
    assert own.lock_reservation_ttl == 120.0


# when something goes wrong -----------------------------------------------------------------------


def test_a_call_that_cannot_be_serialised_leaves_no_reservation(app, store, sent):
    task = new_task(app, lock_scope=LIFETIME)

    with pytest.raises(EncodeError):
        task.delay({"a set"})  # which has a key, but no JSON

    assert store.holder(key_of(task, {"a set"})) is None
    assert sent() == []


def test_a_reservation_is_released_if_the_publish_is_interrupted(app, store, monkeypatch):
    task = new_task(app, lock_scope=LIFETIME)

    def interrupted(*args, **kwargs):
        raise KeyboardInterrupt

    monkeypatch.setattr(app, "send_task", interrupted)
    with pytest.raises(KeyboardInterrupt):
        task.delay("anvil")

    assert store.holder(key_of(task, "anvil")) is None


def test_a_reservation_is_released_if_the_reserve_call_is_interrupted(app, store, monkeypatch):
    task = new_task(app, lock_scope=LIFETIME)
    reserve = store.reserve

    def reserve_and_stop(*args):
        reserve(*args)
        raise KeyboardInterrupt

    monkeypatch.setattr(store, "reserve", reserve_and_stop)
    with pytest.raises(KeyboardInterrupt):
        task.delay("anvil")

    assert store.holder(key_of(task, "anvil")) is None


def test_while_the_store_is_down_every_call_is_published(app, store, sent, caplog):
    task = new_task(app, lock_scope=LIFETIME)
    store.is_down = True

    results = [task.delay("anvil"), task.delay("anvil")]

    assert sent() == [result.id for result in results]
    assert not any(result.is_duplicate for result in results)
    assert caplog.text.count("are published without checking for duplicates") == 1, (
        "once per outage"
    )


def test_a_lost_reply_leaves_no_reservation_without_its_message(app, store, sent):
    task = new_task(app, lock_scope=LIFETIME)
    store.loses_replies = True
    first = task.delay("anvil")
    store.loses_replies = False

    assert sent() == [first.id]
    assert task.delay("anvil").holder.task_id == first.id


def test_the_callers_own_headers_are_sent_too(app, sent):
    task = new_task(app, lock_scope=LIFETIME)

    task.apply_async(("anvil",), headers={"mine": 1})

    with app.connection_for_write() as connection:
        message = connection.SimpleQueue(app.conf.task_default_queue).get_nowait()
        assert message.headers["mine"] == 1
        assert message.headers[RESERVED] == reserved_by(task, "anvil")
        message.requeue()


def test_a_copy_of_a_duplicates_result_is_still_a_duplicate(app):
    task = new_task(app, lock_scope=LIFETIME)
    task.delay("anvil")

    copied = copy(task.delay("anvil"))

    assert copied.is_duplicate
    assert copied.holder.worker


def test_an_eager_retry_reserves_nothing(app, store):
    app.conf.task_always_eager = True

    def again(self, sku):
        raise self.retry()

    task = new_task(app, again, bind=True, lock_scope=LIFETIME)
    with pytest.raises(Retry):
        task.apply(("anvil",), throw=True)

    assert store.holder(key_of(task, "anvil")) is None


def test_wrong_arguments_raise_before_anything_is_reserved(app, store, sent, monkeypatch):
    task = new_task(app, lock_scope=LIFETIME)
    reserved = []
    monkeypatch.setattr(store, "reserve", lambda *args: reserved.append(args))

    with pytest.raises(TypeError):
        task.delay()

    assert (reserved, sent()) == ([], [])


# options -----------------------------------------------------------------------------------------


def test_a_scope_that_does_not_exist_is_an_error(app):
    with pytest.raises(ConfigurationError, match="'one_in_total'"):
        new_task(app, lock_scope="lifetme").name  # noqa: B018


@pytest.mark.parametrize("on_conflict", ["skip", "fail", "rerun", "join", lambda conflict: "wait"])
def test_one_queued_one_running_requires_the_wait_policy(app, on_conflict):
    with pytest.raises(ConfigurationError, match="'wait'"):
        new_task(app, lock_scope=QUEUED, on_conflict=on_conflict).name  # noqa: B018


def test_one_queued_one_running_defaults_to_the_wait_policy(app):
    assert new_task(app, lock_scope=QUEUED).on_conflict == "wait"
    assert new_task(app, name="other", lock_scope=QUEUED, on_conflict="wait").on_conflict == "wait"


def test_where_locks_are_switched_off_nothing_is_reserved(app, store, sent):
    task = new_task(app, lock_scope=LIFETIME)
    app.conf.singleton_enabled = False

    results = [task.delay("anvil"), task.delay("anvil")]

    assert len(sent()) == 2
    assert not any(result.is_duplicate for result in results)


# Django ------------------------------------------------------------------------------------------


@pytest.mark.lengthy
def test_delay_on_commit_reserves_at_commit(app, store, sent, monkeypatch):
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", django_settings.__name__)
    django.setup()
    task = new_task(app, base=DjangoSingletonTask, lock_scope=LIFETIME)

    with transaction.atomic():
        task.delay_on_commit("anvil")
        assert store.holder(key_of(task, "anvil")) is None
        in_between = task.delay("anvil")

    assert not in_between.is_duplicate
    assert sent() == [in_between.id], "at commit it was a duplicate"


def test_the_queued_key_has_the_same_hash_tag_as_its_lock():
    assert queued_key("shop:{7}:1:task:d1") == "shop:{7}:queued:1:task:d1"


@pytest.mark.parametrize("error", [ValueError("no key"), StoreError("away")])
def test_a_failure_to_cancel_a_reservation_is_logged_not_raised(app, monkeypatch, caplog, error):
    def refuse(*args):
        raise error

    monkeypatch.setattr(AppLocks.of(app).store, "cancel", refuse)

    AppLocks.of(app).cancel("no key", "some-id")

    assert str(error) in caplog.text


def test_a_copy_that_ends_without_running_does_not_free_a_kept_lock(app):
    # Given a run that was reserved at its publish, has succeeded, and whose lock is kept
    task = new_task(app, lock_scope="one_in_total", lock_min_hold_from_start=50.0)
    store = AppLocks.of(app).store
    key = task._singleton_options.key("singleton:", (), {})
    store.acquire(LockRequest(key, "first", 60.0, Claimant("first", "here", 7)))
    store.release(key, "first", at_least_for=50.0)

    # When a copy of its message ends
    task.push_request(id="first", headers={RESERVED: key}, called_directly=False)
    Run(task).end("REVOKED", None)
    task.pop_request()

    assert store.holder(key).task_id == "first"


def test_the_task_id_of_a_reserved_call_is_a_random_uuid_as_in_celery(app):
    @app.task(base=SingletonTask, lock_scope=LIFETIME, shared=False)
    def count(number):
        return number

    task_ids = {count.delay(number).id for number in range(50)}

    assert len(task_ids) == 50
    assert {str(UUID(task_id, version=4)) for task_id in task_ids} == task_ids
