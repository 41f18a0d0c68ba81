"""Eager runs lock like a worker's, in this process's memory where no Redis is configured."""

from __future__ import annotations

import signal
from dataclasses import replace
from uuid import UUID

import pytest
from celery import Celery, states
from celery.app.trace import build_tracer
from celery.result import denied_join_result
from kombu.exceptions import EncodeError

from celery_singleton_lock import (
    ConfigurationError,
    DuplicateTaskError,
    LeaseLostError,
    LockHeldError,
    SingletonTask,
    StoreError,
)
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.locking.stores.base import LockRequest
from support.hearing import hearing
from support.unit.another_run import THEM, another_ends_when_waited_for, another_runs

pytestmark = pytest.mark.by_version


@pytest.fixture
def app():
    app = Celery("eager", set_as_current=False, broker="memory://")
    app.conf.task_always_eager = True
    return app


def test_a_run_that_can_be_aborted_leaves_no_signal_handler_behind(app):
    def handler(number, frame):
        pass

    @app.task(base=SingletonTask, on_lease_lost="abort", shared=False)
    def task():
        return signal.getsignal(signal.SIGUSR1) is handler

    before = signal.signal(signal.SIGUSR1, handler)
    try:
        assert task.delay().get() is False
        assert signal.getsignal(signal.SIGUSR1) is handler
    finally:
        signal.signal(signal.SIGUSR1, before)


@pytest.fixture
def locks(app):
    return AppLocks.of(app)


@pytest.fixture
def events(app):
    """The signals that were emitted, in order."""
    with hearing(app) as emitted:
        yield emitted


def a_task(app, body, **options):
    options = {"base": SingletonTask, "name": "shop.buy", "shared": False, **options}
    return app.task(bind=True, **options)(body)


def sell(self, sku):
    return sku


def own_token(self, sku):
    return self.lease.fencing_token


def test_a_run_has_a_lease_and_releases_it(app, locks, events):
    def body(self, sku):
        holder = locks.store.holder(self.lease.key)
        return holder.task_id == self.request.id and holder.fencing_token > 0

    task = a_task(app, body)

    assert task.delay("anvil").get()
    assert locks.store.holder(task._singleton_options.key("singleton:", ("anvil",), {})) is None
    assert [emitted.name for emitted in events] == ["lock_acquired", "lock_released"]
    acquired, released = (emitted.event for emitted in events)
    assert (acquired.task_name, acquired.held, acquired.waited) == ("shop.buy", 0.0, 0.0)
    assert replace(released, held=0.0) == acquired
    assert released.held > 0.0


def test_an_eager_run_that_raises_to_its_caller_frees_its_lock(app, locks, events):
    def body(self, sku):
        raise KeyError(sku)

    task = a_task(app, body)

    with pytest.raises(KeyError):
        task.apply(("anvil",), throw=True)

    assert locks.store.holder(task._singleton_options.key("singleton:", ("anvil",), {})) is None
    assert [emitted.name for emitted in events] == ["lock_acquired", "lock_released"]


def test_a_nested_call_of_the_same_lock_does_not_conflict_with_itself(app, locks):
    def body(self, sku, depth):
        inner = self.apply((sku, depth - 1)).result if depth else []
        assert locks.store.holder(key), "the nested call must not have given it back"
        return [self.lease.fencing_token, *inner]

    task = a_task(app, body, lock_args="sku", on_conflict="fail")
    key = task._singleton_options.key("singleton:", ("anvil", 2), {})

    tokens = task.delay("anvil", 2).get()

    assert len(tokens) == 3
    assert len(set(tokens)) == 1


def test_after_an_early_release_a_nested_call_acquires_the_lock_again(app):
    def body(self, sku, depth):
        token = self.lease.fencing_token
        if depth == 0:
            return [token]
        self.lease.release()
        return [token, *self.apply((sku, 0)).result]

    task = a_task(app, body, lock_args="sku", on_conflict="fail")

    first, second = task.delay("anvil", 1).get()

    assert second > first


