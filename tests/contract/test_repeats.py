"""A repeat gets the first call's result: from ``delay()``, or with a key, also from a worker."""

from __future__ import annotations

import itertools
import random
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from threading import Event
from unittest.mock import Mock, patch
from uuid import uuid4

import pytest
from celery import chain, chord, group

from celery_singleton_lock import DuplicateTaskError, KeyDerivationError, LockHeldError, locks
from celery_singleton_lock.testing import held
from support.jobs.manual_recipes import RECIPES
from support.waiting import DEADLINE, wait_until

pytestmark = pytest.mark.quick

ORDER = "gig", "Bob's"
KEYED = {"lock_idempotency_key": "order"}
ANSWERING = {
    "wait": RECIPES["order"],
    "skip": {**RECIPES["order"], "on_conflict": "skip"},
    "key": KEYED,
    "key alone": {**KEYED, "lock_args": None},
    "callable key": {"lock_idempotency_key": lambda event, order: order},
}


@pytest.fixture(params=ANSWERING)
def new_office(request, box_office):
    return lambda **options: box_office(**ANSWERING[request.param] | options)


@pytest.fixture
def office(new_office):
    return new_office()


@pytest.fixture
def keyed(box_office):
    return box_office(**KEYED)


def place(office, **options):
    """Run an order, whose result no second run would have."""
    office.script = [lambda task: "seat 7"]
    first = office.buy.apply_async(ORDER, **options)
    office.run()
    return first


def entry(office, kind):
    (key,) = (key for key in office.call_keys() if f":{kind}:" in key)
    return key, office.store.holder(key)


def fail(task):
    raise ConnectionError


# --- in delay() ---


@pytest.mark.parametrize("options", [{}, {"expires": 600}, {"countdown": 600}])
def test_a_late_repeat_gets_the_first_id_in_one_round_trip_whoever_has_the_lock(office, options):
    first = place(office)

    with held(office.buy.lock("gig", "Cy's")), office.counting() as asked:
        repeat = office.buy.apply_async(ORDER, **options)

    assert (repeat.id, repeat.is_duplicate, repeat.result) == (first.id, True, "seat 7")
    assert (repeat.holder.task_id, repeat.holder.state) == (first.id, "succeeded")
    assert (asked, office.queued()) == (["reserve"], 0)


def test_a_new_order_reads_no_result_and_takes_three_round_trips(office):
    with office.counting() as by_caller, patch.object(office.app.backend, "get_task_meta") as read:
        office.buy.delay(*ORDER)
    office.set_clock(office.buy.holder(*ORDER).since)
    with office.counting() as by_worker:
        office.run()

    assert by_caller + by_worker == ["reserve", "acquire", "record_and_release"]
    assert not read.called


@pytest.mark.parametrize("why", ["failure", "release", "due after the window"])
def test_a_repeat_runs_if_no_success_covers_it(office, why):
    office.script = [fail] if why == "failure" else []
    office.buy.delay(*ORDER)
    office.run()
    if why == "release":
        assert locks(office.app).force_release(*entry(office, "succeeded"))
    countdown = office.buy.lock_duplicate_window if why == "due after the window" else None

    office.buy.apply_async(ORDER, countdown=countdown)
    office.run()

    assert len(office.ran) == 2


@pytest.mark.parametrize("why", ["ignored", "expired", "overwritten"])
def test_without_the_first_result_a_repeat_ends_and_does_not_run(office, why):
    first = place(office, ignore_result=why == "ignored")
    first.forget()
    if why == "overwritten":
        office.app.backend.mark_as_revoked(first.id)

    repeat = office.buy.delay(*ORDER)
    office.run()

    assert (repeat.state, repeat.result.holder.task_id) == ("REVOKED", first.id)
    assert len(office.ran) == 1


def test_a_caller_that_ignores_results_does_not_wait_for_one(new_office):
    office = new_office(ignore_result=True)
    office.buy.delay(*ORDER)
    early = office.buy.delay(*ORDER)
    office.run()
    late = office.buy.delay(*ORDER)

    assert [early.is_duplicate, late.is_duplicate] == [True, True]
    assert [early.get(timeout=1), late.get(timeout=1)] == [None, None]


@pytest.mark.parametrize("store_setup", ["redis"], indirect=True)  # its clock is the real one
def test_a_stored_result_counts_while_a_slow_hook_keeps_the_lock(new_office):
    has_clicked = Event()
    office = new_office(on_success=lambda *_: has_clicked.wait(DEADLINE))
    first = office.buy.delay(*ORDER)

    with ThreadPoolExecutor(1) as slot:
        slot.submit(office.run)
        wait_until(first.successful, "its result is stored")
        repeat = office.buy.delay(*ORDER)
        other = office.buy.delay("gig", "Cy's")
        after_window = office.buy.apply_async(ORDER, countdown=office.buy.lock_duplicate_window + 1)
        has_clicked.set()

    assert repeat.id == first.id
    assert first.id not in (other.id, after_window.id)


@pytest.mark.parametrize(
    ("options", "error"),
    [({"on_conflict": "fail"}, LockHeldError), ({"lock_scope": None}, DuplicateTaskError)],
)
def test_other_tasks_leave_their_repeats_to_a_worker(box_office, options, error):
    office = box_office(**RECIPES["order"] | options)
    place(office)

    repeat = office.buy.delay(*ORDER)
    office.run()

    assert type(repeat.result) is error


