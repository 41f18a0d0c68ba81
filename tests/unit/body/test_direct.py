"""A task that is called as a function takes its lock as a ``with`` block does."""

from __future__ import annotations

import asyncio
import math
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from contextvars import copy_context
from functools import wraps
from types import SimpleNamespace

import pytest
from celery import Celery, Task
from celery.app.task import Context
from celery.app.trace import build_tracer

from celery_singleton_lock import ConfigurationError, LockHeldError, SingletonTask, StoreError
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.body import direct
from celery_singleton_lock.testing import held, let_time_pass, settings, store_away
from support.unit.another_run import another_ends_when_waited_for, another_runs


@pytest.fixture
def app(monkeypatch):
    """Of a script, in which a call that would wait fails at once."""
    monkeypatch.setattr(direct, "is_in_test_runner", lambda: False)
    app = Celery(broker="memory://", backend="cache+memory://", set_as_current=False)
    app.conf.update(singleton_store_url="memory://", singleton_longest_wait=0)
    return app


def token(self, account, note=None):
    return self.lease.fencing_token


async def token_later(self, account, note=None):
    await asyncio.sleep(0)
    self.lease.check()
    return self.lease.fencing_token


def fail(self, account=None):
    raise ZeroDivisionError


def new_task(app, body=token, **options):
    usual = {"name": "sync", "base": SingletonTask, "bind": True, "shared": False, "lazy": False}
    return app.task(**usual | options)(body)


SKIP = {"on_conflict": "skip"}
BY_ACCOUNT = {"lock_args": "account", **SKIP}
RATED = {"lock_rate": "2/m", "lock_args": (), "lock_limit": math.inf}
CALLS = {
    "a function": lambda task: task(7),
    "by keyword": lambda task: task(account="7"),
    "a signature": lambda task: task.s(7)(),
    "map": lambda task: task.map([7]).apply().get()[0],
    "starmap": lambda task: task.starmap([(7,)]).apply().get()[0],
    "chunks": lambda task: task.chunks([(7,)], 1).group().apply().get()[0][0],
}


@pytest.mark.parametrize("how", CALLS)
@pytest.mark.parametrize(
    "options",
    [
        {},
        *({"on_conflict": policy} for policy in ("skip", "fail", "join", "rerun", "interrupt")),
        {"lock_debounce": 60},
        {"lock_scope": "one_in_total", "lock_duplicate_window": 60, **SKIP},
        {"lock_scope": "workflow", **SKIP},
        {"lock_min_hold_from_start": 60, **SKIP},
    ],
    ids=str,
)
def test_it_waits_for_its_lock_and_is_never_skipped(app, how, options):
    task = new_task(app, lock_args="account" if options else None, **options)
    app.conf.singleton_longest_wait = None
    another_ends_when_waited_for(app, another_runs(task, 7))

    first, repeat = CALLS[how](task), CALLS[how](task)

    assert 0 < first < repeat
    assert task.holder(7) is None


def test_it_raises_if_it_cannot_have_its_lock_and_run_takes_none(app):
    task = new_task(app)

    with held(task.lock(7)) as holder:
        with pytest.raises(LockHeldError) as error:
            task(7)
        assert task.run(7) == 0
    with store_away(app), pytest.raises(StoreError):
        task(7)

    assert error.value.holder.task_id == holder.task_id


def test_an_error_of_the_task_releases_its_lock(app):
    task = new_task(app, fail)

    with pytest.raises(ZeroDivisionError):
        task(7)

    assert task.holder(7) is None


def test_it_counts_towards_a_limit(app):
    task = new_task(app, lock_limit=2)

    with held(task.lock(7), seats=1):
        assert task(7)
    with held(task.lock(7), seats=2), pytest.raises(LockHeldError):
        task(7)


