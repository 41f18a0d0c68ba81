"""The examples of celery-singleton's, celery-once's and celery-heimdall's READMEs, ported.

Each row or test is one example, with what its README promises; docs/how-to/migrate.md has
the same as text.
"""

from __future__ import annotations

from functools import partial

import pytest
from celery.exceptions import TimeLimitExceeded

from celery_singleton_lock import DuplicateTaskError, LockHeldError, SingletonTask
from support.apps.worker_app import open_gate
from support.tasks import ported_tasks
from support.tasks.ported_tasks import (
    do_once_in_a_while,
    do_stuff,
    generate_report_within,
    unlock_before_run,
    unlock_before_run_by_a,
)
from support.waiting import DEADLINE, wait_until
from support.worker.tiers import SLOW


@pytest.fixture
def delay(worker):
    """``task.delay(...)``, to the test's own worker."""

    def delay(task, *args, **kwargs):
        return task.apply_async(args, kwargs, queue=worker.worker_queue)

    return delay


#: An example → a call, a second one while the first runs, and what becomes of the second.
#: ``a`` and ``b`` are labels.
EXAMPLES = {
    "singleton: quick start": ("do_stuff(a, 2, x=3)", "do_stuff(a, 2, x=3)", "is the first"),
    "singleton: other arguments": ("do_stuff(a, 2, 3)", "do_stuff(b, 5, 6)", "runs"),
    "singleton: unique_on": ("do_once_per_user(a, 1)", "do_once_per_user(a, 2)", "is dropped"),
    "singleton: another user": ("do_once_per_user(a, 1)", "do_once_per_user(b, 1)", "runs"),
    "singleton: raise_on_duplicate": ("do_something(a)", "do_something(a)", "raises"),
    "once: AlreadyQueued": ("slow_task(a)", "slow_task(a)", "raises"),
    "once: graceful": ("slow_task_graceful(a)", "slow_task_graceful(a)", "is the first"),
    "once: all arguments count": ("slow_add(a, 1)", "slow_add(a, 2)", "runs"),
    "once: keys": ("slow_add_by_a(a, 1)", "slow_add_by_a(a, 2)", "raises"),
    "once: another key": ("slow_add_by_a(a, 1)", "slow_add_by_a(b, 2)", "runs"),
    "once: no keys": ("slow_add_alone(a, 1)", "slow_add_alone(b, 2)", "raises"),
    "once: timeout": ("long_running_task(a)", "long_running_task(a)", "raises"),
    "once: Flask": ("example_task(a)", "example_task(a)", "raises"),
    "heimdall: unique": ("generate_report(a)", "generate_report(a)", "is the first"),
    "heimdall: key": ("generate_report_alone(a)", "generate_report_alone(b)", "is dropped"),
    "heimdall: shared key": ("generate_invoice(a)", "generate_statement(a)", "is dropped"),
    "heimdall: raises": ("generate_report_or_raise(a)", "generate_report_or_raise(a)", "raises"),
}


@pytest.mark.parametrize(("one", "other", "outcome"), EXAMPLES.values(), ids=EXAMPLES)
def test_a_second_call_ends_as_the_original_readme_describes(
    delay, history, new_label, one, other, outcome
):
    a, b = new_label(), new_label()
    names = {name: partial(delay, task) for name, task in vars(ported_tasks).items()}
    names.update(a=a, b=b)
    first = eval(one, {}, names)
    history.wait_for_starts(a)
    results = [first]

    if outcome == "raises":
        with pytest.raises(LockHeldError) as caught:
            eval(other, {}, names)
        assert caught.value.holder.task_id == first.id
    elif outcome == "is dropped":  # in the original, it gets the result of a different call
        dropped = eval(other, {}, names)
        assert (dropped.is_duplicate, dropped.holder.task_id) == (True, first.id)
        with pytest.raises(DuplicateTaskError):
            dropped.get(timeout=DEADLINE)
    else:
        results.append(eval(other, {}, names))
        assert (results[1] == first) == results[1].is_duplicate == (outcome == "is the first")

    bodies = 2 if outcome == "runs" else 1
    history.wait_for_starts(a, b, count=bodies)
    open_gate(a, b)
    for result in results:
        result.get(timeout=DEADLINE)
    assert len(history.runs(a, b)) == bodies


@pytest.mark.parametrize("given", [None, "skip"], ids=["by the app", "overridden by the task"])
def test_ported_singleton_raise_on_duplicate_can_be_set_for_the_whole_app(
    delay, new_app, label, given
):
    def never_run(*args, **kwargs):
        """The worker runs the other one."""

    app = new_app(singleton_on_conflict="fail")
    same = {"name": do_stuff.name, "lock_scope": do_stuff.lock_scope, "on_conflict": given}
    task = app.task(base=SingletonTask, shared=False, **same)(never_run)
    first = delay(task, label)

    if given:
        assert delay(task, label) == first
    else:
        with pytest.raises(LockHeldError):
            delay(task, label)
    open_gate(label)
    assert first.get(timeout=DEADLINE) == "woke up"


def test_ported_once_unlock_before_run_queues_one_more_call(delay, history, label):
    first = delay(unlock_before_run, label)
    history.wait_for_starts(label)

    second = delay(unlock_before_run, label)
    third = delay(unlock_before_run, label)

    assert first != second
    assert second == third
    assert [second.is_duplicate, third.is_duplicate] == [False, True]
    open_gate(label)
    assert [first.get(timeout=DEADLINE), second.get(timeout=DEADLINE)] == ["Done!"] * 2
    assert len(history.runs(label)) == 2


def test_ported_once_unlock_before_run_with_keys_loses_no_call(delay, history, label):
    first = delay(unlock_before_run_by_a, label, 1)
    history.wait_for_starts(label)

    others = [delay(unlock_before_run_by_a, label, b) for b in (2, 3, 3)]

    assert [result.is_duplicate for result in others] == [False, False, True]
    open_gate(label)
    assert [result.get(timeout=DEADLINE) for result in (first, *others)] == [1, 2, 3, 3]


@SLOW
def test_ported_heimdall_expiry_frees_the_lock_of_a_stuck_run(delay, history, label):
    first = delay(generate_report_within, label)
    history.wait_for_starts(label)
    with pytest.raises(TimeLimitExceeded):
        first.get(timeout=DEADLINE)

    wait_until(lambda: not generate_report_within.holder(label), "it is free")

    open_gate(label)
    delay(generate_report_within, label).get(timeout=DEADLINE)


@SLOW
def test_ported_heimdall_unique_interval_and_singleton_lock_expiry_space_the_runs(
    delay, history, label
):
    open_gate(label)
    first = delay(do_once_in_a_while, label)
    first.get(timeout=DEADLINE)
    wait_until(lambda: do_once_in_a_while.holder(label).state == "kept", "it has left")
    early = delay(do_once_in_a_while, label)
    wait_until(lambda: not do_once_in_a_while.holder(label), "the interval is over")
    late = delay(do_once_in_a_while, label)

    assert early == first
    assert late != first
    late.get(timeout=DEADLINE)
    one, other = history.runs(label)
    assert other.start - one.start >= do_once_in_a_while.lock_min_hold_from_start
