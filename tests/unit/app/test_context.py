"""``self.lease``: the run's lease where that is certain, and never one that passes for it."""

from __future__ import annotations

import asyncio
import contextvars
import gc
import threading
from uuid import uuid4

import pytest
from celery import Celery, Task, states
from celery.app import trace
from celery.app.task import Context
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from celery_singleton_lock import LeaseLostError, LockHeldError, SingletonTask
from celery_singleton_lock.app.context import NO_LEASE
from celery_singleton_lock.body.run import Run
from celery_singleton_lock.locking import renewal
from celery_singleton_lock.locking.lease import UncertainLease
from support.waiting import wait_until

pytestmark = pytest.mark.by_version


class Calls(Task):
    """As in Flask's documentation."""

    def __call__(self, *args, **kwargs):
        return self.run(*args, **kwargs)


class CallsTheNextOne(Task):
    """The same, and Celery's own makes a request then."""

    def __call__(self, *args, **kwargs):
        return super().__call__(*args, **kwargs)


BASES = {
    "ours": SingletonTask,
    "ours before another": type("A", (SingletonTask, Calls), {}),
    "another before ours": type("B", (Calls, SingletonTask), {}),
    "ours before a polite one": type("C", (SingletonTask, CallsTheNextOne), {}),
    "a polite one before ours": type("D", (CallsTheNextOne, SingletonTask), {}),
}


@pytest.fixture
def app():
    app = Celery("shop", set_as_current=False, broker="memory://", backend="cache+memory://")
    app.conf.update(task_always_eager=True, singleton_store_url="memory://")
    return app


@pytest.fixture(params=["a worker", "a client"])
def deliver(app, request):
    """Runs a task with ``steps`` as a worker does, or as an eager client."""
    if request.param == "a client":
        yield lambda task, *args: task.apply(args, throw=True)
        return
    trace._install_stack_protection()  # as each worker does

    def run(task, *args):
        task_id = str(uuid4())
        message = {"id": task_id, "args": args, "kwargs": {}, "delivery_info": {}}
        trace.build_tracer(task.name, task, app=app)(task_id, args, {}, message)

    yield run
    trace.reset_worker_optimizations(app)


def in_thread(function, *args):
    """What it returns in a new thread, which inherits nothing."""
    returned = []
    thread = threading.Thread(
        target=contextvars.Context().run,
        args=(lambda: returned.append(function(*args)),),
    )
    thread.start()
    thread.join()
    return returned[0]


def in_thread_with_context(function, *args):
    """The same in one that inherits the context, as those of asgiref do."""
    return in_thread(contextvars.copy_context().run, function, *args)


def in_coroutine(function, *args):
    if is_in_coroutine():
        return function(*args)

    async def call():
        return function(*args)

    return asyncio.run(call())


def in_to_thread(function, *args):
    if is_in_coroutine():
        return in_thread_with_context(function, *args)
    return asyncio.run(asyncio.to_thread(function, *args))


def is_in_coroutine():
    try:
        return bool(asyncio.get_running_loop())
    except RuntimeError:
        return False


ELSEWHERE = {
    "thread": in_thread,
    "thread with context": in_thread_with_context,
    "coroutine": in_coroutine,
    "to_thread": in_to_thread,
}


def follow(task, steps):
    """Go where the steps lead, and see which lease the task has there."""
    if not steps:
        return task.lease
    first, *rest = steps
    if first in ELSEWHERE:
        return ELSEWHERE[first](follow, task, rest)
    if first == "direct call":
        return task(rest)
    return (task if first == "eager run" else task.other).apply((rest,), throw=True).get()


def expected(steps):
    """Own or uncertain."""
    lease = "own"
    for step in steps:
        if step == "thread":
            lease = "uncertain"
        elif step in ("direct call", "eager run"):
            lease = "own"
    return lease


