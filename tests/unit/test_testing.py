"""What users get for their tests, with eager runs. With a worker: tests/worker/test_testing.py."""

from __future__ import annotations

import math
import threading
import time
from datetime import timedelta
from itertools import pairwise

import pytest
from celery import Celery

from celery_singleton_lock import (
    ConfigurationError,
    LeaseLostError,
    LockHeldError,
    SingletonTask,
    StoreError,
    lease_lost,
    lock,
    lock_refused,
    locks,
)
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.testing import (
    assert_duplicate,
    assert_free,
    assert_not_run,
    fresh_locks,
    held,
    let_time_pass,
    lose,
    settings,
    store_away,
)
from support.hearing import hearing

pytestmark = pytest.mark.by_version


def new_app(**conf):
    app = Celery("shop", set_as_current=False, broker="memory://", backend="cache+memory://")
    app.conf.update(task_always_eager=True, **conf)
    return app


@pytest.fixture
def app():
    app = new_app()
    with fresh_locks(app, longest_wait=0):
        yield app


def echo(order_id):
    return order_id


def new_task(app, body=echo, **options):
    return app.task(**{"base": SingletonTask, "name": "shop.pay", "shared": False, **options})(body)


# held -----------------------------------------------------------------------------------------


def test_a_run_that_finds_a_held_lock_is_a_duplicate_of_its_holder(app):
    pay = new_task(app)

    with held(pay.lock(7)) as holder:
        result = pay.delay(7)

        assert pay.holder(7) == holder
    assert (result.is_duplicate, result.holder) == (True, holder)
    assert_duplicate(result, of=holder)
    assert pay.delay(7).get() == 7


def test_a_manual_lock_can_be_held_too(app):
    with (
        held(lock(app, "inventory", "anvil")) as holder,
        pytest.raises(LockHeldError) as caught,
        lock(app, "inventory", "anvil"),
    ):
        pass

    assert caught.value.holder == holder


def test_a_lock_cannot_be_held_twice(app):
    pay = new_task(app)

    with held(pay.lock(7)), pytest.raises(LockHeldError, match="is already held by task"):
        held(pay.lock(7)).__enter__()


def test_a_policy_callable_sees_whether_a_held_lock_is_for_the_same_call(app):
    def body(sku, quantity):
        """Two arguments, of which one has the lock."""

    seen = []

    def policy(conflict):
        seen.append((conflict.is_same_call, bool(conflict.holder.task_id)))
        return "skip"

    count = new_task(app, body, lock_args="sku", on_conflict=policy)
    for quantity in (1, 2):
        with held(count.lock("anvil", quantity)):
            count.delay("anvil", 1)

    assert seen == [(True, True), (False, True)]


# Patience -------------------------------------------------------------------------------------


@pytest.mark.parametrize("policy", ["wait", "join", "rerun"])
def test_no_policy_makes_a_test_wait_and_the_error_names_the_longest_wait_setting(app, policy):
    pay = new_task(
        app, on_conflict=policy, lock_wait_timeout=600, acks_late=True, reject_on_worker_lost=True
    )

    with held(pay.lock(7)), pytest.raises(LockHeldError, match="singleton_longest_wait"):
        pay.delay(7).get()


def test_no_manual_lock_makes_a_test_wait(app):
    anvils = lock(app, "inventory", "anvil")

    with held(anvils):
        assert anvils.acquire(wait_timeout=600) is None
        with pytest.raises(LockHeldError, match=r"Timed out after 0 s.*singleton_longest_wait"):
            anvils.__enter__()


def test_the_error_names_lock_wait_timeout_if_that_is_the_shorter_limit(app):
    pay = new_task(app, on_conflict="wait", lock_wait_timeout=0.01)

    with settings(app, singleton_longest_wait=600), held(pay.lock(7)):
        result = pay.delay(7)

    with pytest.raises(LockHeldError, match="lock_wait_timeout has expired"):
        result.get()


# Lost leases, and a store that is down --------------------------------------------------------


