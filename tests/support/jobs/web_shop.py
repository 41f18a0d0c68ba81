"""``examples/web_shop``, started with its own command, and seen as its buyers and its owner do."""

from __future__ import annotations

import json
import os
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import psutil
import redis
from celery import Celery

from celery_singleton_lock import lock
from redis_server import RedisServer
from support.pages import ROOT
from support.patience import patient
from support.waiting import DEADLINE, wait_until
from support.worker.safe_kills import is_alive

HTML = "<img src=x onerror=\"document.title='x'\"> & Zoë"
OPEN = "waiting", "running"
ORDERS_PATH = "/events/concert/orders"
CANCELLATIONS_PATH = "/events/concert/cancellations"


class Answer(NamedTuple):
    code: int
    body: Any


class Payment(NamedTuple):
    buyer: str
    pid: int


class WebShop:
    """A shop that is running. ``addresses`` is what its launcher has printed."""

    def __init__(
        self, launcher: psutil.Process, addresses: dict[str, str], servers: ExitStack
    ) -> None:
        self._servers = servers
        self.launcher = launcher
        self.url = addresses["Shop"]
        self.redis = redis.Redis.from_url(addresses["Redis"])
        self._database = addresses["Database"]
        self.app = Celery(broker=addresses["Redis"], set_as_current=False)
        self.app.conf.singleton_store_url = patient(addresses["Redis"])

    @property
    def lock(self) -> Any:
        """The concert's lock. While a test holds it, all orders wait."""
        return lock(self.app, "web_shop.tasks.buy_ticket", "concert", wait_timeout=DEADLINE)

    def ask(self, method: str, path: str, body: Any = None, key: str | None = None) -> Answer:
        """One request, on a connection of its own. A body of bytes is sent as it is."""
        headers = {"Content-Type": "application/json"}
        if key is not None:
            headers["Idempotency-Key"] = key
        if not isinstance(body, bytes):
            body = json.dumps(body)
        with closing(HTTPConnection(urlsplit(self.url).netloc, timeout=DEADLINE)) as connection:
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            text = response.read()
        assert response.status != 500, text
        return Answer(response.status, json.loads(text))

    def click(self, buyer: str, key: str = "order-1", **form: str) -> Answer:
        return self.ask("POST", ORDERS_PATH, {"buyer": buyer, **form}, key)

    def show(self, click: Answer) -> dict[str, Any]:
        return self.ask("GET", f"/orders/{click.body['reference']}").body

    def cancel(self, buyer: str, key: str = "order-1", **form: str) -> Answer:
        return self.ask("POST", CANCELLATIONS_PATH, {"buyer": buyer, **form}, key)

    def outcome(self, click: Answer) -> tuple[str, int | None]:
        """The status and the ticket with which an order ends for the buyer."""
        wait_until(lambda: self.show(click)["status"] not in OPEN, "the order has ended")
        order = self.show(click)
        return order["status"], order["ticket"]

    def sql(self, statement: str, *values: Any) -> list[Any]:
        with closing(sqlite3.connect(self._database, DEADLINE, isolation_level=None)) as database:
            return database.execute(statement, values).fetchall()

    @contextmanager
    def payments_hang(self) -> Iterator[None]:
        self.redis.set("payments hang", 1)
        yield
        self.redis.delete("payments hang")

    @contextmanager
    def redis_hangs(self) -> Iterator[None]:
        server = psutil.Process(self.redis.info("server")["process_id"])
        server.suspend()
        try:
            yield
        finally:
            server.resume()

    @contextmanager
    def redis_is_down(self) -> Iterator[None]:
        """Kill the shop's Redis. Afterwards, an empty one has its port."""
        port = self.redis.info("server")["tcp_port"]
        server = psutil.Process(self.redis.info("server")["process_id"])
        server.kill()
        wait_until(lambda: not is_alive(server.pid), "Redis has ended")
        yield
        self._servers.enter_context(RedisServer(port=port))

    def payments(self) -> list[Payment]:
        """Those that have begun, in their order."""
        return [Payment(*json.loads(note)) for note in self.redis.lrange("payments", 0, -1)]

    def count_sent(self) -> int:
        """How many messages the web server has sent."""
        return int(self.redis.get(f"sent by {self.launcher.pid}") or 0)


@contextmanager
def web_shop() -> Iterator[WebShop]:
    """Start the shop. In the end, Ctrl-C has to stop all its processes, without a traceback."""
    environment = {
        **os.environ,
        "PYTHONPATH": f"{ROOT / 'examples'}{os.pathsep}{ROOT / 'tests'}",
        "CELERY_CONFIG_MODULE": "support.jobs.web_shop_hooks",
    }
    command = [sys.executable, "-m", "web_shop", "--port=0"]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with ExitStack() as servers, psutil.Popen(command, env=environment, **pipes) as launcher:
        try:
            addresses = _read_addresses(launcher)
            shop = WebShop(launcher, addresses, servers)
            with shop.app, shop.redis:
                yield shop
            started = [child.pid for child in launcher.children(recursive=True)]
        finally:
            launcher.send_signal(signal.SIGINT)
            output, _ = launcher.communicate(timeout=DEADLINE)
    assert launcher.returncode == 130, output
    assert "Traceback" not in output, output
    wait_until(lambda: not any(map(is_alive, started)), "all have ended")
    assert not os.path.exists(addresses["Database"])


def _read_addresses(launcher: psutil.Popen) -> dict[str, str]:
    lines = []
    for line in launcher.stdout:
        lines.append(line)
        if line.startswith("Shop:"):
            return {name.rstrip(":"): value for name, value, *_ in map(str.split, lines[-3:])}
    raise AssertionError(f"The shop did not start:\n{''.join(lines)}")