def kind(lease, own_token):
    if isinstance(lease, UncertainLease):
        return "uncertain"
    return "null" if lease is NO_LEASE else "own" if lease.fencing_token == own_token else "other"


def new_task(app, base=SingletonTask, body=follow, **options):
    options = {"name": "shop.task", "lock_args": (), "on_conflict": "fail", **options}
    task = app.task(bind=True, base=base, shared=False, **options)(body)
    return app.tasks[task.name]


def stepping_task(app, base):
    """A task whose body follows steps. It notes its own token, and then the lease that is there."""

    def body(self, steps):
        if self.found:
            return follow(self, steps)
        self.found.append(self.lease.fencing_token)
        return self.found.append(follow(self, steps))

    task = new_task(app, base, body, found=[])

    def other(self, steps):
        return follow(task, steps)

    task.other = new_task(app, base, other, name="shop.other")
    return task


#: A call of the task in another thread or coroutine would conflict with the lock of the first.
ways = st.tuples(
    st.lists(st.sampled_from(["direct call", "eager run", "eager run of another"]), max_size=3),
    st.lists(st.sampled_from(list(ELSEWHERE)), max_size=3),
).map(lambda parts: [*parts[0], *parts[1]])


@pytest.mark.lengthy
@settings(
    suppress_health_check=[HealthCheck.function_scoped_fixture],
    max_examples=settings().max_examples // 2,
)
@given(steps=ways, base=st.sampled_from(list(BASES)))
def test_self_lease_is_the_runs_lease_where_that_is_certain(app, deliver, steps, base):
    app.tasks.pop("shop.task", None)
    app.tasks.pop("shop.other", None)

    task = stepping_task(app, BASES[base])
    deliver(task, steps)

    token, lease = task.found
    assert token > 0
    assert kind(lease, token) == expected(steps)


def test_a_direct_call_shares_the_lease_of_its_run_in_a_subclass_that_overrides_call(app, deliver):
    tokens = []

    class Parent(SingletonTask):
        name = "shop.parent"

        def run(self):
            tokens.append(self.lease.fencing_token)
            if len(tokens) == 1:
                self()

    class Child(Parent):
        name = "shop.child"

        def __call__(self, *args, **kwargs):
            return super().__call__(*args, **kwargs)

    app.register_task(Parent())
    deliver(app.register_task(Child()))

    assert tokens[0] == tokens[1] > 0


def test_outside_any_run_of_the_task_its_lease_is_the_null_lease(app):
    task = new_task(app)

    assert task.lease is NO_LEASE
    assert in_thread(follow, task, []) is NO_LEASE

    assert follow(task, ["direct call"]).fencing_token > 0
    assert isinstance(follow(task, ["direct call", "thread"]), UncertainLease)
    task.apply(([],))
    assert in_thread(follow, task, []) is NO_LEASE


def test_in_a_thread_only_the_lease_of_the_running_task_is_uncertain(app):
    def body(self):
        return in_thread(follow, self, []), in_thread(follow, other, [])

    task, other = new_task(app, body=body), new_task(app, name="shop.other")

    uncertain, none = task.delay().get()

    assert isinstance(uncertain, UncertainLease)
    assert none is NO_LEASE


def test_a_thread_that_runs_another_task_sees_no_lease_of_this_one(app):
    def body(self):
        return in_thread(lambda: other.apply().result)

    def look(self):
        return task.lease  # as a function that is called past Celery does

    task, other = new_task(app, body=body), new_task(app, name="shop.other", body=look)

    assert task.delay().get() is NO_LEASE


def test_an_uncertain_lease_raises_an_error_with_a_remedy():
    lease = UncertainLease("shop.buy")

    assert lease.is_lost
    assert lease.fencing_token < 0
    for ask in (lease.check, lease.release):
        with pytest.raises(LeaseLostError, match=r"shop\.buy.*Read `lease = self\.lease` in"):
            ask()


