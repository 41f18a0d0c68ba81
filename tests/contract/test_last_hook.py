"""The lock outlasts each hook in which an application may commit the work of its task."""

from __future__ import annotations

from contextlib import ExitStack
from functools import partial

import pytest
from celery import Task
from celery.exceptions import Ignore
from celery.signals import task_postrun

from celery_singleton_lock import SingletonTask
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.body import conflict
from celery_singleton_lock.signals import lock_released

pytestmark = pytest.mark.quick


@pytest.fixture(autouse=True)
def no_other_receivers(monkeypatch):
    """Those that other tests' modules have connected would count as the application's."""
    before = task_postrun.receivers[:]
    is_ours = lambda entry: "celery_singleton_lock" in str(getattr(entry[1](), "__module__", ""))  # noqa: E731
    task_postrun.receivers[:] = filter(is_ours, before)
    monkeypatch.setattr(conflict, "MAX_BLOCKING_WAIT", 0.01)
    yield
    added = [entry for entry in task_postrun.receivers if entry not in before]
    task_postrun.receivers[:] = before + added


@pytest.fixture
def connect():
    """Connects a function without arguments to a signal, for this test."""
    with ExitStack() as stack:

        def connect(function, signal=task_postrun, module=__name__, **options):
            def receiver(**_):
                function()

            receiver.__module__ = module
            signal.connect(receiver, **options)
            stack.callback(signal.disconnect, receiver, **options)

        yield connect


def after_super(commit):
    class Committing(SingletonTask):
        def after_return(self, *args):
            super().after_return(*args)
            commit()

    return Committing


def mixin(commit):
    class Committing(Task):
        def after_return(self, *args):
            super().after_return(*args)
            commit()

    return Committing


def without_super(commit):
    return type("Committing", (SingletonTask,), {"after_return": lambda *_: commit()})


BASES = {
    "after super()": after_super,
    "without super()": without_super,
    "a mixin before ours": lambda commit: type("Both", (mixin(commit), SingletonTask), {}),
    "a mixin after ours": lambda commit: type("Both", (SingletonTask, mixin(commit)), {}),
}
RECEIVERS = ["a receiver", "one for this task", "one that the body connects"]


def ignore(task):
    raise Ignore


ENDINGS = {
    "success": lambda task: None,
    "error": lambda task: 1 / 0,
    "retry": lambda task: task.retry(),
    "ignore": ignore,
}


@pytest.mark.parametrize("scope", ["one_running", "workflow"])
@pytest.mark.parametrize(
    ("hook", "ending"),
    [
        *((hook, ending) for hook in [*BASES, *RECEIVERS] for ending in ("success", "error")),
        *((hook, ending) for hook in RECEIVERS for ending in ("retry", "ignore")),
    ],
)
def test_the_lock_is_held_in_the_last_hook_and_free_after_it(
    box_office, connect, hook, ending, scope
):
    def commit():
        holders.append(office.buy.holder("gig", 7))

    def body(task):
        if hook == "one that the body connects":
            connect(commit)
        ENDINGS[ending](task)

    holders = []
    base = BASES[hook](commit) if hook in BASES else SingletonTask
    office = box_office(base=base, lock_scope=scope)
    if hook in RECEIVERS[:2]:
        connect(commit, sender=office.buy if hook == "one for this task" else None)
    office.script = [body]
    result = office.buy.delay("gig", 7)

    office.run_all()

    assert {holder and (holder.task_id, holder.state) for holder in holders} == {
        (result.id, "held")
    }
    assert office.buy.holder("gig", 7) is None


def test_a_receiver_that_fails_does_not_keep_the_lock_or_undo_the_success(box_office, connect):
    office = box_office(lock_idempotency_key="order", lock_scope="one_running")
    connect(lambda: 1 / 0)

    results = [office.buy.delay("gig", 7) for _ in range(2)]
    office.run_all()

    assert ([result.result for result in results], office.ran) == ([7, 7], [7])


def test_celerys_receivers_and_those_of_other_tasks_do_not_delay_the_release(box_office, connect):
    office = box_office()
    events = []
    connect(partial(events.append, "released"), lock_released)
    connect(partial(events.append, "other task"), sender=office.define("refund"))
    connect(partial(events.append, "Celery's"), module="celery.fixups.django")
    task_postrun.receivers.insert(0, task_postrun.receivers.pop())
    office.buy.delay("gig", 7)

    office.run()

    assert events == ["released", "Celery's"]


def test_other_receivers_keep_their_order(box_office, connect):
    office = box_office()
    events = []
    connect(partial(events.append, "released"), lock_released)
    for module in "shop", "celery.fixups", "sentry", "celery.later":
        connect(partial(events.append, module), module=module)
    office.buy.delay("gig", 7)

    office.run()

    assert events == ["shop", "celery.fixups", "sentry", "released", "celery.later"]


@pytest.mark.parametrize(
    ("options", "ends"),
    [
        ({"on_conflict": None, "lock_args": None}, "runs"),
        ({"on_conflict": "skip"}, "runs"),
        ({"on_conflict": "fail"}, "runs"),
        ({"on_conflict": "join"}, "runs"),
        ({"on_conflict": lambda conflict: "skip"}, "runs"),
        ({"on_conflict": "skip", "lock_limit": lambda event, order: 1}, "runs"),
        ({"on_conflict": "skip", "lock_scope": "one_in_total"}, "runs"),
        ({"on_conflict": "skip", "lock_min_hold_from_start": 600}, "is dropped"),
        ({"on_conflict": "skip", "lock_duplicate_window": 600}, "is dropped"),
    ],
    ids=lambda value: value if isinstance(value, str) else " ".join(value),
)
def test_a_holder_whose_result_is_stored_covers_no_new_call(box_office, connect, options, ends):
    def call_again_in_slow_hook():
        if not results[1:]:
            assert results[0].result == "stale"
            results.append(office.buy.delay("gig", 7))
            office.run_in_other_slot()
            assert office.ran == [7]

    office = box_office(**options)
    AppLocks.of(office.app).check()  # which reads the store's clock
    AppLocks.of(office.app).shared.status.clock_ahead -= 60  # and may be wrong about it
    connect(call_again_in_slow_hook)
    office.script = [lambda task: "stale", lambda task: "fresh"]
    results = [office.buy.delay("gig", 7)]

    office.run_all()

    _, second = results
    assert second.result == "fresh" if ends == "runs" else second.state == "REVOKED"
