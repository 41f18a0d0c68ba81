"""``examples/web_shop`` over HTTP and in a browser, judged by its answers and by its database."""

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
from support.jobs.web_shop import OPEN, ORDERS_PATH, web_shop
from support.pages import ROOT
from support.started.browser import browser_or_skip
from support.waiting import DEADLINE, wait_until
from support.worker.tiers import IN_CI, SLOW, row

in_browser = pytest.mark.nightly(part="browser")
HTML = "<img src=x onerror=\"document.title='x'\"> & Zoë"
FAIL_ONE_CANCEL = """
const realFetch = fetch;
fetch = (url, options) => {
  if (options?.method !== "DELETE") return realFetch(url, options);
  fetch = realFetch;
  return Promise.reject();
};
"""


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
        return answer, shop.cancel(answer) if buyer in cancelling else None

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
    assert shop.outcome(shop.click("Ann")) == ("failed", None)  # the same key
    assert shop.outcome(shop.click("Bob")) == ("sold", 1)
    assert shop.outcome(shop.click("Ann", "order-2")) == ("sold", 2)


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
        assert shop.cancel(first[0]).code == 200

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
        too_late = shop.cancel(click)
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
        answer = shop.ask("POST", ORDERS_PATH, body, key)
        assert answer.code in (400, 422), (body, key)
        assert isinstance(answer.body["detail"], str)
    for method, path in ("POST", "/events/x/orders"), ("GET", "/orders/x"), ("DELETE", "/orders/x"):
        assert shop.ask(method, path, ann, "k").code == 404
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
    with ThreadPoolExecutor() as pool:
        hanging = pool.submit(shop.click, "Bob")
        wait_until(lambda: shop.sql("SELECT 1 FROM orders WHERE buyer = 'Bob'"), "it is saved")
        assert shop.show(first)["status"] == "sold"
        assert not hanging.done()
        server.kill()

    assert [hanging.result().code, shop.click("Bob").code] == [503, 503]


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


class Page:
    def __init__(self, browser, shop):
        self.browser = browser
        browser.get(shop.url)

    def __getitem__(self, name):
        return self.browser.find_element("id", name)

    def buy(self, name):
        self["buyer"].clear()
        self["buyer"].send_keys(name)
        self["buy"].click()
        self["buy"].click()

    def shows(self, text, where="status"):
        wait_until(lambda: self[where].text == text, f"the page says {text!r}")


@pytest.fixture
def page(shop):
    with browser_or_skip() as browser:
        yield Page(browser, shop)


@in_browser
def test_chromium_buys_one_ticket_with_a_double_click_and_a_reload(shop, page):
    with shop.lock:
        page.buy(HTML)
        page.shows("Waiting in line …")
        page.browser.refresh()
        page.shows("Waiting in line …")

    page.shows(f"Ticket 1 is yours, {HTML}.")
    page.shows("9 of 10 left", "stock")
    assert page.browser.title == "Ticket shop"
    assert shop.sql("SELECT buyer FROM orders") == [(HTML,)]


@in_browser
def test_the_page_shows_a_cancel_a_running_order_an_error_and_sold_out(shop, page):
    with shop.lock:
        page.buy("Ann")
        page.shows("Waiting in line …")
        page.browser.execute_script(FAIL_ONE_CANCEL)
        page["cancel"].click()
        page.shows("Cancelled. You were not charged.")

    with shop.payments_hang():
        page["again"].click()
        page["card"].send_keys("is declined")
        page.buy("Bob")
        page.shows("Taking your payment …")
        assert not page["cancel"].is_displayed()
    page.shows("The payment failed. You were not charged.")

    for number in range(10):
        shop.outcome(shop.click(f"buyer {number}"))
    page["again"].click()
    page.buy("Eve")
    page.shows("Sold out. You were not charged.")


@in_browser
def test_after_a_minute_the_page_sends_a_lost_order_again_with_its_key(shop, page):
    # Given an order that is saved, and that the page has last sent just now, but has no message
    shop.sql("INSERT INTO orders VALUES ('r', 'Ann', 'k', 'concert', 'valid', 'waiting', NULL)")
    page.browser.execute_script(
        "order = {reference: 'r', buyer: 'Ann', key: 'k', card: 'valid', status: 'sending'};"
        "order.sentAt = Date.now()"
    )
    page.shows("Waiting in line …")

    page.browser.execute_script("const now = Date.now; Date.now = () => now() + 61_000")

    page.shows("Ticket 1 is yours, Ann.")
    assert shop.sql("SELECT id FROM orders") == [("k",)]
