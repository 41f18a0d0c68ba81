"""How a run takes its lock and gives it back, when something comes in between."""

from __future__ import annotations

import gc
import signal
import time
import weakref
from contextlib import suppress
from copy import deepcopy
from traceback import extract_tb
from uuid import uuid4

import pytest
from celery import Celery
from celery.app.trace import build_tracer
from celery.exceptions import Ignore, SoftTimeLimitExceeded

from celery_singleton_lock import DeliveryLimitError, SingletonTask, StoreError, lease_lost
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.body.abort import Abort
from celery_singleton_lock.body.run import Run
from celery_singleton_lock.callers.results import RedeliverLocally, Requeued
from celery_singleton_lock.locking import renewal
from celery_singleton_lock.locking.stores.base import Claimant, LockRequest, Parked, ParkedRun
from celery_singleton_lock.messages.broker import DELIVERY_COUNT_HEADERS
from celery_singleton_lock.messages.delivery import DELIVERY, Delivery
from celery_singleton_lock.messages.headers import HEADER, Waiting
from support.hearing import hearing
from support.unit.delivered import delivered
from support.unit.messages import Hands
from support.waiting import wait_until

pytestmark = pytest.mark.by_version


@pytest.fixture
def app():
    app = Celery("shop", set_as_current=False, broker="memory://", backend="cache+memory://")
    app.conf.singleton_store_url = "memory://"
    return app


@pytest.fixture
def store(app):
    return AppLocks.of(app).store


@pytest.fixture
def losses(app):
    with hearing(app, lease_lost) as told:
        yield told


def new_task(app, body, **options):
    return app.task(bind=True, base=SingletonTask, name="shop.buy", shared=False, **options)(body)


def deliver(task, **request):
    """Run ``task`` as a worker does that gets a message for it."""
    request = {"id": str(uuid4()), "args": (), "kwargs": {}, "delivery_info": {}, **request}
    return build_tracer(task.name, task, app=task.app)(request["id"], (), {}, request)


@pytest.mark.parametrize("policy", ["skip", "wait", "fail"])
def test_a_run_that_ends_without_its_lock_sends_no_long_traceback(app, store, policy):
    def body(self):
        pass

    task = new_task(app, body, on_conflict=policy)
    store.acquire(LockRequest(key_of(task), "other", 60.0, Claimant("other", "celery@there", 12)))

    traced = deliver(task, **delivered(app, {"id": "mine"}))

    frames = [frame.name for frame in extract_tb(traced.retval.tb)]
    assert frames == ["trace_task", "before_start", "_singleton_start"]


@pytest.mark.parametrize(("limit", "bodies"), [(1, 1), (3, 3), (None, 6)])
@pytest.mark.parametrize("holder", ["mine", "other"])
def test_a_run_that_keeps_dying_with_its_lock_stops_at_the_delivery_limit(
    app, store, limit, bodies, holder
):
    ran = []

    def body(self):
        ran.append(self.request.id)
        raise OSError

    app.conf.task_default_queue = str(uuid4())
    task, dead = new_task(app, body, acks_late=True), Claimant(holder, "celery@there", 12)
    hands, headers = Hands(app), {}
    for n in range(6):
        # Given a message that has come back, while its last run, or another one, has the lock
        store.acquire(LockRequest(key_of(task), "dead", 60.0, dead))
        request = {"id": "mine", "headers": {**headers}, "delivery_info": {"redelivered": True}}
        told = {"message_id": "the same", "owner_token": f"owner {n}", "limit": limit}
        deliver(
            task,
            **delivered(app, request, headers={**headers, DELIVERY_COUNT_HEADERS[0]: 1}, **told),
        )

        # When that is over
        store.release(key_of(task), "dead")
        headers = hands.receive().headers
        request = {"id": "mine", "headers": {**headers}}
        traced = deliver(task, **delivered(app, request, headers=headers, **told))
        if isinstance(traced.retval.exception, DeliveryLimitError):
            break

    assert len(ran) == bodies
    assert store.holder(key_of(task)) is None


