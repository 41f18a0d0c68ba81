"""The search of the built site, in a browser. ``tox run -e docs`` builds the site and runs this."""

from __future__ import annotations

import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import quote, urlsplit

import pytest

from support.pages import ROOT
from support.started.browser import browser_or_skip
from support.waiting import wait_until

SITE = ROOT / "results" / "docs"
#: What people type, and the page with the answer.
SEARCHES = {
    "deduplicate": "how-to/deduplicate",
    "unique": "how-to/deduplicate",
    "cancel button": "how-to/cancel-the-running-task",
    "crash": "explanation/guarantees",
    "redis down": "operations/runbook",
    "429": "how-to/rate-limits",
    "FIFO": "how-to/wait-in-line",
    "semaphore": "how-to/limit-concurrency",
    "rollback": "operations/upgrade",
    "SQS": "operations/brokers",
    "dashboard": "operations/monitoring",
    "admin": "how-to/django",
    "chord": "how-to/lock-a-workflow",
    "debounce": "how-to/debounce-and-throttle",
    "fairness": "how-to/limit-concurrency",
    "post_save": "how-to/django",
    "sold out": "tutorial/flash-sale",
    "position": "how-to/wait-in-line",
    "tracing": "operations/monitoring",
    "install": "tutorial/install",
    "rate limit": "how-to/rate-limits",
}
#: Sphinx fills in this summary when it has listed all hits.
HITS = """
    if (!document.querySelector("p.search-summary")?.textContent) return null;
    return [...document.querySelectorAll("ul.search > li > a")].map(link => link.href);
"""


@pytest.fixture(scope="module")
def search():
    assert (SITE / "search.html").exists(), "Build the site first: tox run -e docs"
    handler = partial(SimpleHTTPRequestHandler, directory=SITE)
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server, browser_or_skip() as browser:
        threading.Thread(target=server.serve_forever, daemon=True).start()

        def search(words):
            browser.get(f"http://127.0.0.1:{server.server_port}/search.html?q={quote(words)}")
            hits = wait_until(lambda: browser.execute_script(HITS), "the search has found pages")
            return [urlsplit(hit).path[1:].removesuffix(".html") for hit in hits]

        yield search
        server.shutdown()


@pytest.mark.parametrize(("words", "page"), SEARCHES.items())
def test_the_right_page_is_among_the_first_three_hits(search, words, page):
    assert page in search(words)[:3]