def test_it_counts_towards_a_rate(app):
    task = new_task(app, **RATED)
    task.starmap([(1,), (2,)]).apply().get()

    with pytest.raises(LockHeldError, match="rate"):
        task(3)

    let_time_pass(app, 60)
    assert task(3)


def on_worker(app, signature):
    """Run it as a worker does. Returns its value, or its error."""
    message = {"id": "chunk", "delivery_info": {}}
    tracer = build_tracer(signature.task, signature.type, app=app)
    tracer("chunk", signature.args, signature.kwargs, message)
    return app.AsyncResult("chunk").result


def as_chunk(task):
    return task.app.tasks["celery.starmap"].s(task.s(), [(7,)])


@pytest.mark.parametrize(
    ("options", "shared_with", "timeout"),
    [
        ({}, "one_running", direct.LONGEST),
        ({"lock_wait_timeout": 5}, "one_running", 5),
        ({}, "workflow", 60),
    ],
)
def test_chunks_have_no_timeout_by_default(app, monkeypatch, options, shared_with, timeout):
    task = new_task(app, **BY_ACCOUNT, **options)
    new_task(app, name="other", lock_name="sync", lock_scope=shared_with, **BY_ACCOUNT)
    asked = []
    acquire = direct.Lock._acquire
    monkeypatch.setattr(
        direct.Lock, "_acquire", lambda lock, seconds: asked.append(seconds) or acquire(lock, 0)
    )

    on_worker(app, as_chunk(task))
    task(7)

    assert asked == [timeout, options.get("lock_wait_timeout", 60)]


@pytest.mark.parametrize("is_stopping", [False, True])
def test_a_chunk_waits_out_an_outage_unless_its_worker_stops(app, monkeypatch, is_stopping):
    task = new_task(app)
    AppLocks.of(app).shared.status.is_stopping = is_stopping

    with ExitStack() as outage:
        outage.enter_context(store_away(app))
        monkeypatch.setattr(direct, "time", SimpleNamespace(sleep=lambda _: outage.close()))
        outcome = on_worker(app, as_chunk(task))

    assert type(outcome) is (StoreError if is_stopping else list)


# --- it does not wait for itself ---


def count_down(self, account, times=3):
    return [self.lease.fencing_token, *(self(account, times - 1) if times else [])]


@pytest.mark.parametrize("how", ["a function", "apply", "with"])
def test_recursion_has_one_lease(app, how):
    task = new_task(app, count_down, **BY_ACCOUNT)

    if how == "with":
        with task.lock(7):
            tokens = task(7)
            assert task.holder(7)
    else:
        tokens = task(7) if how == "a function" else task.apply((7,)).get()

    assert tokens == [tokens[0]] * 4
    assert tokens[0] > 0
    assert task.holder(7) is None


def test_another_thread_of_the_holder_is_kept_out(app):
    task = new_task(app)

    with task.lock(7), ThreadPoolExecutor(1) as pool, pytest.raises(LockHeldError):
        pool.submit(task, 7).result()


def test_a_hook_that_calls_its_task_with_other_arguments_needs_their_lock(app):
    def on_success(self, *_):
        found.append(self(7))
        with pytest.raises(LockHeldError):
            self(8)

    found = []
    task = new_task(app, on_success=on_success)

    with held(task.lock(8)):
        assert found == [task.apply((7,)).get()]


# --- coroutines ---


def passing_on(function):
    return wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))


class PassesOn(SingletonTask):
    def __call__(self, *args, **kwargs):
        return self.run(*args, **kwargs)


class Awaits(SingletonTask):
    async def __call__(self, *args, **kwargs):
        return await self.run(*args, **kwargs)


class RunsALoop(SingletonTask):
    def __call__(self, *args, **kwargs):
        return asyncio.run(self.run(*args, **kwargs))


