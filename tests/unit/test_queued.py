"""``testing.queued``, and the window under the test kit's clock."""

from __future__ import annotations

from uuid import uuid4

import pytest
from celery import Celery

from celery_singleton_lock import ConfigurationError, LockHeldError, SingletonTask
from celery_singleton_lock.testing import assert_duplicate, fresh_locks, let_time_pass, queued


@pytest.fixture
def app():
    app = Celery(broker="memory://", backend="cache+memory://", set_as_current=False)
    app.conf.update(task_always_eager=True, task_default_queue=uuid4().hex)
    with fresh_locks(app, longest_wait=0):
        yield app


def new_task(app, **options):
    @app.task(
        base=SingletonTask, shared=False, lock_args=(), ran=[], **{"on_conflict": "wait", **options}
    )
    def buy(order):
        buy.ran.append(order)
        return order

    return buy


@pytest.mark.parametrize(
    ("scope", "ran"),
    [
        ("one_in_total", [1, 2]),
        ("one_queued_one_running", [1, 2, 1]),
        ("one_running", [1, 2, 2, 1]),
    ],
)
def test_eager_calls_run_after_the_block_without_their_duplicates(app, scope, ran):
    buy = new_task(app, lock_scope=scope)

    with queued(app):
        results = [buy.delay(order) for order in (1, 2, 2, 1)]
        assert {(result.state, result.ready()) for result in results} == {("PENDING", False)}

    assert buy.ran == ran
    assert [result.get() for result in results] == [1, 2, 2, 1]
    assert all(result.successful() for result in results)
    assert buy.delay(2).successful()


def test_waiting_for_a_duplicate_runs_the_first_call(app):
    buy = new_task(app, lock_scope="one_in_total")

    with queued(app):
        first = buy.delay(1)
        second = buy.delay(1)
        assert_duplicate(second, of=first)
        assert second.get() == 1
        assert not buy.delay(1).is_duplicate


def test_a_call_runs_although_a_later_one_has_reserved_their_lock(app):
    refund = new_task(app, name="refund", lock_name="event")
    buy = new_task(app, lock_name="event", lock_scope="one_in_total")

    with queued(app):
        results = refund.delay(1), buy.delay(2)

    assert [result.get() for result in results] == [1, 2]


def test_under_fail_a_duplicate_raises(app):
    buy = new_task(app, lock_scope="one_in_total", on_conflict="fail")

    with queued(app):
        buy.delay(1)
        with pytest.raises(LockHeldError, match="not published"):
            buy.delay(1)


@pytest.mark.parametrize("is_eager", [True, False])
def test_only_calls_in_the_block_are_deduplicated(app, is_eager):
    app.conf.task_always_eager = is_eager
    buy = new_task(app, lock_scope="one_in_total")

    assert [buy.delay(1).is_duplicate for _ in range(2)] == [False, False]
    with queued(app):
        assert [buy.delay(1).is_duplicate for _ in range(2)] == [False, True]


def test_it_needs_fresh_locks():
    app = Celery(set_as_current=False)

    with pytest.raises(ConfigurationError, match="fresh_locks"), queued(app):
        pass


def test_the_window_counts_from_the_first_attempt_of_a_call_that_backs_off(app):
    @app.task(base=SingletonTask, shared=False, bind=True, lock_duplicate_window=1000)
    def charge(self):
        if not self.request.retries:
            raise self.back_off(600)

    first = charge.delay()
    let_time_pass(app, 600)
    assert_duplicate(charge.delay(), of=first)

    let_time_pass(app, 400)
    assert charge.delay().state == "RETRY"


REVOKES = {
    "its result": lambda app, first, duplicate: first.revoke(),
    "the result of a duplicate": lambda app, first, duplicate: duplicate.revoke(),
    "the app": lambda app, first, duplicate: app.control.revoke(first.id),
}


@pytest.mark.parametrize("how", REVOKES)
@pytest.mark.parametrize("scope", ["one_in_total", "one_queued_one_running"])
def test_a_revoked_call_does_not_run_and_the_next_one_does(app, scope, how):
    buy = new_task(app, lock_scope=scope)

    with queued(app):
        first = buy.delay(1)
        REVOKES[how](app, first, buy.delay(1))
        second = buy.delay(1)

    assert (first.state, second.get(), buy.ran) == ("REVOKED", 1, [1])


def test_a_debounced_call_does_not_give_way_to_a_revoked_one(app):
    buy = new_task(app, on_conflict=None, lock_debounce=5)
    buy.delay(1)

    buy.delay(2).revoke()
    let_time_pass(app, 10)

    assert buy.ran == [1]


def test_a_call_that_is_dropped_for_a_different_one_gets_an_error(app):
    buy = new_task(app, lock_scope="one_in_total", on_conflict="skip")

    with queued(app):
        first = buy.delay(1)
        second = buy.delay(2)

    assert_duplicate(second, of=first)
    with pytest.raises(LockHeldError):
        second.get()
