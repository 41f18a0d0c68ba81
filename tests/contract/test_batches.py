"""A repeat gives the first result to its chord, if the callback recognises repeats itself."""

from __future__ import annotations

from unittest.mock import Mock, patch

import celery
import pytest
from celery import chain, chord, group

from celery_singleton_lock import SingletonTask

pytestmark = [pytest.mark.quick, pytest.mark.by_version]

KEYED = {"base": SingletonTask, "lock_idempotency_key": "batch"}
CALLBACKS = {
    "keyed": KEYED,
    "longer": {**KEYED, "lock_duplicate_window": "3d"},
    "shorter": {**KEYED, "lock_duplicate_window": "1h"},
    "window alone": {"base": SingletonTask, "lock_duplicate_window": "3d"},
    "plain": {},
}


@pytest.fixture
def new_office(box_office):
    def new_office(**options):
        office = box_office(lock_idempotency_key="order", on_success=Mock(), **options)
        office.summaries = []

        def summarise(results, batch):
            office.summaries.append(results)
            return results

        for name, more in CALLBACKS.items():
            office.app.task(name=name, shared=False, lazy=False, **more)(summarise)
        office.app.set_current()
        return office

    return new_office


def send(office, callback, orders=("a", "b")):
    result = chord([office.buy.si("gig", order) for order in orders], callback).delay()
    office.run_all()
    return result


def callback(office, name, batch="May"):
    return office.app.signature(name, kwargs={"batch": batch})


def fail(task):
    raise ConnectionError


@pytest.mark.parametrize("name", ["keyed", "longer"])
@pytest.mark.parametrize("size", [2, 40])
def test_a_batch_that_has_failed_finishes_when_it_is_sent_again(new_office, name, size):
    office = new_office()
    orders = list(range(size))
    office.script = [fail]
    assert send(office, callback(office, name), orders).state == "FAILURE"

    results = [send(office, callback(office, name), orders).result for _ in range(2)]

    assert results == [orders] * 2
    assert (office.summaries, office.ran) == ([orders], [*orders, 0])
    assert office.buy.on_success.call_count == size


def test_batches_may_share_a_member_or_have_it_twice(new_office):
    office = new_office()

    send(office, callback(office, "keyed"), "aba")
    send(office, callback(office, "keyed", "June"), "bc")

    assert (office.summaries, office.ran) == ([list("aba"), list("bc")], list("abc"))


SHAPES = {
    "task": lambda first, keyed, plain: first,
    "chain": lambda first, keyed, plain: chain(first, plain),
    "group": lambda first, keyed, plain: group(keyed, first),
}


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize(
    ("name", "remedy"),
    [
        ("keyed", None),
        ("shorter", "set lock_duplicate_window=86400 on the callback"),
        ("window alone", "and a lock_idempotency_key"),
        ("plain", "and a lock_idempotency_key"),
        ("unknown", "import the callback in this worker"),
    ],
)
def test_a_repeat_is_skipped_with_one_warning_if_the_callback_could_run_twice(
    new_office, caplog, name, remedy, shape
):
    if remedy and shape == "chain" and celery.VERSION < (5, 6):
        pytest.skip("Celery's cache backend cannot fail a chord whose callback is a chain")
    office = new_office()
    for order in "ab":
        office.buy.delay("gig", order)
    office.run_all()

    def send_batch():
        parts = (callback(office, each) for each in (name, "longer", "plain"))
        return send(office, SHAPES[shape](*parts))

    send_batch()
    summaries = len(office.summaries)
    send_batch()

    warnings = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
    warnings = [line for line in warnings if "A repeat of task buy" in line]
    assert (len(office.summaries), len(office.ran)) == (summaries, 2)
    assert [f"callback {name} " in line and remedy in line for line in warnings] == [True] * bool(
        remedy
    )
    assert bool(summaries) == (remedy is None)


@pytest.mark.parametrize("is_immutable", [False, True])
def test_a_chord_never_gets_none_for_a_result_that_is_not_stored(new_office, is_immutable):
    office = new_office(ignore_result=True)
    office.buy.delay("gig", "a")
    office.run_all()
    summary = office.app.signature("keyed", kwargs={"batch": "May"}, immutable=is_immutable)

    with patch.object(type(office.app.backend), "on_chord_part_return") as report:
        send(office, summary, "a")

    assert report.call_args.args[1] == ("SUCCESS" if is_immutable else "REVOKED")