def test_lose_makes_the_lease_check_fail_at_once(app):
    def body(self, order_id):
        self.lease.check()
        lose(self.lock(order_id))
        assert_free(self.lock(order_id))
        self.lease.check()

    pay = new_task(app, body, bind=True)
    with hearing(app, lease_lost) as told, pytest.raises(LeaseLostError):
        pay.delay(7).get()
    assert [heard.event.task_name for heard in told] == ["shop.pay"]


def test_lose_aborts_a_body_whose_task_asks_for_that(app):
    def body(self, order_id):
        lose(self.lock(order_id))
        raise AssertionError("must not come here")

    pay = new_task(app, body, bind=True, on_lease_lost="abort")

    with pytest.raises(LeaseLostError):
        pay.delay(7).get()


def test_the_error_is_not_raised_while_lose_is_still_starting_its_thread(app, monkeypatch):
    """On a busy machine it was, and ``threading`` made a ``KeyError`` or ``RuntimeError`` of it."""
    start, undisturbed = threading.Thread.start, []

    def start_slowly(thread):
        start(thread)
        time.sleep(0.2)
        undisturbed.append(threading.current_thread())

    def body(self, order_id):
        monkeypatch.setattr(threading.Thread, "start", start_slowly)
        lose(self.lock(order_id))

    pay = new_task(app, body, bind=True, on_lease_lost="abort")

    with pytest.raises(LeaseLostError):
        pay.delay(7).get()
    assert threading.current_thread() in undisturbed


def test_lose_fails_for_a_lock_that_is_not_held(app):
    with pytest.raises(AssertionError, match="no task in this process holds it"):
        lose(lock(app, "inventory", "anvil"))


def test_the_store_raises_only_inside_the_store_away_block(app):
    pay, anvils = new_task(app), lock(app, "inventory", "anvil")

    with store_away(app):
        for ask in (pay.delay(7).get, anvils.acquire, anvils.holder):
            with pytest.raises(StoreError, match="store_away"):
                ask()

    assert pay.delay(7).get() == 7
    assert anvils.acquire().release()


# Settings -------------------------------------------------------------------------------------


@pytest.mark.parametrize("namespace", [None, "CELERY"])
def test_the_settings_helper_applies_only_inside_its_block(namespace):
    app = Celery("shop", set_as_current=False, broker="memory://")
    mine = {"singleton_longest_wait": 3, "task_always_eager": True}
    if namespace:
        mine = {f"{namespace}_{name.upper()}": value for name, value in mine.items()}
    app.config_from_object(mine, namespace=namespace)
    names = "singleton_longest_wait", "task_always_eager", "singleton_enabled"

    with settings(app, singleton_longest_wait=1, singleton_enabled=False):
        within = [app.conf.get(name) for name in names]
        with settings(app, singleton_longest_wait=2):
            pass
        after_another = app.conf.singleton_longest_wait

    assert (within, after_another) == ([1, True, False], 1)
    assert [app.conf.get(name) for name in names] == [3, True, None]


def test_a_key_prefix_set_in_a_block_hides_the_existing_locks_until_the_block_ends(app):
    pay = new_task(app)

    with held(pay.lock(7)) as holder:
        with settings(app, singleton_key_prefix="other:"):
            assert_free(pay.lock(7))
            assert pay.lock(7).key.startswith("other:")
        assert pay.holder(7) == holder


@pytest.mark.parametrize(
    ("name", "match"),
    [
        ("singleton_lock_ttl", "tasks read it only once.*or set lock_ttl on the task"),
        ("singleton_long_wait", "no setting singleton_long_wait. Did you mean singleton_longest"),
    ],
)
def test_a_setting_that_would_change_nothing_is_an_error(app, name, match):
    with pytest.raises(ConfigurationError, match=match):
        settings(app, **{name: 1}).__enter__()


def test_fresh_locks_frees_its_lua_although_a_thread_may_still_have_the_store():
    app = Celery("own", broker="memory://", set_as_current=False)

    with fresh_locks(app), lock(app, "anvil"):
        store = AppLocks.of(app).store
        assert store.redis._db

    assert store.redis._db is None