@pytest.mark.parametrize(
    ("holder", "has_crashed", "returns", "acks_late", "age", "outcome"),
    [
        ("mine", False, 2, True, 1, RedeliverLocally),
        ("other", True, 2, True, 1, RedeliverLocally),
        ("other", False, 2, True, 1, Requeued),
        ("mine", False, None, True, 1, Requeued),
        ("mine", False, 2, False, 1, Requeued),
        ("mine", False, 2, True, 31, Requeued),
    ],
)
def test_waiting_does_not_reset_the_queues_delivery_count_of_a_run_that_died(
    app, store, holder, has_crashed, returns, acks_late, age, outcome
):
    def body(self):
        pass

    task = new_task(app, body, on_conflict="wait", acks_late=acks_late)
    app.conf.task_default_queue = str(uuid4())
    store.acquire(LockRequest(key_of(task), "dead", 60.0, Claimant(holder, "celery@there", 12)))
    request = {"id": "mine", "delivery_info": {"redelivered": True}}

    told = {
        "headers": {DELIVERY_COUNT_HEADERS[0]: returns},
        "can_redeliver_locally": True,
        "has_crashed": has_crashed,
    }
    told.update(received_at=time.monotonic() - age, same_message_for=30)
    traced = deliver(task, **delivered(app, request, **told))

    assert isinstance(traced.retval.exception.exc, outcome)


def key_of(task):
    return task._singleton_options.key("singleton:", (), {})


def take_away(store, task):
    """The lock of the current run is somebody else's now."""
    store.release(key_of(task), task.lease.claim.owner_token)
    store.acquire(LockRequest(key_of(task), "theirs", 60.0, Claimant("theirs", "there", 7)))


@pytest.mark.parametrize(("owner", "name"), [(AppLocks, "of"), (AppLocks, "release_lease")])
@pytest.mark.parametrize("on_lease_lost", ["warn", "abort"])
def test_a_time_limit_during_the_release_does_not_leak_the_lock(
    app, store, monkeypatch, soft_time_limit, owner, name, on_lease_lost
):
    def body(self):
        original = getattr(owner, name)

        def late(*args):
            monkeypatch.undo()
            signal.raise_signal(signal.SIGUSR1)
            return original(*args)

        monkeypatch.setattr(owner, name, late)
        raise Ignore  # after it, Celery calls one hook only

    task = new_task(app, body, on_lease_lost=on_lease_lost)
    deliver(task)

    assert store.holder(key_of(task)) is None
    assert signal.getsignal(signal.SIGUSR1) is soft_time_limit


def test_a_time_limit_while_an_abort_is_cancelled_does_not_leak_the_lock(
    app, store, monkeypatch, soft_time_limit
):
    def body(self):
        original = Abort.disarm

        def late(abort):
            monkeypatch.undo()
            signal.raise_signal(signal.SIGUSR1)
            original(abort)

        monkeypatch.setattr(Abort, "disarm", late)
        raise Ignore

    task = new_task(app, body, on_lease_lost="abort")
    deliver(task)

    assert store.holder(key_of(task)) is None
    assert signal.getsignal(signal.SIGUSR1) is soft_time_limit


@pytest.mark.usefixtures("has_time")
def test_the_lock_of_a_run_that_ended_without_cleanup_is_released(app, store, monkeypatch):
    # Given a signal that ends Celery's own telling
    monkeypatch.setattr(Run, "end", lambda *_, **__: None)
    tokens = []

    def body(self):
        tokens.append(self.lease.fencing_token)

    task = new_task(app, body, lock_ttl=0.3)
    deliver(task)
    # A run that comes at once does not take that lease for an enclosing one
    deliver(task)

    assert len(set(tokens)) == 2
    wait_until(lambda: store.holder(key_of(task)) is None, "the lock is free")


def test_a_run_that_is_requeued_for_an_outage_carries_no_traceback(app, store, monkeypatch):
    def refuse(request):
        raise StoreError("away")

    def body(self):
        raise AssertionError("must not run")

    monkeypatch.setattr(store, "acquire", refuse)
    traced = deliver(new_task(app, body), **delivered(app, {"id": "mine"}))

    assert isinstance(traced.info.retval, Requeued)
    assert traced.info.retval.__context__ is None


def test_a_run_leaves_no_reference_cycles(app):
    left = []

    def body(self):
        left.extend(map(weakref.ref, (self.lease, self.request)))

    task = new_task(app, body)
    gc.disable()
    try:
        deliver(task)
        assert [ref() for ref in left] == [None, None]
    finally:
        gc.enable()