def test_a_thread_that_outlives_its_run_has_a_released_lease(app):
    contexts = []

    def body(self):
        contexts.append(contextvars.copy_context())

    task = new_task(app, body=body)
    task.delay()

    lease = in_thread(contexts[0].run, follow, task, [])

    with pytest.raises(LeaseLostError, match="was released"):
        lease.check()


def test_two_runs_of_a_task_at_once_have_a_lease_each(app):
    both = threading.Barrier(2, timeout=30)

    def body(self, number):
        both.wait()
        return self.lease.key, self.lease.fencing_token

    task = new_task(app, body=body, lock_args="number")
    found = []
    threads = [
        threading.Thread(target=lambda n=n: found.append(task.apply((n,)).get())) for n in (1, 2)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    assert {key for key, _ in found} == {task.lock(n).key for n in (1, 2)}


@pytest.mark.parametrize("base", list(BASES))
def test_hooks_see_the_lease_and_it_is_released_after_the_run(app, deliver, base):
    seen = []

    def body(self, steps):
        self.lease.check()

    class Hooks(BASES[base]):
        def before_start(self, *args):
            super().before_start(*args)
            seen.append(self.lease)

        def on_success(self, *args):
            seen.append(self.lease)
            self.lease.check()

        def after_return(self, *args):
            super().after_return(*args)
            self.lease.check()
            seen.append(self.lease)

    deliver(new_task(app, Hooks, body), [])

    assert len({lease.fencing_token for lease in seen}) == 1
    assert seen[0].fencing_token > 0
    assert len(seen) == 3
    with pytest.raises(LeaseLostError, match="was released"):
        seen[0].check()


def test_the_lease_of_a_refused_run_fails_its_check(app):
    seen = []

    class Hooks(SingletonTask):
        def on_failure(self, *args):
            seen.append(self.lease)

    task = new_task(app, Hooks)
    with task.lock([]):
        error = in_thread(task.apply, ([],)).result

    assert isinstance(error, LockHeldError)
    with pytest.raises(LeaseLostError, match="was not acquired"):
        seen[0].check()


def test_a_run_that_ends_without_cleanup_leaves_no_uncertain_lease(app, monkeypatch):
    # Given a signal that ends Celery's own report of the run's end
    monkeypatch.setattr(renewal, "RENEW_AFTER", 0.001)
    monkeypatch.setattr(Run, "end", lambda *_, **__: None)
    task = new_task(app)

    task.apply(([],))
    gc.collect()

    assert in_thread(follow, task, []) is NO_LEASE
    task.apply(([],))

    gc.collect()
    wait_until(lambda: task.holder([]) is None, "what they held is released")


@pytest.mark.usefixtures("progress_bar")  # any receiver of task_postrun
def test_a_pool_may_run_the_body_and_its_hooks_in_different_threads(app):
    """celery-aio-pool does, and updates the request that threads without one see."""
    by_sku = {"lock_args": "sku", "on_conflict": "skip", "lock_wait_timeout": 0.1}

    @app.task(base=SingletonTask, bind=True, name="shop.sell", shared=False, **by_sku)
    def sell(self, sku, again=False):
        if again:
            self(sku)  # does not wait for its own run
        return self.lease

    tokens = []
    for sku in ("anvil", "bolt"):
        run = Context(id=sku, args=(sku,), kwargs={}, called_directly=False, headers={})
        sell.request.update(vars(run))

        in_thread(sell.before_start, sku, (sku,), {})
        lease = in_thread(sell, sku, True)
        assert lease.check() is None
        assert sell.holder(sku).task_id == sku
        tokens.append(lease.fencing_token)
        in_thread(sell.after_return, states.SUCCESS, None, sku, (sku,), {}, None)

        assert sell.holder(sku) is None
        with pytest.raises(LeaseLostError):
            in_thread(sell.run, sku).check()
    assert tokens[0] < tokens[1]
