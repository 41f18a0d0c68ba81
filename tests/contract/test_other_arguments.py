"""One idempotency key with other arguments: the work is done once, and only its callers get it."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import pytest
from celery import group

from celery_singleton_lock import DuplicateTaskError, SingletonTask

pytestmark = pytest.mark.quick

TEN = {"id": 7, "amount": 10}
MORE = {"id": 7, "amount": 500}
WAYS_TO_SEND = {
    "delay": lambda buy, order: buy.delay("gig", order),
    "own id": lambda buy, order: buy.apply_async(("gig", order), task_id=str(uuid4())),
    "group": lambda buy, order: group([buy.si("gig", order)]).delay().results[0],
    "by name": lambda buy, order: buy.app.send_task(buy.name, ("gig", order)),
}


@pytest.fixture(params=["one_in_total", "one_running"])
def office(box_office, request):
    return box_office(lock_idempotency_key="order.id", lock_scope=request.param)


def assert_refused(result, first):
    with pytest.raises(DuplicateTaskError, match="other arguments") as raised:
        result.get(timeout=1)
    assert raised.value.task_id == first.id
    assert first.id in str(raised.value)


@pytest.mark.parametrize("how", WAYS_TO_SEND)
@pytest.mark.parametrize("first_is", ["queued", "running", "done"])
def test_only_the_callers_of_the_first_arguments_get_its_result(office, how, first_is):
    repeats = []

    def repeat():
        repeats.extend(WAYS_TO_SEND[how](office.buy, order) for order in (MORE, TEN))

    first = office.buy.delay("gig", TEN)
    with ThreadPoolExecutor(1) as caller:
        if first_is == "running":
            office.script = [lambda task: caller.submit(repeat).result() or TEN]
        if first_is != "queued":
            office.run()
    if first_is != "running":
        repeat()
    office.run_all()

    assert office.ran == [TEN]
    assert_refused(repeats[0], first)
    assert repeats[1].get(timeout=1) == TEN


def test_other_arguments_run_after_a_failure(office):
    office.script = [lambda task: 1 / 0]
    office.buy.delay("gig", TEN)
    office.run()

    result = office.buy.delay("gig", MORE)
    office.run()

    assert result.result == MORE


@pytest.mark.parametrize("store_setup", ["memory", "redis"], indirect=True)
def test_other_arguments_are_not_sent_under_the_id_of_a_lost_call(office, let_time_pass):
    lost = office.buy.delay("gig", TEN)
    office.take()
    let_time_pass(61)

    result = office.buy.delay("gig", MORE)
    office.run()

    assert (result.result, lost.state) == (MORE, "PENDING")


@pytest.mark.parametrize("is_done", [False, True])
def test_a_retry_with_other_arguments_is_still_the_first_call(office, is_done):
    office.script = [
        lambda task: task.retry(("gig", TEN | {"try": 2}), countdown=0),
        lambda task: task.retry(("gig", TEN | {"try": 3}), countdown=0),
        lambda task: "paid",
    ]
    first = office.buy.delay("gig", TEN)
    for _ in range(3 if is_done else 2):
        office.run()

    other, equal = (office.buy.delay("gig", order) for order in (MORE, TEN))
    office.run_all()

    assert equal.get(timeout=1) == "paid"
    assert_refused(other, first)


def test_a_deploy_may_add_an_optional_parameter(office):
    office.buy.delay("gig", TEN)
    office.run()
    del office.app.tasks["buy"]
    options = {"lock_name": "events", "lock_args": "event", "lock_idempotency_key": "order.id"}

    @office.app.task(base=SingletonTask, name="buy", shared=False, lazy=False, **options)
    def buy(event, order, extras=(), session=object()): ...  # noqa: B008

    assert buy.delay("gig", TEN).result == TEN
    assert buy.delay(order=TEN, event="gig", extras=[]).result == TEN
    assert buy.delay("gig", TEN, ["programme"]).state == "REVOKED"


def test_the_record_of_an_earlier_release_counts_as_equal(office):
    first = office.buy.delay("gig", TEN)
    office.run()
    (record,) = office.call_keys()
    office.store.run_operation('-- KEYS  key\nredis.call("HSET", key, "arguments", "")', record)

    result = office.buy.delay("gig", MORE)
    office.run_all()

    assert result.result == first.result
