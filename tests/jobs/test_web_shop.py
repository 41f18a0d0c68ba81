"""``examples/web_shop`` over HTTP, judged by its answers and by its database."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier
from urllib.parse import urlsplit

import psutil
import pytest

from celery_singleton_lock import locks
from support.jobs.web_shop import CANCELLATIONS_PATH, HTML, OPEN, ORDERS_PATH, web_shop
from support.pages import ROOT
from support.waiting import DEADLINE, wait_until
from support.worker.tiers import IN_CI, SLOW, row


@pytest.fixture
def shop():
    with web_shop() as shop:
        yield shop


@pytest.mark.parametrize("count", [row(IN_CI, 200), row(SLOW, 2000)])
def test_a_rush_of_double_clicks_buys_ten_tickets_despite_a_kill_and_cancels(shop, count):
    # Given buyers who all click twice, with the same key. Every fifth cancels at once
    buyers = [f"buyer {number}" for number in range(count)]
    cancelling = buyers[::5]
    together = Barrier(400)

    def click(buyer):
        together.wait(DEADLINE)
        answer = shop.click(buyer)
        return answer, shop.cancel(buyer) if buyer in cancelling else None

    # When a pool process is killed during the first payment
    with ThreadPoolExecutor(together.parties) as pool, shop.payments_hang():
        futures = [(buyer, pool.submit(click, buyer)) for buyer in buyers for _ in range(2)]
        (killed,) = wait_until(shop.payments, "a payment has begun")
        wait_until(lambda: shop.sql("SELECT 1 FROM orders WHERE status = 'cancelled'"), "a cancel")
        wait_until(lambda: shop.count_sent() >= 50, "many orders are sent")
        assert shop.payments() == [killed]  # although the worker has a second process
        os.kill(killed.pid, signal.SIGKILL)
    wait_until(lambda: not shop.sql("SELECT 1 FROM orders WHERE status IN (?, ?)", *OPEN), "done")

    # Then
    rows = shop.sql("SELECT buyer, status, ticket FROM orders")
    outcomes = {buyer: (status, ticket) for buyer, status, ticket in rows}
    tickets = {buyer: ticket for buyer, status, ticket in rows if status == "sold"}
    assert len(rows) == count
    assert sorted(tickets.values()) == [*range(1, 11)]
    assert {status for _, status, _ in rows} == {"sold", "sold out", "cancelled"}
    assert sorted(payment.buyer for payment in shop.payments()) == sorted([*tickets, killed.buyer])
    for buyer, future in futures:
        answer, cancel = future.result()
        status, _ = outcomes[buyer]
        assert shop.outcome(answer) == outcomes[buyer]
        assert answer.body["status"] in (*OPEN, status)
        assert answer.code == (202 if answer.body["status"] in OPEN else 200)
        assert (status == "cancelled") == bool(cancel and cancel.code == 200)


def test_any_failure_is_shown_as_failed_and_the_ticket_goes_to_the_next_buyer(shop):
    assert shop.outcome(shop.click("refused")) == ("failed", None)
    assert shop.outcome(shop.click("Ann", card="declined")) == ("failed", None)
    assert shop.outcome(shop.click("Ann", card="declined")) == ("failed", None)  # the same key
    assert shop.outcome(shop.click("Bob")) == ("sold", 1)
    assert shop.outcome(shop.click("Ann", "order-2")) == ("sold", 2)


def test_the_same_key_with_another_order_gets_422_and_changes_nothing(shop):
    with shop.lock:
        first = shop.click("Ann")
        while_open = [shop.click("Ann", card="declined"), shop.cancel("Ann", card="declined")]
    assert shop.outcome(first) == ("sold", 1)
    afterwards = shop.click("Ann", card="declined")
    shop.sql("UPDATE orders SET event = 'opera'")
    for_another_event = shop.click("Ann")

    for answer in *while_open, afterwards, for_another_event:
        assert answer.code == 422
        assert "belongs to another order" in answer.body["detail"]
    assert shop.count_sent() == 1


def test_a_cancellation_that_overtakes_its_order_still_cancels_it(shop):
    cancel = shop.cancel("Ann")
    click = shop.click("Ann")

    assert (cancel.code, cancel.body["status"]) == (200, "cancelled")
    assert click == cancel
    assert shop.count_sent() == 0


def test_an_order_that_is_sent_again_ends_with_its_first_message_and_stays_cancelled(shop):
    # Given two orders that have waited for over a minute, and were sent again behind a third
    with shop.lock:
        first = [shop.click("Ann"), shop.click("Bob")]
        assert [shop.click("Ann"), shop.click("Bob")] == first
        assert shop.count_sent() == 2
        between = shop.click("Eve")
        wait_until(lambda: sum(each.waiting for each in locks(shop.app)) == 3, "all are in line")
        assert shop.redis.delete(*shop.redis.keys("*:first:*"))  # as their reservations expire
        assert [shop.click("Ann"), shop.click("Bob")] == first
        assert shop.count_sent() == 5

        # When one is cancelled
        assert shop.cancel("Ann").code == 200

    # Then
    assert [shop.outcome(click)[0] for click in (*first, between)] == ["cancelled", "sold", "sold"]
    assert shop.click("Ann").body["status"] == "cancelled"
    assert shop.outcome(shop.click("Last")) == ("sold", 3)
    assert sorted(payment.buyer for payment in shop.payments()) == ["Bob", "Eve", "Last"]


def test_sending_again_finishes_an_order_whose_message_was_lost(shop):
    for buyer, status, ticket in ("Ann", "waiting", None), ("Bob", "running", 7):
        values = buyer, buyer, status, ticket
        shop.sql("INSERT INTO orders VALUES (?, ?, 'order-1', 'concert', 'valid', ?, ?)", *values)

    assert shop.outcome(shop.click("Ann")) == ("sold", 1)
    assert shop.outcome(shop.click("Bob")) == ("sold", 7)


def test_a_running_order_cannot_be_cancelled_and_keeps_the_last_ticket_after_a_kill(shop):
    for number in range(9):
        shop.outcome(shop.click(f"buyer {number}"))

    with shop.payments_hang():
        click = shop.click("Ann")
        (paying,) = wait_until(lambda: shop.payments()[9:], "her payment has begun")
        later = shop.click("Bob")
        too_late = shop.cancel("Ann")
        os.kill(paying.pid, signal.SIGKILL)

    assert (too_late.code, too_late.body["status"]) == (409, "running")
    assert too_late.body["ticket"] is None
    assert later.body["status"] == "waiting"  # her payment might have failed
    assert [shop.outcome(click), shop.outcome(later)] == [("sold", 10), ("sold out", None)]


def test_once_sold_out_new_buyers_hear_so_at_once_and_the_others_keep_their_tickets(shop):
    tickets = [shop.outcome(shop.click(f"buyer {number}")) for number in range(10)]

    with ThreadPoolExecutor(16) as pool:
        answers = list(pool.map(shop.click, [f"buyer {n // 2}" for n in range(100)]))

    seen = [(answer.body["status"], answer.body["ticket"]) for answer in answers]
    assert seen[::2] == seen[1::2] == tickets + [("sold out", None)] * 40
    assert shop.count_sent() == 10


def test_bad_requests_get_a_reason_and_odd_names_stay_text(shop):
    ann = {"buyer": "Ann"}
    names = "", " \t", "\x1f", "\ud800", "x" * 101, None, 7, float("nan"), ["Ann"]
    bad = [({"buyer": name}, "k") for name in names]
    bad += [(ann, key) for key in (None, "", "\xa0", "k" * 101)]
    bad += [(body, "k") for body in (b"", b"{", b"\xff", [], {}, {**ann, "card": "x"})]

    for body, key in bad:
        for path in ORDERS_PATH, CANCELLATIONS_PATH:
            answer = shop.ask("POST", path, body, key)
            assert answer.code in (400, 422), (path, body, key)
            assert isinstance(answer.body["detail"], str)
    for path in "/events/x/orders", "/events/x/cancellations":
        assert shop.ask("POST", path, ann, "k").code == 404
    assert shop.ask("GET", "/orders/x").code == 404
    assert shop.sql("SELECT * FROM orders") == []

    for name in HTML, "'); DROP TABLE orders; --", "a\0b", "😀":
        click = shop.click(name)
        assert (shop.outcome(click)[0], shop.show(click)["buyer"]) == ("sold", name)


@SLOW
def test_a_broker_that_hangs_holds_up_no_other_request_and_one_that_is_down_gives_503(shop):
    first = shop.click("Ann")
    shop.outcome(first)
    server = psutil.Process(shop.redis.info("server")["process_id"])

    server.suspend()
    buyers = [f"buyer {number}" for number in range(50)]  # FastAPI has 40 threads for its views
    with ThreadPoolExecutor(len(buyers)) as pool:
        hanging = [pool.submit(shop.click, buyer) for buyer in buyers]
        try:
            wait_until(lambda: len(shop.sql("SELECT 1 FROM orders")) == 51, "all are saved")
            assert shop.show(first)["status"] == "sold"
            assert shop.cancel("buyer 0").body["status"] == "cancelled"
            assert not any(click.done() for click in hanging)
        finally:
            server.kill()

    assert {click.result().code for click in hanging} == {503}
    assert shop.click("Bob").code == 503
    assert shop.cancel("Bob").body["status"] == "cancelled"


def test_a_shop_whose_first_order_finds_redis_down_gives_503_and_lets_the_buyer_cancel(shop):
    with shop.redis_is_down():
        click = shop.click("Ann")
        cancel = shop.cancel("Ann")

    assert (click.code, cancel.code) == (503, 200)
    assert shop.click("Ann").body["status"] == "cancelled"


def test_the_shop_listens_only_on_loopback_and_names_a_port_that_is_taken(shop):
    processes = [shop.launcher, *shop.launcher.children(recursive=True)]
    sockets = [each for process in processes for each in process.net_connections()]
    port = urlsplit(shop.url).port

    second = subprocess.run(
        [sys.executable, "-m", "web_shop", f"--port={port}"],
        cwd=ROOT / "examples",
        capture_output=True,
        text=True,
        timeout=DEADLINE,
        check=False,
    )

    assert {each.laddr.ip for each in sockets if each.status == "LISTEN"} == {"127.0.0.1"}
    assert second.returncode == 2
    assert f"cannot listen on port {port}" in second.stderr
