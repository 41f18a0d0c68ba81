"""A task takes its lock even if its ``before_start`` does not call ``super()``, or hides errors."""

from __future__ import annotations

from contextlib import suppress

import celery
import pytest
from celery import Task

from celery_singleton_lock import SingletonTask

pytestmark = pytest.mark.quick


def ignore(*_):
    """A hook that does something else."""


class Logged(Task):
    before_start = ignore


class Sometimes(SingletonTask):
    def before_start(self, *args):
        if self.request.retries:
            super().before_start(*args)


class Careful(SingletonTask):
    def before_start(self, *args):
        with suppress(Exception):
            super().before_start(*args)


class WithContext(Logged, SingletonTask):
    def __call__(self, *args, **kwargs):
        return super().__call__(*args, **kwargs)


def assigned_later(box_office, **options):
    office = box_office(**options)
    office.buy.before_start = ignore
    return office


WAYS = {
    "a subclass": lambda new, **more: new(base=Sometimes, **more),
    "one that catches errors": lambda new, **more: new(base=Careful, **more),
    "a mixin": lambda new, **more: new(base=type("Both", (Logged, SingletonTask), {}), **more),
    "with its own __call__": lambda new, **more: new(base=WithContext, **more),
    "the decorator": lambda new, **more: new(before_start=ignore, **more),
    "an annotation": lambda new, **more: new(
        {"task_annotations": {"*": {"before_start": ignore}}}, **more
    ),
    "assigned later": assigned_later,
}


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(
    ("options", "second_ends", "runs"),
    [
        ({"on_conflict": "skip"}, "REVOKED", 1),
        ({"on_conflict": "fail"}, "FAILURE", 1),
        ({"on_conflict": "wait"}, "SUCCESS", 2),
        ({"on_conflict": "join"}, "SUCCESS", 1),
        ({"lock_idempotency_key": "order", "lock_scope": "one_running"}, "SUCCESS", 1),
    ],
    ids=str,
)
def test_its_policy_applies_as_for_any_task(box_office, way, options, second_ends, runs):
    office = WAYS[way](box_office, **options)

    def meet_the_second(task):
        office.run_in_other_slot()
        return task.lease.fencing_token > 0, len(office.ran), task.request.headers

    office.script = [meet_the_second]
    first, second = (office.buy.delay("gig", 7) for _ in range(2))
    office.run_all()

    # Outside a real worker, Celery 5.4 gives any task with its own __call__ a blank request.
    may_be_blank = way == "with its own __call__" and celery.VERSION < (5, 7)
    assert first.result in ([True, 1, {}], [True, 1, None if may_be_blank else {}])
    assert (second.state, len(office.ran)) == (second_ends, runs)
    assert office.buy.holder("gig", 7) is None


@pytest.mark.parametrize("way", WAYS)
def test_an_eager_call_has_its_lock(box_office, way):
    office = WAYS[way](box_office)
    office.script = [lambda task: task.holder("gig", 7).task_id]

    result = office.buy.apply(("gig", 7))

    assert result.get() == result.id
    assert office.buy.holder("gig", 7) is None


def test_a_call_without_a_lock_key_fails_even_if_its_hook_catches_that(box_office):
    office = box_office(base=Careful, lock_args="order.id")

    result = office.buy.apply(("gig", {}))

    assert (result.state, office.ran) == ("FAILURE", [])


def test_it_is_started_once_it_has_its_lock(box_office):
    office = box_office(before_start=ignore, track_started=True)
    office.script = [lambda task: task.backend.get_state(task.request.id)]
    result = office.buy.delay("gig", 7)

    office.run()

    assert result.result == "STARTED"


def test_a_hook_that_calls_its_own_task_takes_the_lock_of_the_run_once(box_office):
    class WarmingUp(SingletonTask):
        def before_start(self, *args):
            self("rehearsal", 0)
            super().before_start(*args)

    office = box_office(base=WarmingUp)
    office.script = [lambda task: None, lambda task: task.lease.check() or "held"]
    result = office.buy.delay("gig", 7)

    with office.counting() as asked:
        office.run()

    assert (result.result, asked) == ("held", ["acquire", "release"])