def test_a_skipped_run_is_revoked_and_raises_to_its_caller(app, locks, events):
    def body(self, sku):
        raise AssertionError("must not run")

    task = a_task(app, body)
    key = another_runs(task, "anvil")

    result = task.delay("anvil")
    with pytest.raises(DuplicateTaskError) as caught:
        result.get()

    assert result.state == states.REVOKED
    assert caught.value.holder.task_id == "theirs"
    assert locks.store.holder(key).task_id == "theirs"
    ((name, _, event),) = events
    assert (name, event.outcome, event.holder.task_id) == ("lock_refused", "skip", "theirs")


@pytest.mark.parametrize("is_stored", [False, True])
def test_an_eager_duplicate_reads_the_holders_state_only_if_eager_results_are_stored(
    app, locks, monkeypatch, is_stored
):
    app.conf.task_store_eager_result = is_stored
    task, looked_at = a_task(app, sell), []
    monkeypatch.setattr(app.backend, "get_state", looked_at.append)
    another_runs(task, "anvil")

    assert task.delay("anvil").state == states.REVOKED
    assert looked_at == ["theirs"] * is_stored


def test_a_skipped_run_raises_at_once_where_errors_propagate(app, locks):
    task = a_task(app, sell)
    another_runs(task, "anvil")

    with pytest.raises(DuplicateTaskError):
        task.apply(("anvil",), throw=True)
    app.conf.task_eager_propagates = True
    with pytest.raises(DuplicateTaskError):
        task.delay("anvil")


def test_an_eager_run_waits_in_place_for_the_lock(app, locks):
    task = a_task(app, sell, on_conflict="wait")
    key = another_runs(task, "anvil")
    another_ends_when_waited_for(app, key)

    result = task.delay("anvil")

    assert result.get() == "anvil"
    assert locks.store.holder(key) is None


def test_a_run_that_has_waited_too_long_fails_and_leaves_the_line(app, locks):
    task = a_task(app, sell, on_conflict="wait", lock_wait_timeout=0.1)
    key = another_runs(task, "anvil")

    result = task.delay("anvil")
    locks.store.release(key, "theirs")

    assert result.state == states.FAILURE
    with pytest.raises(LockHeldError, match="lock_wait_timeout has expired"):
        result.get()
    assert locks.store.holder(key) is None


def test_a_lock_that_is_released_early_is_free_for_the_rest_of_the_body(app, locks, events):
    @app.task(base=SingletonTask, bind=True, name="shop.buy", shared=False)
    def task(self, depth):
        assert self.lease.release()
        assert not self.lease.release()
        with pytest.raises(LeaseLostError, match="was released"):
            self.lease.check()
        assert locks.store.holder(self._singleton_options.key("singleton:", (depth,), {})) is None
        return depth

    assert task.delay(1).get() == 1
    assert [emitted.name for emitted in events] == ["lock_acquired", "lock_released"]


def test_an_eager_run_whose_store_is_down_fails(app, locks, store, caplog):
    def body(self, sku):
        raise AssertionError("must not run")

    locks.store = store
    store.is_down = True

    with pytest.raises(StoreError, match=r"memory://.*singleton_enabled = False"):
        a_task(app, body).delay("anvil").get()

    assert "eager tasks fail" in caplog.text
    assert "queue" not in " ".join(caplog.messages)  # the text has tracebacks, with paths and code


@pytest.mark.parametrize("minimum_hold", [0, 3600])
def test_a_lock_whose_release_is_never_retried_keeps_calls_out_for_its_ttl_and_no_longer(
    app, locks, store, clock, minimum_hold
):
    def body(self, sku):
        store.is_down = True
        return sku

    locks.store = store
    locks.breaker._wait_in_thread = lambda *_: None  # as if its process had been killed
    task = a_task(app, body, lock_min_hold_from_start=minimum_hold)
    assert task.delay("anvil").get() == "anvil"
    store.is_down = False

    app.conf.singleton_longest_wait = 0
    clock.advance(task.lock_ttl - 1)
    assert isinstance(task.delay("anvil").result, LockHeldError)
    clock.advance(2)
    assert task.delay("anvil").state == states.SUCCESS


def test_with_always_eager_a_store_that_recovers_is_used_again(app, locks, store):
    task = a_task(app, sell)
    locks.store = store
    store.is_down = True
    with pytest.raises(StoreError):
        task.delay("anvil").get()

    store.is_down = False

    assert task.delay("anvil").get() == "anvil"