ASYNC = {
    "plain": lambda app, body, **more: new_task(app, body, **more),
    "with autoretry": lambda app, body, **more: new_task(
        app, body, autoretry_for=(OSError,), **more
    ),
    "decorated": lambda app, body, **more: new_task(app, passing_on(body), **more),
    "own __call__": lambda app, body, **more: new_task(app, body, base=PassesOn, **more),
    "async __call__": lambda app, body, **more: new_task(app, body, base=Awaits, **more),
}


@pytest.mark.parametrize("kind", ASYNC)
def test_a_coroutine_has_the_lock_while_it_runs(app, kind):
    task = ASYNC[kind](app, token_later)

    assert asyncio.run(task(7)) > 0
    assert task.holder(7) is None


@pytest.mark.parametrize("kind", ASYNC)
def test_coroutines_take_turns_without_blocking_their_loop(app, kind):
    async def body(self, account):
        order.append("in")
        await asyncio.sleep(0)
        order.append("out")

    async def request():
        await task(7)

    async def main():
        await asyncio.gather(request(), request(), task(7))

    order = []
    task = ASYNC[kind](app, body)
    app.conf.singleton_longest_wait = None

    asyncio.run(main())

    assert order == ["in", "out"] * 3


def test_a_call_that_runs_its_own_loop_returns_the_value(app):
    assert new_task(app, token_later, base=RunsALoop)(7) > 0


def test_a_wrapper_that_finishes_the_coroutine_elsewhere_returns_its_value_in_a_loop(app):
    @wraps(token_later)
    def in_other_loop(*args):
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(copy_context().run, asyncio.run, token_later(*args)).result()

    async def view():
        return task(7)

    task = new_task(app, in_other_loop)

    assert asyncio.run(view()) > 0


@pytest.mark.parametrize("kind", ["plain", "with autoretry", "async __call__"])
def test_a_coroutine_counts_once_towards_a_rate(app, kind):
    task = ASYNC[kind](app, token_later, **RATED)

    assert asyncio.run(task(1)) < asyncio.run(task(2))


def test_no_call_in_a_loop_waits_for_the_code_that_runs_that_loop(app):
    async def crawl(self, account, depth=2):
        deeper = await asyncio.gather(*(self(account, depth - 1) for _ in range(depth)))
        return {self.lease.fencing_token, helper(account)}.union(*deeper)

    task = new_task(app, crawl, **BY_ACCOUNT)
    helper = new_task(app, name="helper", lock_name="sync", **BY_ACCOUNT)

    with task.lock(7) as lease:
        assert asyncio.run(task(7)) == {lease.fencing_token}

    assert task.holder(7) is None


def test_a_coroutine_that_could_outlive_the_holder_does_not_share_its_lock(app):
    async def main():
        async with task.lock(7) as lease:
            assert await task(7) == lease.fencing_token
            with pytest.raises(LockHeldError):
                await asyncio.create_task(task(7))

    task = new_task(app, token_later)

    asyncio.run(main())


# --- headers ---


def test_headers_come_from_the_calling_task(app):
    def nightly(self):
        return task(7)

    task = new_task(app, lock_headers="tenant")
    caller = new_task(app, nightly, name="nightly", base=Task)

    with held(task.lock(7).with_headers({"tenant": "acme"})):
        refused = caller.apply(headers={"tenant": "acme"})
        chunk = task.map([7]).apply(headers={"tenant": "acme"})
        other = caller.apply(headers={"tenant": "globex"})

    assert type(refused.result) is type(chunk.result) is LockHeldError
    assert other.get() > 0


@pytest.mark.by_version
def test_a_task_that_has_called_itself_still_passes_its_headers_on(app):
    task = new_task(app, count_down, lock_headers="tenant")

    assert all(task.apply((7,), headers={"tenant": "acme"}).get())


# --- where it takes no lock ---


def test_a_call_without_a_lock_key_takes_no_lock(app):
    task = new_task(app)

    assert task(object()) == 0
    assert new_task(app, name="export", lock_headers="tenant")(7) == 0
    with pytest.raises(TypeError, match="account"):
        task()


