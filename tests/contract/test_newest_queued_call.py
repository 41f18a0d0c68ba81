"""A call is dropped for the newest queued call of its lock, however far the others have come."""

from __future__ import annotations

import pytest
from celery import group

from celery_singleton_lock import locks
from celery_singleton_lock.testing import held

pytestmark = pytest.mark.quick

ONE_AHEAD = {"lock_scope": "one_queued_one_running"}
UNIQUE = {"lock_scope": "one_in_total", "lock_args": None, "on_conflict": None}
#: Options that drop a call only for the newest one, and whether each price has a task of its own.
SHOPS = {
    "one ahead": (ONE_AHEAD, False),
    "one ahead, several tasks": (ONE_AHEAD, True),
    "unique, several tasks": (UNIQUE, True),
}
#: Ways to send a call that reserve nothing, so that only the line shows it.
UNRESERVED = {
    "own id": lambda call: call.apply_async(task_id="own"),
    "in a group": lambda call: group(call).delay(),
    "by name": lambda call: call.app.send_task(call.task, call.args),
}


class Shop:
    """Has three different calls for one lock, which set the prices 10, 11 and 12."""

    def __init__(self, box_office, options, has_task_for_each):
        self.office = office = box_office(**options)
        self.calls = {price: office.buy.s("gig", price) for price in (10, 11, 12)}
        if has_task_for_each:
            for price in self.calls:
                self.calls[price] = office.define(f"set {price}", **options).s("gig", 0)
        self.lock = office.buy.lock("gig", 0)

    def send(self, price):
        return self.calls[price].delay()

    def deliver(self, *positions):
        """Deliver these messages of the queue in this order, so that each takes a place in line."""
        messages = [self.office.take() for _ in range(self.office.queued())]
        for position in positions:
            self.office.run_in_other_slot(messages[position])
        assert locks(self.office.app).status(self.lock.key).waiting == len(positions)


@pytest.fixture(params=SHOPS)
def shop(request, box_office):
    return Shop(box_office, *SHOPS[request.param])


@pytest.mark.parametrize("in_line", range(4))
def test_older_calls_that_join_the_line_later_do_not_make_it_run_twice(shop, in_line):
    with held(shop.lock):
        *_, newest = map(shop.send, (10, 11, 12))
        shop.deliver(*range(in_line))

        assert shop.send(12).id == newest.id


@pytest.mark.parametrize("store_setup", ["memory", "redis"], indirect=True)
def test_nor_does_an_older_call_that_was_sent_again(shop, let_time_pass):
    shop.send(10)
    shop.office.take()
    let_time_pass(61)
    assert shop.send(10).is_duplicate
    with held(shop.lock):
        newest = shop.send(12)
        shop.deliver(0)

        assert shop.send(12).id == newest.id


def test_it_runs_again_if_it_has_overtaken_an_older_call(shop):
    with held(shop.lock):
        shop.send(10)
        shop.send(12)
        shop.deliver(1, 0)

        assert not shop.send(12).is_duplicate


@pytest.mark.parametrize("way", UNRESERVED)
@pytest.mark.parametrize("in_line", [(0, 1), (1,)], ids=["both", "only that"])
def test_it_runs_again_after_a_call_that_only_the_line_shows(shop, way, in_line):
    with held(shop.lock):
        shop.send(10)
        UNRESERVED[way](shop.calls[12])
        shop.deliver(*in_line)

        assert not shop.send(10).is_duplicate
