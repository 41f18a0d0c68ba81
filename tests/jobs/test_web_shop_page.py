"""The page of ``examples/web_shop`` in Chromium, judged by what a buyer sees and is charged."""

from __future__ import annotations

import json
import os

import pytest

from support.jobs.web_shop import CANCELLATIONS_PATH, HTML, ORDERS_PATH, web_shop
from support.jobs.web_shop_page import Page
from support.started import browser as chromium
from support.waiting import wait_until

pytestmark = pytest.mark.nightly(part="browser")

SENDING = "Sending your order …"
WAITING = "Waiting in line …"
PAYING = "Taking your payment …"
SOLD = "Ticket 1 is yours, Ann."
CANCELLED = "Cancelled. You were not charged."
UNKNOWN = "The shop no longer knows this order."
UNAVAILABLE = "The shop is not available. Trying again …"
STOCK_PATH = "/events/concert"
STATUS_PATH = "/orders/.*"
FAULTS = "hangs", "fails", "gets a proxy's page", "gets an error", "gets a gateway's 404"


@pytest.fixture
def shop():
    with web_shop() as shop:
        yield shop


@pytest.fixture
def page(shop):
    with chromium.browser_or_skip() as browser:
        yield Page(browser, shop.url)


def charged(shop):
    return [payment.buyer for payment in shop.payments()]


def test_a_double_click_and_a_reload_buy_one_ticket_and_markup_stays_text(shop, page):
    with shop.lock:
        page.buy(HTML)
        page.shows(WAITING)
        page.browser.refresh()
        page.shows(WAITING)

    page.shows(f"Ticket 1 is yours, {HTML}.")
    page.shows("9 of 10 left", "stock")
    page["again"].click()
    page.shows(f"Ticket 1 is yours, {HTML}.", "tickets")
    assert page.browser.title == "Ticket shop"
    assert shop.sql("SELECT buyer FROM orders") == [(HTML,)]


def test_the_page_shows_a_refusal_a_failed_payment_and_sold_out(shop, page):
    page.run("document.getElementById('buyer').value = '\\x1f'")  # blank only for Python
    page["buy"].click()
    page.shows("The shop refused your order (buyer: Value error, it must not be blank).")

    with shop.payments_hang():
        page["again"].click()
        page["card"].send_keys("is declined")
        page.buy("Bob")
        page.shows(PAYING)
        page["cancel"].click()
        page["again"].click()
        assert page["status"].text == PAYING
    page.shows("The payment failed. You were not charged.")

    for number in range(10):
        shop.outcome(shop.click(f"buyer {number}"))
    page["again"].click()
    page.buy("Eve")
    page.shows("Sold out. You were not charged.")


def test_buy_works_over_plain_http(shop, monkeypatch):
    # Given a host name for the shop, because browsers trust 127.0.0.1 as if it had TLS
    rules = "--host-resolver-rules="
    flags = [flag.replace(rules, f"{rules}MAP shop.test 127.0.0.1, ") for flag in chromium._FLAGS]
    monkeypatch.setattr(chromium, "_FLAGS", flags)
    monkeypatch.setenv("no_proxy", f"{os.environ['no_proxy']},shop.test")

    with chromium.browser_or_skip() as browser:
        page = Page(browser, shop.url.replace("127.0.0.1", "shop.test"))
        assert page.run("return isSecureContext") is False
        page.buy("Ann")

        page.shows(SOLD)


# ---- Coming back


def test_a_buyer_who_closes_the_tab_during_the_payment_finds_the_order_and_pays_once(shop, page):
    with shop.payments_hang():
        page.buy("Ann")
        page.shows(PAYING)
        page.close_and_come_back()
        page.shows(PAYING)
        page["buy"].click()
    page.shows(SOLD)

    page.close_and_come_back()
    page.shows(SOLD)
    page["buy"].click()

    assert page["status"].text == SOLD
    assert charged(shop) == ["Ann"]


@pytest.mark.parametrize("fault", ["hangs", "loses its answer"])
def test_a_tab_that_is_closed_before_buy_was_answered_buys_one_ticket(shop, page, fault):
    page.break_requests(ORDERS_PATH, fault)
    page.buy("Ann")
    page.wait_for_broken_request()
    assert page["status"].text == SENDING

    page.close_and_come_back()

    page.shows(SOLD)
    assert charged(shop) == ["Ann"]


