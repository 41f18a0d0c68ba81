"""The recipes of "Orders and webhooks", judged by the shop's database and by what buyers see."""

from __future__ import annotations

import ast
from collections import Counter, defaultdict
from functools import partial

import pytest

from celery_singleton_lock import DuplicateTaskError, locks
from support.pages import ROOT, blocks
from support.waiting import DEADLINE, wait_until
from support.worker.tiers import IN_CI, SLOW, row

GUIDE = ROOT / "docs" / "how-to" / "orders-and-webhooks.md"
EVENTS = "concert", "opera", "festival"

#: It has no unique row, and reads and writes the stock in two steps. So only the lock protects it.
OWN_CODE = """
import os
import signal

import redis
from celery import current_task

database = redis.Redis.from_url(app.conf.database_url, decode_responses=True)


def begin(name):
    database.sadd("begun", name)
    while not database.sismember("may end", name):
        time.sleep(0.01)
    if database.srem("to be killed", name):
        os.kill(os.getpid(), signal.SIGKILL)
    if database.srem("to fail", name):
        raise ConnectionError
    if database.srem("to retry", name):
        raise current_task.retry(countdown=0.1)


def issue_ticket(event, buyer, order_id, details):
    begin(buyer)
    left = int(database.hget("stock", event))
    if not left:
        return "sold out"
    time.sleep(0.002)
    database.hset("stock", event, left - 1)
    return f"{event}, seat {database.rpush(event, buyer)}"


def book_payment(event_id, payload):
    begin(event_id)
    database.rpush("payments", event_id)
    return [event_id, payload]
"""


def recipe_in(page):
    """The decorator and the parameters of a page's ``buy_ticket``."""
    (text,) = (block.text for block in blocks(page) if "def buy_ticket(" in block.text)
    (task,) = (node for node in ast.parse(text).body if getattr(node, "name", "") == "buy_ticket")
    return [ast.unparse(node) for node in (*task.decorator_list, task.args)]


def add_parameter(text):
    assert "details=None)" in text
    return text.replace("details=None)", "details=None, notify=True)")


def test_the_readme_has_the_recipe_of_the_guide():
    assert recipe_in(ROOT / "README.md") == recipe_in(GUIDE)


@pytest.mark.parametrize(
    ("broker", "count"),
    [row(IN_CI, "redis", 200), row(SLOW, "redis", 2000), row(SLOW, "rabbitmq", 2000)],
)
def test_each_buyer_gets_one_ticket_and_sees_it_with_every_click(open_shop, count):
    # Given a ticket for each buyer, orders that retry, and pool processes that are killed
    shop = open_shop(GUIDE, OWN_CODE)
    database = shop.database
    buyers = range(count)
    latecomers = range(count, count + 30)
    database.hset("stock", mapping=Counter(EVENTS[buyer % 3] for buyer in buyers))
    database.sadd("to be killed", 0, 10, count - 10)
    database.sadd("to retry", *buyers[::7])
    clicks = defaultdict(list)

    def click(shop, buyers):
        for buyer in buyers:  # all have the same order id
            order = EVENTS[buyer % 3], buyer, "order-1", "aisle"
            clicks[buyer].append(shop.buy_ticket.delay(*order))

    def answers():
        return {buyer: {each.get(timeout=DEADLINE) for each in clicks[buyer]} for buyer in clicks}

    # When they click while the lines stand, as they move, and on both sides of a deploy
    early = buyers[: count // 2]
    database.sadd("may end", *early)
    click(shop, sorted([*early] * 2))
    answers()
    click(shop, sorted([*buyers] * 2))
    new_shop = open_shop(GUIDE, OWN_CODE, add_parameter, names=("new", "newer"))
    click(new_shop, buyers)
    for worker in shop.workers:
        worker.kill("SIGTERM")
    database.sadd("may end", *buyers, *latecomers)
    click(new_shop, buyers)
    answers()
    click(new_shop, [*buyers, *latecomers])

    # Then
    seats = defaultdict(set)
    for event in EVENTS:
        for number, buyer in enumerate(database.lrange(event, 0, -1), 1):
            seats[int(buyer)].add(f"{event}, seat {number}")
    assert [buyer for buyer in buyers if len(seats[buyer]) != 1] == []
    assert answers() == seats | {buyer: {"sold out"} for buyer in latecomers}
    assert [buyer for buyer in buyers if not clicks[buyer][-1].is_duplicate] == []
    assert not database.exists("to be killed", "to retry")


BY_FIELDS = """
from types import SimpleNamespace

app.conf.accept_content = ["json", "pickle"]


class Counted(SingletonTask):
    def before_start(self, *args):
        database.incr("entered")
        super().before_start(*args)


@app.task(base=Counted, lock_args="order.event", lock_idempotency_key=("order.buyer", "order.id"))
def buy_order(order):
    fields = order if isinstance(order, dict) else vars(order)
    return issue_ticket(fields["event"], fields["buyer"], fields["id"], None)
"""


@pytest.mark.by_version
def test_orders_with_fields_share_a_line_as_dicts_and_objects_and_use_no_process_in_it(
    open_shop, monkeypatch
):
    monkeypatch.setenv("C_FORCE_ROOT", "1")  # as root, a worker refuses pickle
    shop = open_shop(GUIDE, OWN_CODE + BY_FIELDS)
    buyers = range(100)
    shop.database.hset("stock", "concert", 10)
    clicks = defaultdict(list)

    for buyer in buyers:
        order = {"event": "concert", "buyer": buyer, "id": "order-1"}
        ways = [("json", order), ("pickle", shop.SimpleNamespace(**order))]
        for serializer, sent in [ways[buyer % 2]] * 2:
            clicks[buyer].append(shop.buy_order.apply_async((sent,), serializer=serializer))
    wait_until(lambda: sum(each.waiting for each in locks(shop.app)) == 99, "the others wait")
    shop.database.sadd("may end", *buyers)

    answers = [{click.get(timeout=DEADLINE) for click in clicks[buyer]} for buyer in buyers]
    assert Counter(map(frozenset, answers)) == {
        frozenset({"sold out"}): 90,
        **{frozenset({f"concert, seat {number}"}): 1 for number in range(1, 11)},
    }
    assert int(shop.database.get("entered")) < 1.5 * len(buyers)  # with a callable, nearly twice


def test_each_webhook_is_booked_once_although_it_is_repeated_fails_or_is_killed(open_shop):
    shop = open_shop(GUIDE, OWN_CODE)
    database = shop.database
    events = [f"evt_{number:03}" for number in range(200)]
    failing = events[::10]
    database.sadd("to fail", *failing)
    database.sadd("to be killed", events[1])
    deliveries = defaultdict(list)

    def deliver(event):
        payload = {"attempt": len(deliveries[event])}
        deliveries[event].append(shop.handle_webhook.delay(event, payload))

    # A failing event is delivered only once, or twice more during its first run.
    for event in events:
        deliver(event)
        if event in failing[::2]:
            wait_until(partial(database.sismember, "begun", event), "it is running")
            deliver(event)
        if event not in failing[1::2]:
            deliver(event)
        database.sadd("may end", event)
    for event in events:
        deliveries[event][0].get(timeout=DEADLINE, propagate=False)
        if event not in failing:
            deliver(event)

    for event in events:
        answers = [each.get(timeout=DEADLINE, propagate=False) for each in deliveries[event]]
        (booking,) = (answer for answer in answers if not isinstance(answer, DuplicateTaskError))
        assert booking[0] == event
    assert sorted(database.lrange("payments", 0, -1)) == events
    assert not database.exists("to fail", "to be killed")
