"""A retry is one even if its task has changed ``request.retries``, as rate limiters do."""

from __future__ import annotations

import pytest
from celery import Task

from celery_singleton_lock import SingletonTask
from celery_singleton_lock.testing import held

pytestmark = [
    pytest.mark.quick,
    pytest.mark.parametrize("store_setup", ["memory", "redis"], indirect=True),
]

CALL = "gig", "Bob's"
UNIQUE = {"lock_scope": "one_in_total", "on_conflict": "skip"}
TASKS = {
    "unique": UNIQUE,
    "order": {"lock_idempotency_key": "order"},
    "holding": {"on_conflict": "skip", "lock_on_retry": "hold"},
    "minimum hold": {"on_conflict": "skip", "lock_min_hold_from_start": 600},
    "rerun": {"on_conflict": "rerun"},
}
CHANGES = {
    "none": lambda retries: retries,
    "less one": lambda retries: retries - 1,
    "reset": lambda retries: 0,
    "far below zero": lambda retries: -5,
    "raised": lambda retries: retries + 2,
}
for_each_change = pytest.mark.parametrize("change", CHANGES)


class Limited(Task):
    """Somebody's base class, whose retries are never counted."""

    def retry(self, **options):
        self.request.retries -= 1
        return super().retry(**options)


def postponing(change, seen, **options):
    def postpone(task):
        seen.append((task.request.retries, task.request.headers or {}))
        task.request.retries = CHANGES[change](task.request.retries)
        raise task.retry(countdown=3, max_retries=20, **options)

    return postpone


def seen_by_plain_task(box_office, change, **options):
    plain, seen = box_office(base=Task), []
    plain.script = [postponing(change, seen, **options)] * 5
    plain.buy.delay(*CALL)
    plain.run_all()
    return seen


@for_each_change
@pytest.mark.parametrize("name", TASKS)
@pytest.mark.parametrize("options", [{}, {"headers": {"mine": 1}}], ids=["", "own headers"])
def test_each_attempt_starts_at_once_and_sees_what_a_plain_task_sees(
    box_office, name, change, options
):
    office, seen = box_office(**TASKS[name]), []
    office.script = [postponing(change, seen, **options)] * 5
    first = office.buy.delay(*CALL)

    for _ in range(6):
        office.run()

    assert (first.state, office.queued()) == ("SUCCESS", 0)
    assert [retries for retries, _ in seen] == [
        retries for retries, _ in seen_by_plain_task(box_office, change, **options)
    ]
    assert not [name for _, headers in seen for name in headers if name.startswith("singleton")]


@pytest.mark.parametrize("bases", [(SingletonTask, Limited), (Limited, SingletonTask)], ids=str)
def test_a_base_class_may_lower_the_count(box_office, bases):
    office = box_office(base=type("Both", bases, {}), **UNIQUE)
    office.script = [postponing("none", [])] * 2
    first = office.buy.delay(*CALL)

    for _ in range(3):
        office.run()

    assert first.state == "SUCCESS"


@for_each_change
@pytest.mark.parametrize("policy", ["skip", "fail"])
def test_it_is_not_dropped_for_another_holder(box_office, policy, change):
    office = box_office(on_conflict=policy)
    office.script = [postponing(change, [])]
    first = office.buy.delay(*CALL)
    office.run()

    with held(office.buy.lock(*CALL)):
        office.run()
    office.run_all()

    assert first.state == "SUCCESS"


def test_it_is_not_debounced_again(box_office):
    office = box_office(on_conflict=None, lock_debounce=60)
    office.script = [postponing("less one", [])]
    first = office.buy.apply_async(CALL, countdown=0)
    office.run()
    retry = office.take()
    office.hands.request(retry)
    office.buy.delay("gig", "newer")
    office.hands.request(office.take())

    office.run(retry)

    assert first.state == "SUCCESS"


@for_each_change
def test_a_revoked_one_frees_the_lock_that_was_kept_for_it(box_office, change):
    office = box_office(**TASKS["holding"])
    office.script = [postponing(change, [])]
    office.buy.delay(*CALL)
    office.run()
    assert office.buy.holder(*CALL).state == "kept"

    office.hands.request(office.take()).give_up()

    assert office.buy.holder(*CALL) is None


@for_each_change
@pytest.mark.parametrize("name", ["unique", "order"])
@pytest.mark.parametrize("is_lost", [False, True])
def test_an_attempt_that_is_sent_again_runs_once_with_its_count(
    box_office, let_time_pass, name, change, is_lost
):
    office, seen = box_office(**TASKS[name]), []
    office.script = [postponing(change, seen)] * 5
    first = office.buy.delay(*CALL)
    spares = []

    for _ in range(6):
        let_time_pass(64)
        assert office.buy.delay(*CALL).id == first.id
        original, copy = office.take(), office.take()
        office.run(copy if is_lost else original)
        spares.append(original if is_lost else copy)
        for spare in spares:
            office.run(spare)

    assert (first.state, len(office.ran), office.queued()) == ("SUCCESS", 6, 0)
    assert [retries for retries, _ in seen] == [
        retries for retries, _ in seen_by_plain_task(box_office, change)
    ]


def test_a_call_that_replaces_an_overdue_one_does_not_inherit_its_count(box_office, let_time_pass):
    office = box_office(**UNIQUE)
    office.script = [postponing("less one", []), lambda task: task.request.retries]
    office.buy.delay(*CALL)
    office.run()
    office.take()
    let_time_pass(64)
    other = office.buy.delay("gig", "Cy's")
    office.take()
    let_time_pass(64)

    office.buy.delay("gig", "Cy's")
    office.run_all()

    assert other.get(timeout=1) == 0