def test_tickets_outlast_a_double_click_on_new_order_and_a_closed_tab(shop, page):
    for number, buyer in enumerate(["Ann", "Bob"], start=1):
        page.buy(buyer)
        page.shows(f"Ticket {number} is yours, {buyer}.")
        page.double_click("again")

    page.close_and_come_back()

    page.shows(f"{SOLD}\nTicket 2 is yours, Bob.", "tickets")
    assert not page["order"].is_displayed()
    assert charged(shop) == ["Ann", "Bob"]


def test_two_tabs_share_one_order_and_its_cancellation(shop, page):
    first = page.browser.current_window_handle
    second = page.open_tab()

    with shop.lock:
        page.buy("Ann")
        page.browser.switch_to.window(first)
        page.shows(WAITING)
        page["buy"].click()
        page["cancel"].click()
        page.browser.switch_to.window(second)
        page.shows(CANCELLED)

    assert shop.sql("SELECT buyer, status FROM orders") == [("Ann", "cancelled")]


def test_a_tab_that_has_slept_neither_buys_again_nor_overwrites_the_ticket(shop, page):
    sleeping = page.browser.current_window_handle
    page["buyer"].send_keys("Ann")
    page.run("window.stopped = 0; setTimeout = () => stopped++")
    wait_until(lambda: page.run("return stopped") == 2, "it polls neither the stock nor an order")
    page.open_tab()
    page.buy("Ann")
    page.shows(SOLD)

    page.browser.switch_to.window(sleeping)
    wait_until(lambda: page.run("return localStorage.orders.includes('sold')"), "Chromium has it")
    page["buy"].click()

    page.shows(SOLD)
    assert charged(shop) == ["Ann"]


@pytest.mark.parametrize(
    "script",
    [
        "Object.defineProperty(window, 'localStorage', {get() { throw new Error('blocked') }})",
        "Storage.prototype.setItem = () => { throw new Error('full') }",
    ],
    ids=["blocked", "full"],
)
def test_without_storage_the_page_sells_one_ticket_and_says_to_keep_the_tab(shop, page, script):
    page.browser.execute_cdp_cmd("Page.addScriptToEvaluateOnNewDocument", {"source": script})
    page.browser.refresh()
    assert "keep this tab open" in page["unsaved"].text

    page.buy("Ann")

    page.shows(SOLD)
    assert charged(shop) == ["Ann"]


def test_junk_in_the_storage_does_not_stop_a_sale(shop, page):
    orders = [None, 7, {}, {"key": "☃", "status": "sending"}, {"key": "a" * 32, "status": "x"}]
    junk = "{", "null", '"text"', "{}", json.dumps(orders)

    for number, text in enumerate(junk, start=1):
        page.run("localStorage.orders = arguments[0]", text)
        page.browser.refresh()
        page.buy("Ann")
        page.shows(f"Ticket {number} is yours, Ann.")

    assert len(charged(shop)) == len(junk)


def test_a_shop_with_a_new_database_shows_no_old_ticket_and_repeats_no_old_order(shop, page):
    # Given a ticket, and an open order that is due to be sent again
    page.buy("Ann")
    page.shows(SOLD)
    page["again"].click()
    with shop.lock:
        page.buy("Bob")
        page.shows(WAITING)
        page.break_requests(STATUS_PATH, "fails")
        page.shows(UNAVAILABLE, "problem")
        page.run(
            "localStorage.orders = localStorage.orders.replace(/sentAt\":\\d+/g, 'sentAt\":1')"
        )

        # When
        shop.sql("DELETE FROM orders")
    page.close_and_come_back()

    # Then
    page.shows(UNKNOWN)
    page.shows("", "tickets")
    page["again"].click()
    page.buy("Eve")
    page.shows("Ticket 1 is yours, Eve.")
    assert charged(shop) == ["Ann", "Eve"]


# ---- Requests that go wrong


