"""A queued order keeps out its own duplicates, and no other call (R15)."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from functools import partial
from unittest.mock import patch

import pytest
from celery.worker import state as worker_state

from celery_singleton_lock import StoreError
from celery_singleton_lock.testing import held
from support.contract.scope_fleet import dies
from support.jobs.manual_recipes import RECIPES

pytestmark = pytest.mark.quick


@pytest.fixture
def new_office(box_office):
    return partial(box_office, **RECIPES["order"])


@pytest.fixture
def office(new_office):
    return new_office()


def is_another_buyer_served(office):
    result = office.buy.delay("gig", "Cy's")
    office.run()
    return result.successful()


def reservations(office):
    return [key for key in office.call_keys() if ":first:" in key]


@pytest.mark.parametrize("options", [{}, {"countdown": 600}, {"expires": 600}])
def test_an_order_whose_message_is_late_holds_up_no_other(office, options):
    first = office.buy.apply_async(("gig", "Bob's"), **options)
    late = office.take()

    assert office.buy.holder("gig", 0) is None
    assert is_another_buyer_served(office)
    assert office.buy.apply_async(("gig", "Bob's"), **options).id == first.id
    office.run(late)
    assert first.successful()
    assert reservations(office) == []


def test_nor_does_one_whose_arguments_cannot_be_compared(new_office):
    office = new_office({"accept_content": ["json", "pickle"]})

    office.buy.apply_async(("gig", object()), serializer="pickle")

    assert office.queued() == 1
    assert office.buy.holder("gig", 0) is None


@pytest.mark.parametrize("weakness", [{"expires": 600}, {"ignore_result": True}])
@pytest.mark.parametrize("is_held", [False, True])
def test_an_order_that_the_first_cannot_cover_keeps_out_its_duplicates(office, weakness, is_held):
    with held(office.buy.lock("gig", 0)) if is_held else nullcontext():
        weak = office.buy.apply_async(("gig", "Bob's"), **weakness)
        with ThreadPoolExecutor(8) as threads:
            (task_id,) = set(threads.map(lambda _: office.buy.delay("gig", "Bob's").id, range(8)))
    assert office.queued() == 2
    assert office.buy.holder("gig", 0) is None

    worker_state.revoked.add(weak.id)
    office.run()

    assert office.buy.delay("gig", "Bob's").id == task_id
    office.run_all()
    assert (office.ran, reservations(office)) == (["Bob's"], [])


@pytest.mark.parametrize("args", [None, ("gig", "other")])
@pytest.mark.parametrize("setting", [None, "release", "hold"])
@pytest.mark.parametrize("own", [None, "release", "hold"])
def test_a_retry_lets_others_in_only_if_the_task_itself_says_so(new_office, own, setting, args):
    office = new_office({"singleton_lock_on_retry": setting}, lock_on_retry=own)
    office.script = [lambda task: task.retry(args)]
    first = office.buy.delay("gig", "Bob's")
    office.run()
    retry = office.take()

    assert is_another_buyer_served(office) == (own == "release")
    assert office.buy.delay(*args or ("gig", "Bob's")).id == first.id
    office.run(retry)
    assert first.successful()
    assert first.id not in [office.store.holder(key).task_id for key in reservations(office)]


@pytest.mark.parametrize("lock_args", ["event", lambda event, order: event])
def test_an_order_whose_process_is_killed_leaves_the_lock_until_it_returns(new_office, lock_args):
    office = new_office(lock_args=lock_args)
    office.script = [dies]
    first = office.buy.delay("gig", "Bob's")
    request = office.run()

    office.report_death(request)

    assert office.buy.holder("gig", 0) is None
    assert office.buy.delay("gig", "Bob's").id == first.id


def test_an_order_frees_a_reservation_whose_reply_was_lost(office):
    reserve = office.store.reserve

    def lose_reply(*args):
        reserve(*args)
        raise StoreError("the reply was lost")

    with patch.object(office.store, "reserve", lose_reply):
        office.buy.delay("gig", "Bob's")
    assert reservations(office)

    office.run()

    assert reservations(office) == []
