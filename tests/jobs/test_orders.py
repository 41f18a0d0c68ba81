"""The recipes of "Orders and webhooks", judged by the shop's database and by what buyers see."""

from __future__ import annotations

import ast

import pytest

from pages import ROOT, blocks
from tiers import IN_CI, SLOW, row
from waiting import DEADLINE, wait_until

GUIDE = ROOT / "docs" / "how-to" / "orders-and-webhooks.md"
EVENTS = "concert", "opera", "festival"

#: It has no unique row, and reads and writes the stock in two steps. So only the lock protects it.
OWN_CODE = """
import os
import signal

import redis

database = redis.Redis.from_url(app.conf.database_url, decode_responses=True)


def begin(name):
    while not database.exists("open"):
        time.sleep(0.01)
    if database.srem("to be killed", name):
        os.kill(os.getpid(), signal.SIGKILL)
    if database.srem("to fail", name):
        raise ConnectionError


def issue_ticket(event, buyer, order_id):
    begin(buyer)
    left = int(database.hget("stock", event))
    if not left:
        return "sold out"
    time.sleep(0.002)
    database.hset("stock", event, left - 1)
    return f"{event}, seat {database.rpush(event, buyer)}"


def book_payment(event_id):
    begin(event_id)
    database.rpush("payments", event_id)
"""


def recipe_in(page):
    """The decorator and the parameters of a page's ``buy_ticket``."""
    (text,) = (block.text for block in blocks(page) if "def buy_ticket(" in block.text)
    (task,) = (node for node in ast.parse(text).body if getattr(node, "name", "") == "buy_ticket")
    return [ast.unparse(node) for node in (*task.decorator_list, task.args)]


def test_the_readme_has_the_recipe_of_the_guide():
    assert recipe_in(ROOT / "README.md") == recipe_in(GUIDE)


@pytest.mark.parametrize(
    ("broker", "count"),
    [row(IN_CI, "redis", 200), row(SLOW, "redis", 2000), row(SLOW, "rabbitmq", 2000)],
)
def test_buyers_who_click_twice_get_one_ticket_and_see_one_order(open_shop, count):
    # Given tickets for three in four buyers, and pool processes that are killed before their sale
    shop = open_shop(GUIDE, OWN_CODE)
    database = shop.database
    buyers = range(count)
    tickets = count // 4
    database.hset("stock", mapping=dict.fromkeys(EVENTS, tickets))
    database.sadd("to be killed", 0, 10, count // 2)
    clicks = {buyer: [] for buyer in buyers}

    def click(buyer):
        clicks[buyer].append(shop.buy_ticket.delay(EVENTS[buyer % 3], buyer, f"order-{buyer}"))

    # When each clicks again: at once, when the lines are full, as they move, or after the order
    for buyer in buyers:
        click(buyer)
        if buyer % 4 == 0:
            click(buyer)
    for buyer in buyers[1::4]:
        click(buyer)
    database.set("open", 1)
    for buyer in buyers[2::4]:
        click(buyer)
    for buyer in buyers[3::4]:
        shop.outcome(clicks[buyer][0], DEADLINE)
        click(buyer)
    seen = {buyer: {shop.outcome(each, DEADLINE) for each in clicks[buyer]} for buyer in buyers}

    # Then
    seats = {buyer: set() for buyer in buyers}
    for event in EVENTS:
        assert database.llen(event) == tickets
        for number, buyer in enumerate(database.lrange(event, 0, -1), 1):
            seats[int(buyer)].add(f"{event}, seat {number}")
    assert [buyer for buyer in buyers if len(seats[buyer]) > 1] == []
    assert seen == {buyer: seats[buyer] or {"sold out"} for buyer in buyers}
    assert [buyer for buyer in buyers if buyer % 4 < 2 and not clicks[buyer][1].is_duplicate] == []
    assert not database.exists("to be killed")


def test_each_webhook_is_booked_once_although_it_is_repeated_fails_or_is_killed(open_shop):
    shop = open_shop(GUIDE, OWN_CODE)
    database = shop.database
    events = [f"evt_{number:02}" for number in range(30)]
    database.sadd("to fail", *events[::3])
    database.sadd("to be killed", events[1])

    for _ in ("while the first delivery runs", "after it"):
        deliveries = [shop.handle_webhook.delay(event) for event in events for _ in range(3)]
        database.set("open", 1)
        for delivery in deliveries:
            wait_until(delivery.ready, "the delivery has ended")

        assert sorted(database.lrange("payments", 0, -1)) == events
    assert not database.exists("to fail", "to be killed")