@pytest.mark.parametrize("fault", FAULTS)
def test_the_page_repeats_each_request_that_goes_wrong(shop, page, fault):
    def goes_wrong_until_the_page_notices(path, action):
        page.break_requests(path, fault)
        action()
        page.shows(UNAVAILABLE, "problem")
        page.repair_requests()

    with shop.lock:
        goes_wrong_until_the_page_notices(ORDERS_PATH, lambda: page.buy("Ann"))
        page.shows(WAITING)
        page.shows("", "problem")

        goes_wrong_until_the_page_notices(STATUS_PATH, page.wait_for_broken_request)
        page.shows("", "problem")

        goes_wrong_until_the_page_notices(CANCELLATIONS_PATH, page["cancel"].click)
        page.shows(CANCELLED)

    assert page["problem"].text == ""
    assert shop.sql("SELECT status FROM orders") == [("cancelled",)]


@pytest.mark.parametrize("fault", FAULTS)
def test_a_stock_request_that_goes_wrong_holds_up_no_order(shop, page, fault):
    page.shows("10 of 10 left", "stock")
    page.break_requests(STOCK_PATH, fault)
    page.wait_for_broken_request()

    with shop.lock:
        page.buy("Ann")
        page.shows(WAITING)

    page.shows(SOLD)
    page.shows("", "stock")
    page.repair_requests()
    page.shows("9 of 10 left", "stock")


def test_after_a_minute_the_page_sends_a_lost_order_again_with_its_key(shop, page):
    # Given an order that is saved, and that the page has last sent just now, but has no message
    key = "a" * 32
    shop.sql("INSERT INTO orders VALUES ('r', 'Ann', ?, 'concert', 'valid', 'waiting', NULL)", key)
    order = {"reference": "r", "buyer": "Ann", "key": key, "card": "valid", "status": "sending"}
    page.run("localStorage.orders = JSON.stringify([{...arguments[0], sentAt: Date.now()}])", order)
    page.shows(WAITING)

    page.run("const now = Date.now; Date.now = () => now() + 61_000")

    page.shows(SOLD)
    assert shop.sql("SELECT id FROM orders") == [(key,)]


# ---- Cancelling


@pytest.mark.parametrize("width", [375, 1280])
def test_a_second_click_on_cancel_keeps_its_message(shop, page, width):
    page.set_width(width)
    with shop.lock:
        page.buy("Ann")
        page.shows(WAITING)

        page.point_at("cancel")
        page.click()
        page.shows(CANCELLED)
        page.click()

    assert page["status"].text == CANCELLED
    assert page.run("return document.documentElement.scrollWidth") <= width


def test_the_keyboard_keeps_its_focus_from_buy_to_a_new_order(shop, page):
    with shop.lock:
        page["buyer"].send_keys("Ann")
        page.press("\t\t\n")
        page.shows(WAITING)
        page.press("\t\n")
        page.shows(CANCELLED)
        assert page.focus == "cancel"
    page.press("\n")
    assert page["status"].text == CANCELLED

    page.press("\t\n")
    assert page.focus == "buyer"
    page.press("\t\t\n")
    page.shows(SOLD)
    assert page.focus == "buy"


@pytest.mark.parametrize("outage", ["redis_is_down", "redis_hangs"])
def test_an_order_that_is_cancelled_during_an_outage_is_never_charged(shop, page, outage):
    with getattr(shop, outage)():
        page.buy("Ann")
        page.shows(UNAVAILABLE, "problem")
        assert shop.sql("SELECT status FROM orders") == [("waiting",)]
        page["cancel"].click()
        page.shows(CANCELLED)

    page["again"].click()
    page.buy("Bob")
    page.shows("Ticket 1 is yours, Bob.")
    assert charged(shop) == ["Bob"]


def test_a_cancellation_that_failed_is_sent_when_the_buyer_comes_back(shop, page):
    page.break_requests(f"{ORDERS_PATH}|{CANCELLATIONS_PATH}", "fails")
    page.buy("Ann")
    page["cancel"].click()
    page.shows("Cancelling …")

    page.close_and_come_back()

    page.shows(CANCELLED)
    assert shop.count_sent() == 0


def test_a_cancellation_that_comes_too_late_says_so(shop, page):
    page.break_requests(ORDERS_PATH, "loses its answer")
    with shop.payments_hang():
        page.buy("Ann")
        wait_until(shop.payments, "her payment has begun")
        page["cancel"].click()
        page.shows(f"It was too late to cancel. {PAYING}")

    page.shows(f"It was too late to cancel. {SOLD}")