def test_it_takes_no_lock_if_locks_are_turned_off(app):
    task = new_task(app, lock_idempotency_key="account")

    with settings(app, singleton_enabled=False):
        assert task(7) == 0


@pytest.mark.parametrize("errback", ["s", "si"])
@pytest.mark.parametrize("options", [{}, {"lock_idempotency_key": "request"}], ids=str)
def test_an_errback_takes_no_lock_but_what_it_calls_does(app, errback, options):
    def report(request, error=None, traceback=None):
        tokens.extend([alert.lease.fencing_token, task(7)])

    tokens = []
    task = new_task(app)
    options = {"lock_args": (), "on_conflict": "wait", **options}
    alert = new_task(app, report, name="alert", bind=False, **options)
    failing = new_task(app, fail, name="failing", base=Task)

    with held(alert.lock("any")):
        failing.apply(link_error=alert.s() if errback == "s" else alert.si("a", "b"))

    is_sent_as_task = errback == "si" and not tokens  # as Celery does from 5.7 on
    assert is_sent_as_task or tokens[0] == 0 < tokens[1]


def test_nothing_that_an_errback_calls_in_the_main_process_takes_a_lock(app):
    def clean_up(request, error, traceback):
        tokens.append(task(7))

    tokens = []
    task = new_task(app)
    errback = new_task(app, clean_up, name="clean_up", bind=False, base=Task)

    with held(task.lock(7)):
        app.backend.mark_as_failure("killed", OSError(), request=Context(errbacks=[errback.s()]))

    assert tokens == [0]


# --- idempotency keys ---


@pytest.mark.parametrize("how", CALLS)
def test_a_task_with_an_idempotency_key_is_refused(app, how):
    task = new_task(app, fail, lock_idempotency_key="account")

    with pytest.raises(ConfigurationError, match=r"sync has a lock_idem.*apply\(\).*run\(\)"):
        CALLS[how](task)


def test_a_task_with_an_idempotency_key_may_call_itself(app):
    task = new_task(app, count_down, lock_idempotency_key="account")

    assert len(task.apply((7,)).get()) == 4


# --- in users' tests ---

BY_A_TASK = "map", "starmap", "chunks"
for_each_store = pytest.mark.parametrize("url", ["redis://localhost:6379/0", None, "memory://"])


@pytest.mark.parametrize(
    ("how", "options"),
    [
        *((how, {}) for how in CALLS),
        *((how, {"lock_idempotency_key": "account"}) for how in CALLS if how not in BY_A_TASK),
    ],
    ids=str,
)
@for_each_store
def test_in_a_unit_test_it_uses_no_store_but_memory(app, monkeypatch, options, how, url):
    monkeypatch.undo()  # and a unit test of ours fails if it connects
    app.conf.singleton_store_url = url
    task = new_task(app, **options)

    assert bool(CALLS[how](task)) == (url == "memory://")


@pytest.mark.by_version
@pytest.mark.parametrize("how", ["eagerly", "as a function", *BY_A_TASK])
@for_each_store
def test_a_unit_test_fails_if_a_task_calls_one_with_a_key(app, monkeypatch, how, url):
    def check_out(self):
        return charge(7)

    monkeypatch.undo()
    app.conf.singleton_store_url = url
    charge = new_task(app, lock_idempotency_key="account")
    checkout = new_task(app, check_out, name="checkout", base=Task)
    ways = {"eagerly": lambda _: checkout.apply().get(), "as a function": lambda _: checkout()}

    with pytest.raises(ConfigurationError, match="sync has a lock_idempotency_key"):
        (CALLS | ways)[how](charge)


@for_each_store
def test_the_task_under_test_may_call_itself(app, monkeypatch, url):
    monkeypatch.undo()
    app.conf.singleton_store_url = url

    assert len(new_task(app, count_down, lock_idempotency_key="account")(7)) == 4