def test_without_always_eager_apply_tries_the_store_each_time(app, locks, store):
    task = a_task(app, sell)
    app.conf.task_always_eager = False
    locks.store = store
    store.is_down = True
    assert isinstance(task.apply(("anvil",)).result, StoreError)

    store.is_down = False

    assert task.apply(("anvil",)).get() == "anvil"


@pytest.mark.parametrize("task_id", [UUID(int=7), 12345])
def test_a_task_id_that_is_not_a_string_is_converted_to_one(app, locks, task_id):
    def body(self, sku):
        return locks.store.holder(self.lease.key).task_id

    assert a_task(app, body).apply(("anvil",), task_id=task_id).get() == str(task_id)


def test_a_run_without_a_task_id_can_hold_a_lock(app, locks):
    def body(self, sku):
        return locks.store.holder(self.lease.key).task_id

    assert traced_without_id(a_task(app, body), "anvil").retval == ""


def test_a_run_without_an_id_does_not_mistake_a_manual_lock_for_its_own(app, locks):
    task = a_task(app, sell, on_conflict="fail")
    key = another_runs(task, "anvil")
    locks.store.release(key, "theirs")
    assert locks.store.acquire(
        LockRequest(key, "theirs", 60.0, THEM._replace(task_id=""))
    ).is_acquired

    assert isinstance(traced_without_id(task, "anvil").retval.exception, LockHeldError)


@pytest.mark.parametrize("policy", ["skip", "rerun", "wait"])
@pytest.mark.parametrize("is_enabled", [True, False])
def test_headers_of_any_type_run_as_in_plain_celery(app, locks, policy, is_enabled):
    app.conf.singleton_enabled = is_enabled
    task = a_task(app, sell, on_conflict=policy, acks_late=True, reject_on_worker_lost=True)

    assert task.apply(("anvil",), headers=123).get() == "anvil"


def traced_without_id(task, *args):
    """As Celery's own tests drive a tracer."""
    return build_tracer(task.name, task, app=task.app, eager=True)("some-id", args, {})


def test_a_retry_that_runs_inline_gets_the_lock_again(app):
    def body(self, sku):
        if self.request.retries < 2:
            raise self.retry(countdown=0)
        return self.request.retries

    assert a_task(app, body).delay("anvil").get() == 2


def test_a_lock_option_passed_to_retry_is_refused(app):
    def body(self, sku):
        raise self.retry(lock_ttl=5)

    with pytest.raises(ConfigurationError, match=r"lock_ttl cannot be set for one call"):
        a_task(app, body).delay("anvil").get()


def test_the_two_documented_ways_to_lock_a_call_inside_another_task(app):
    @app.task(base=SingletonTask)
    def refresh(source):
        return refresh.holder(source) is not None

    @app.task
    def refresh_all():
        with denied_join_result():  # as in a pool process
            with refresh.lock(7):
                was_held = refresh(7)
            return was_held, refresh.apply((7,)).get(disable_sync_subtasks=False)

    assert refresh_all.apply().get() == (True, True)


def test_a_direct_call_takes_no_lock(app, locks):
    def body(self, sku):
        self.lease.check()
        return self.lease.fencing_token

    task = a_task(app, body)
    another_runs(task, "anvil")

    assert task("anvil") == 0


def test_a_lease_that_was_lost_is_reported_once_at_the_end(app, locks, events):
    def body(self, sku):
        locks.store.release(self.lease.key, self.lease.claim.owner_token)  # an operator, say

    a_task(app, body).delay("anvil").get()

    assert [emitted.name for emitted in events] == ["lock_acquired", "lease_lost"]


def test_tasks_of_an_app_whose_locks_are_switched_off_ask_no_store(app, locks, store, events):
    locks.store = store
    store.is_down = True
    task = a_task(app, own_token)
    app.conf.singleton_enabled = False

    assert task.delay("anvil").get() == 0
    assert (store.asked, events) == (0, [])
    with pytest.raises(EncodeError):  # Celery's own: whether there is a key is not asked
        task.delay(object())


def test_locks_can_be_switched_on_again(app, locks):
    task = a_task(app, own_token)
    app.conf.singleton_enabled = False
    task.delay("anvil").get()

    app.conf.singleton_enabled = True

    assert task.delay("anvil").get() > 0