# --- how long a success is known ---


@pytest.mark.parametrize(
    ("setting", "own", "hours"), [(None, None, 1), (None, 5, 1), ("8h", None, 8), (None, "9h", 9)]
)
def test_a_short_reservation_does_not_shorten_the_record(box_office, setting, own, hours):
    conf = {"singleton_lock_reservation_ttl": setting}
    office = box_office(conf, lock_reservation_ttl=own, **KEYED)

    with patch("celery_singleton_lock.messages.window.redelivered_within", return_value=30):
        place(office)

    _, record = entry(office, "succeeded")
    assert round(record.ttl_left / 3600) == 24 + hours


# --- on a worker ---

SENT = {
    "by name": lambda buy, other: buy.app.send_task(buy.name, ORDER),
    "own id": lambda buy, other: buy.apply_async(ORDER, task_id=str(uuid4())),
    "errback": lambda buy, other: buy.apply_async(ORDER, link_error=other),
    "group": lambda buy, other: group([buy.si(*ORDER)]).delay()[0],
}
AWAITED = {
    "link": lambda buy, other: buy.apply_async(ORDER, link=other),
    "chain": lambda buy, other: chain(buy.si(*ORDER), other).delay(),
    "chain in a chord": lambda buy, other: chord([buy.si(*ORDER) | other], other.clone()).delay(),
}


@pytest.mark.parametrize("how", [*SENT, *AWAITED])
def test_a_worker_stores_the_first_result_unless_steps_wait_for_it(box_office, how):
    office = box_office(on_success=Mock(), **KEYED)
    first = place(office)

    repeat = (SENT | AWAITED)[how](office.buy, office.buy.si("gig", "next step"))
    office.run_all()

    assert repeat.id != first.id
    assert repeat.ready()
    assert (repeat.result == "seat 7") == (how in SENT)
    assert (len(office.ran), office.buy.on_success.call_count) == (1, 1)


@pytest.mark.parametrize("accident", ["its message comes again", "its process dies"])
def test_an_answered_repeat_does_not_become_the_first_call(keyed, accident):
    first = place(keyed)
    repeat = keyed.buy.apply_async(ORDER, task_id=str(uuid4()))
    request = keyed.run()

    if accident == "its process dies":
        keyed.report_death(request)
    else:
        keyed.redeliver(request.message)

    _, record = entry(keyed, "succeeded")
    assert (record.task_id, repeat.result) == (first.id, "seat 7")


@pytest.mark.parametrize(("does_recover", "state"), [(True, "SUCCESS"), (False, "REVOKED")])
def test_a_worker_that_cannot_read_the_first_result_tries_again(keyed, does_recover, state):
    place(keyed)

    with patch.object(keyed.app.backend, "get_task_meta", side_effect=ConnectionError):
        repeat = keyed.buy.delay(*ORDER)
        keyed.run()
        if not does_recover:
            keyed.run_all()
    keyed.run_all()

    assert (repeat.state, len(keyed.ran)) == (state, 1)


def test_a_nested_call_without_its_key_fails(keyed):
    with keyed.buy.lock(*ORDER):
        assert isinstance(keyed.buy.apply(("gig", None)).result, KeyDerivationError)


@pytest.mark.parametrize("lock_args", ["event", None])
def test_a_call_by_name_without_its_key_fails(box_office, lock_args):
    office = box_office(lock_args=lock_args, **KEYED)

    result = office.app.send_task("buy", ("gig", None))
    office.run()

    assert isinstance(result.result, KeyDerivationError)
    assert (office.ran, office.buy.holder(*ORDER)) == ([], None)


@pytest.mark.parametrize("lock_args", ["event", None])
def test_a_retry_keeps_the_key_that_its_body_has_removed(box_office, lock_args):
    office = box_office(lock_args=lock_args, lock_idempotency_key=lambda event, order: order["id"])
    office.script = [lambda task: task.request.args[1].clear() or task.retry(countdown=0)]
    first = office.buy.delay("gig", {"id": 7})

    office.run_all()

    assert first.successful()
    assert office.buy.delay("gig", {"id": 7}).id == first.id


@pytest.mark.parametrize("scope", ["one_in_total", "one_running"])
@pytest.mark.parametrize("lock_args", ["event", lambda event, order: event])
@pytest.mark.parametrize("key", ["order", lambda event, order: order])
def test_nobody_gets_the_result_of_another_task_lock_key_or_tenant(
    box_office, key, lock_args, scope
):
    options = {"lock_idempotency_key": key, "lock_args": lock_args, "lock_scope": scope}
    office = box_office(lock_headers="tenant", **options)
    office.define("refund", lock_headers="tenant", **options)
    calls = list(itertools.product(("buy", "refund"), (1, 2), (1, 2, "01"), ("acme", "zen")))
    office.script = [lambda task: [task.name, *task.request.args, task.request.tenant]] * len(calls)
    chance = random.Random(0)
    results = []

    for call in chance.sample(calls * 3, 3 * len(calls)):
        name, *args, tenant = call
        by_name = partial(office.app.send_task, name)
        send = chance.choice([by_name, office.app.tasks[name].apply_async])
        results.append((call, send(args, headers={"tenant": tenant})))
        if office.queued() and chance.random() < 0.6:
            office.run()
    office.run_all()

    assert [call for call, result in results if result.result != list(call)] == []
    assert len(office.ran) == len(calls)