def test_fresh_locks_also_clears_a_configured_memory_store():
    app = new_app(singleton_store_url="memory://")
    pay = new_task(app, lock_min_hold_from_start=3600)
    for _ in range(2):
        with fresh_locks(app):
            assert pay.delay(7).get() == 7
            assert pay.delay(7).is_duplicate


def test_test_helpers_raise_if_locks_are_switched_off(app):
    pay = new_task(app)

    with settings(app, singleton_enabled=False):
        for arranged in (held(pay.lock(7)), store_away(app), assert_not_run(pay)):
            with pytest.raises(ConfigurationError, match="singleton_enabled is False"):
                arranged.__enter__()


# Assertions -----------------------------------------------------------------------------------


def test_assert_duplicate_fails_for_a_normal_run_and_for_the_wrong_holder(app):
    pay = new_task(app)
    first = pay.delay(7)
    with held(pay.lock(7)):
        second = pay.delay(7)

    with pytest.raises(AssertionError, match="ended as SUCCESS with 7"):
        assert_duplicate(first)
    with pytest.raises(AssertionError, match=r"a duplicate of .*, not of"):
        assert_duplicate(second, of=first)


def test_assert_not_run_fails_only_if_the_task_ran(app):
    pay = new_task(app)

    with held(pay.lock(7)), assert_not_run(pay):
        pay.delay(7)
    with pytest.raises(AssertionError, match="but it did: "), assert_not_run(pay):
        pay.delay(7)


def test_assert_not_run_ignores_held_and_manual_locks(app):
    pay = new_task(app)

    with assert_not_run(pay), held(pay.lock(7)), pay.lock(8):
        assert_duplicate(pay.delay(7))


def test_a_lock_that_is_kept_is_not_free(app):
    pay = new_task(app, lock_min_hold_from_start=3600)
    pay.delay(7)

    with pytest.raises(AssertionError, match="is still locked after the end of task"):
        assert_free(pay.lock(7))
    assert_free(pay.lock(8))


# let_time_pass --------------------------------------------------------------------------------


def test_let_time_pass_ends_kept_locks_but_not_held_ones(app):
    pay = new_task(app, lock_min_hold_from_start=3600)
    assert pay.delay(7).get() == 7

    let_time_pass(app, 3500)
    assert_duplicate(pay.delay(7))
    let_time_pass(app, timedelta(seconds=101))
    assert pay.delay(7).get() == 7

    with held(pay.lock(8)) as holder:
        let_time_pass(app, 3600)
        assert_duplicate(pay.delay(8), of=holder)


def test_let_time_pass_refuses_a_real_store():
    with pytest.raises(ConfigurationError, match="fresh_locks"):
        let_time_pass(new_app(singleton_store_url="redis://localhost:1/0"), 1)


# several holders ------------------------------------------------------------------------------


def test_a_held_lock_keeps_out_a_task_with_a_limit(app):
    pay = new_task(app, lock_limit=3, on_conflict="skip")

    with held(pay.lock(7)) as holder:
        assert_duplicate(pay.delay(7), of=holder)


def test_held_can_take_only_some_of_the_seats(app):
    pay = new_task(app, lock_limit=3, on_conflict="skip")

    with held(pay.lock(7), seats=2) as first:
        assert pay.delay(7).get() == 7
        with held(pay.lock(7), seats=1) as third:
            assert_duplicate(pay.delay(7))
            with pytest.raises(AssertionError, match=f"{first.task_id}.*{third.task_id}"):
                assert_free(pay.lock(7))
        lose(pay.lock(7))
        assert_free(pay.lock(7))


@pytest.mark.parametrize(("seats", "error"), [(0, ConfigurationError), (3, LockHeldError)])
def test_held_with_an_invalid_number_of_seats_raises_and_leaves_the_lock_free(app, seats, error):
    with pytest.raises(error), held(lock(app, "stock", lock_limit=2), seats=seats):
        pass

    assert_free(lock(app, "stock"))