def test_a_loss_that_the_renewal_never_saw_is_reported_at_the_end(app, store, losses, monkeypatch):
    # Given a body that lets nothing else run for longer than its ttl
    monkeypatch.setattr(AppLocks.of(app)._renewer, "add", lambda *args: None)

    def body(self):
        take_away(store, self)
        wait_until(lambda: self.lease.is_lost, "its own clock knows")

    task = new_task(app, body, lock_ttl=0.1)
    deliver(task, id="one")

    assert [told.event.task_id for told in losses] == ["one"]


def test_a_body_that_has_returned_is_not_aborted(app, store, losses, monkeypatch, soft_time_limit):
    # Given a lease that is lost while the result of its run is stored
    monkeypatch.setattr(renewal, "RENEW_AFTER", 0.001)

    def body(self):
        """Is over before the loss."""

    task = new_task(app, body, on_lease_lost="abort")
    backend = type(task.backend)
    store_result = backend.store_result

    def store_slowly(self, *args, **kwargs):
        stored = store_result(self, *args, **kwargs)
        take_away(store, task)
        wait_until(lambda: losses, "the loss was seen")
        return stored

    monkeypatch.setattr(backend, "store_result", store_slowly)
    deliver(task, id="two")

    assert len(losses) == 1, "told once, by the renewal"
    assert task.AsyncResult("two").state == "SUCCESS"


def test_a_lock_lost_before_the_body_began_is_not_reported_as_lost(
    app, store, losses, monkeypatch, caplog
):
    # Given a time limit that comes when the lock is taken and not yet looked after
    def interrupted(run):
        take_away(store, run.task)
        raise SoftTimeLimitExceeded

    def body(self):
        raise AssertionError("must not run")

    monkeypatch.setattr(Run, "start_renewal", interrupted)
    task = new_task(app, body)
    deliver(task, id="four")

    assert isinstance(task.AsyncResult("four").result, SoftTimeLimitExceeded)
    assert losses == []
    assert "AttributeError" not in caplog.text
    assert store.holder(key_of(task)).task_id == "theirs"


def test_a_copy_that_need_not_run_keeps_no_lock(app, store):
    def body(self):
        raise AssertionError("must not run")

    task = new_task(app, body, lock_min_hold_from_start=50)
    task.backend.store_result("three", None, "SUCCESS")

    deliver(task, id="three", delivery_info={"redelivered": True})

    assert task.AsyncResult("three").state == "SUCCESS"
    assert store.holder(key_of(task)) is None


def test_a_copy_that_need_not_run_passes_on_the_lock_that_was_handed_to_it(app, store):
    def body(self):
        raise AssertionError("must not run")

    # Given a copy that was parked until its lock was free
    task = new_task(app, body, on_conflict="wait")
    task.backend.store_result("five", None, "SUCCESS")
    copy = delivered(app, {"id": "five", "delivery_info": {"redelivered": True}}, key=key_of(task))
    runs = [ParkedRun(1, "owner of five", "five")]
    store.park([Parked(key_of(task), "the worker's mailbox", "here", 7, runs)])
    assert store.holder(key_of(task)).task_id == "five"

    deliver(task, **copy, headers={HEADER: Waiting(place=1).next_header()})

    assert store.holder(key_of(task)) is None


def test_extra_waiting_header_fields_from_a_newer_release_are_ignored():
    told = {HEADER: [1.0, 2, True, None, 7, 1, "theirs", 0.5, "join", 0, "new"]}

    assert Waiting.from_headers(told) == Waiting(1.0, 2, True, None, 7, 1, "theirs", 0.5, "join")


@pytest.mark.filterwarnings("ignore:Exception raised outside body")
@pytest.mark.parametrize("error", [None, SystemExit(-241), ConnectionError()], ids=repr)
def test_a_copy_is_dropped_only_if_celery_could_store_the_result(app, monkeypatch, error):
    """A cold shutdown raises ``SystemExit`` wherever the process is, also just after the body."""
    runs = []

    def body(self):
        runs.append(self.request.id)

    def fail(*_):
        raise error

    task = new_task(app, body, acks_late=True)
    delivery = Delivery("mine", message_id="one")
    message = {"id": str(uuid4()), "properties": {DELIVERY: delivery}}
    with monkeypatch.context() as patch, suppress(SystemExit):
        if error:
            patch.setattr(task.backend, "mark_as_done", fail)
        deliver(task, **deepcopy(message))

    deliver(task, **message)

    assert len(runs) == (2 if error else 1)
    assert task.AsyncResult(message["id"]).state == "SUCCESS"