def test_let_time_pass_frees_each_kept_seat_and_holders_raises_in_an_outage(app):
    pay = new_task(app, lock_limit=2, on_conflict="skip", lock_min_hold_from_start=3600)
    assert [pay.delay(7).state for _ in range(3)] == ["SUCCESS", "SUCCESS", "REVOKED"]

    with store_away(app), pytest.raises(StoreError):
        pay.lock(7).holders()
    let_time_pass(app, 3600)

    assert_free(pay.lock(7))


# Rates, and limits that depend on the call ----------------------------------------------------

RATED = {"lock_args": (), "on_conflict": "wait", "lock_limit": math.inf, "lock_rate": "2/h"}


@pytest.mark.parametrize("rate", ["2/h", lambda order_id: "2/h"])
def test_a_call_over_the_rate_runs_after_time_has_passed(app, rate):
    pay = new_task(app, **{**RATED, "lock_rate": rate})
    assert [pay.delay(number).get() for number in (1, 2)] == [1, 2]

    let_time_pass(app, 1800)
    assert pay.delay(3).result.holder.state == "rate_limited"

    let_time_pass(app, 1800)
    assert pay.delay(3).get() == 3


@pytest.mark.parametrize("rate", ["2/h", lambda order_id: "2/h"])
@pytest.mark.parametrize(
    ("limit", "seats"), [(1, None), (1, 1), (3, 3), (math.inf, None), (lambda order_id: 3, 3)]
)
def test_a_held_lock_uses_up_no_start_and_needs_none(app, rate, limit, seats):
    pay = new_task(app, **{**RATED, "lock_rate": rate, "lock_limit": limit})

    for _ in range(2):
        with held(pay.lock(7), seats=seats):
            assert pay.delay(7).result.holder in pay.lock(7).holders()
        assert pay.delay(7).get() == 7

    with held(pay.lock(7), seats=seats):
        assert pay.holder(7)


def test_held_seats_count_against_the_limit_of_their_call(app):
    pay = new_task(app, lock_limit=lambda order_id: order_id, on_conflict="skip")

    with held(pay.lock(2), seats=2), held(pay.lock(3), seats=2):
        assert_duplicate(pay.delay(2))
        assert pay.delay(3).get() == 3


# Backing off ----------------------------------------------------------------------------------


def new_client(app, *retry_afters, **options):
    """A task whose partner answers 429 with these headers, and then 200."""
    answers = list(retry_afters)

    def fetch(self, path):
        if answers:
            raise self.back_off(answers.pop(0))
        return path

    return new_task(app, fetch, bind=True, **options)


@pytest.mark.parametrize("options", [{}, RATED | {"lock_rate": "9/h"}, {"lock_on_retry": "hold"}])
def test_a_retry_that_backs_off_runs_when_its_time_has_passed(app, options):
    fetch = new_client(app, "600", "1200", **options)

    result = fetch.delay("/a")

    assert fetch.delay("/a").failed()  # the others cannot start either
    for seconds in (599, 1, 1199):
        let_time_pass(app, seconds)
        assert (result.state, result.ready()) == ("RETRY", False)
    let_time_pass(app, 1)
    assert (result.state, result.ready(), result.result) == ("SUCCESS", True, "/a")


def test_get_lets_the_time_of_a_back_off_pass(app):
    assert new_client(app, 3600, 3600).delay("/a").get(timeout=1) == "/a"


def test_endless_429s_end_with_max_retries(app):
    fetch = new_client(app, *[60] * 9, max_retries=2)

    with pytest.raises(fetch.MaxRetriesExceededError):
        fetch.delay("/a").get()


def test_get_does_not_hang_if_a_task_backs_off_for_ever(app):
    fetch = new_client(app, *[60] * 200, max_retries=None)

    with pytest.raises(AssertionError, match="keeps backing off"):
        fetch.delay("/a").get()


def test_a_retry_that_does_not_back_off_runs_at_once(app):
    def body(self, order_id):
        return order_id if self.request.retries else self.retry(countdown=600)

    locks(app).pause(lock(app, "inventory").key, 600)

    assert new_task(app, body, bind=True).delay(7).result == 7


def test_a_back_off_retries_even_if_the_store_is_down(app):
    def body(self):
        if not self.request.retries:
            with store_away(app):
                raise self.back_off(600)

    assert new_task(app, body, bind=True).delay().successful()


# Debouncing -----------------------------------------------------------------------------------


def new_index(app, **options):
    """A debounced task, and the texts with which it has run."""
    ran = []

    def index(doc_id, text):
        ran.append(text)
        return text

    late = {"acks_late": True, "reject_on_worker_lost": True}
    return new_task(app, index, **{"lock_args": "doc_id", **late, **options}), ran


@pytest.mark.parametrize("lock_args", ["doc_id", lambda doc_id, text: doc_id])
@pytest.mark.parametrize("propagates", [False, True])
def test_a_burst_has_one_run_for_each_lock_with_the_newest_arguments(app, lock_args, propagates):
    app.conf.task_eager_propagates = propagates
    index, ran = new_index(app, lock_debounce=5, lock_args=lock_args)
    index.delay(8, "another document")
    results = []
    with hearing(app, lock_refused) as refusals:
        for text in "abcd":
            results.append(index.delay(7, text))
            let_time_pass(app, 1)
        let_time_pass(app, 3.9)
        assert ran == ["another document"]
        let_time_pass(app, 0.1)

    assert ran == ["another document", "d"]
    assert [result.state for result in results] == ["REVOKED"] * 3 + ["SUCCESS"]
    assert len(refusals) == 3
    assert_duplicate(results[0], of=results[-1])


@pytest.mark.parametrize(("max_wait", "longest"), [(None, 50), (20, 20), (100, 100)])
def test_a_steady_stream_has_its_first_run_in_the_last_countdown_of_the_max_wait(
    app, max_wait, longest
):
    index, ran = new_index(app, lock_debounce=5, lock_debounce_max_wait=max_wait)

    for second in range(longest):
        assert not ran or second > longest - 5
        index.delay(7, second)
        let_time_pass(app, 1)

    assert len(ran) == 1
    let_time_pass(app, 5)
    assert ran[1:] == [longest - 1]


@pytest.mark.parametrize("max_wait", [10, 15, 60])
def test_a_steady_stream_runs_as_rarely_as_its_max_wait_allows(app, max_wait):
    index, ran = new_index(app, lock_debounce=5, lock_debounce_max_wait=max_wait)

    for second in range(200):
        index.delay(7, second)
        let_time_pass(app, 1)

    # The call after each run is made up for by the next run, five seconds after that was called.
    waits = {later + 5 - (one + 1) for one, later in pairwise(ran)}
    assert waits
    assert waits <= {max_wait - 1, max_wait}


def test_a_call_without_a_countdown_runs_at_once_and_replaces_older_ones(app):
    index, ran = new_index(app, lock_debounce=5)
    older = index.delay(7, "older")

    index.apply_async((7, "urgent"), countdown=0)

    assert ran == ["urgent"]
    assert_duplicate(older)


def test_a_call_that_may_expire_replaces_no_other(app):
    index, ran = new_index(app, lock_debounce=5)
    index.delay(7, "sure")

    index.apply_async((7, "unsure"), expires=600).get()

    assert ran == ["sure", "unsure"]


def test_an_eager_countdown_is_ignored_without_lock_debounce(app):
    index, ran = new_index(app, on_conflict="debounce")

    index.apply_async((7, "a"), countdown=600)

    assert ran == ["a"]


def test_no_call_waits_if_locks_are_switched_off(app):
    index, ran = new_index(app, lock_debounce=5)

    with settings(app, singleton_enabled=False):
        index.delay(7, "a")

    assert ran == ["a"]


def test_a_call_that_still_waits_does_not_run_in_the_next_test():
    app = new_app()
    index, ran = new_index(app, lock_debounce=5)
    with fresh_locks(app):
        left = index.delay(7, "a")

    with fresh_locks(app):
        let_time_pass(app, 60)
        with pytest.raises(AssertionError, match="did not finish"):
            left.get()

    assert ran == []
