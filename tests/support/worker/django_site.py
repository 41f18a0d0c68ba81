"""The project ``admin_site``, running: a web server, a worker, a broker and a Redis for locks."""

from __future__ import annotations

import html
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from http.cookiejar import CookieJar
from pathlib import Path
from typing import NamedTuple
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import HTTPCookieProcessor, ProxyHandler, build_opener

from celery import Celery

from celery_singleton_lock import locks
from ports import ReservedPort
from redis_server import END_WITH_PARENT, RedisServer
from support.pages import ROOT
from support.patience import patient
from support.waiting import DEADLINE, LOCK_TTL, wait_until

LOCKS = "/admin/singleton_locks/lock/"


class Page(NamedTuple):
    """What the web server has answered, and the URL at which any redirects have ended."""

    status: int
    url: str
    source: str

    @property
    def text(self) -> str:
        """What a person reads, on one line."""
        return _text_of(self.source)

    @property
    def rows(self) -> list[dict[str, str]]:
        """The rows of the list: column → text."""
        cell = re.compile(r'<t[hd] class="field-(\w+)[^>]*>(.*?)</t[hd]>', re.DOTALL)
        rows = (cell.findall(row) for row in self.source.split("<tr>"))
        return [{name: _text_of(text) for name, text in row} for row in rows if row]

    @property
    def commands(self) -> list[str]:
        """The commands to paste."""
        return [html.unescape(code) for code in re.findall("<code>(.*?)</code>", self.source)]

    def link(self, text: str) -> str:
        """The target of the first link whose text begins with this."""
        found = re.findall(r'<a [^>]*?href="([^"]*)"[^>]*>(.*?)</a>', self.source)
        return next(html.unescape(url) for url, its in found if _text_of(its).startswith(text))


def _text_of(source: str) -> str:
    return " ".join(html.unescape(re.sub("<[^>]*>", " ", source)).split())


class Visitor:
    """Somebody with cookies, who has tried to log in if they have a name."""

    def __init__(self, origin: str, name: str) -> None:
        self._origin, self._cookies = origin, CookieJar()
        self._opener = build_opener(ProxyHandler({}), HTTPCookieProcessor(self._cookies))
        self.get("/admin/login/")
        if name:
            self.post("/admin/login/", username=name, password=name, next="/admin/")

    def get(self, path: str, **query: str) -> Page:
        return self._open(f"{path}?{urlencode(query)}" if query else path, None)

    def post(self, path: str, **fields: str) -> Page:
        token = next(cookie.value for cookie in self._cookies if cookie.name == "csrftoken")
        return self._open(path, urlencode({**fields, "csrfmiddlewaretoken": token}).encode())

    def _open(self, path: str, data: bytes | None) -> Page:
        try:
            answer = self._opener.open(self._origin + path, data, DEADLINE)
        except HTTPError as error:
            answer = error
        with answer:
            return Page(answer.status, answer.url, answer.read().decode())


class Site:
    """Starts the servers in ``folder``, and leaves it to ``stack`` to stop them.

    Unless it ``has_real_timeouts``, Redis and the worker get the time that a busy machine needs.
    """

    def __init__(self, folder: Path, stack: ExitStack, has_real_timeouts: bool = False) -> None:
        self._folder, self._stack = folder, stack
        self.broker = stack.enter_context(RedisServer())
        self.lock_redis = stack.enter_context(RedisServer())
        url = self.lock_redis.url()
        # A top-level package, like a real project, because the admin guesses -A from that name.
        paths = [ROOT / "tests" / "support" / "apps", os.environ.get("PYTHONPATH")]
        self._environment = {
            **os.environ,
            "PYTHONPATH": os.pathsep.join(map(str, filter(None, paths))),
            "DJANGO_SETTINGS_MODULE": "admin_site.settings",
            "SITE_BROKER": self.broker.url(0),
            "SITE_BACKEND": self.broker.url(1),
            "SITE_LOCKS": url if has_real_timeouts else patient(url),
            "SITE_LOCK_TTL": str(LOCK_TTL),
            "SITE_WORKER_TIMEOUT": "" if has_real_timeouts else "3",
            "SITE_DB": str(folder / "db.sqlite3"),
        }
        self.app = stack.enter_context(Celery(broker=self.broker.url(0), set_as_current=False))
        self.app.conf.singleton_store_url = patient(url)
        self.locks = locks(self.app)
        self.run("admin_site.users")
        port = ReservedPort()
        stack.callback(port.release)
        self.origin = f"http://127.0.0.1:{port.number}"
        self._start("web", "django", "runserver", "--noreload", f"127.0.0.1:{port.number}")
        wait_until(lambda: _listens(port.number), "the web server listens")

    def start_worker(
        self, threads: int = 20, name: str = "w1", queue: str = "celery"
    ) -> subprocess.Popen[bytes]:
        options = (
            f"-n {name}@shop -Q {queue} -P threads -c {threads} --without-mingle --without-gossip"
        )
        return self._start(name, "celery", "-A", "admin_site", "worker", *options.split())

    def visitor(self, name: str) -> Visitor:
        return Visitor(self.origin, name)

    def send(self, task: str, task_id: str, *args: object) -> None:
        self.app.send_task(task, args, task_id=task_id)

    def await_tasks(self, holders: int, waiting: int = 0) -> None:
        """Wait until so many tasks hold a lock, and so many wait."""

        def counts() -> tuple[int, int]:
            found = list(self.locks)
            seats = self.locks.seats([status.key for status in found])
            running = [seat for of_lock in seats for seat in of_lock if seat.holder.state == "held"]
            return len(running), sum(status.waiting for status in found)

        wait_until(lambda: counts() == (holders, waiting), "the tasks run or wait")

    def paste(self, command: str, *more: str) -> subprocess.CompletedProcess[str]:
        """Run a command from a page in a shell, with more options after its name."""
        command = re.sub(r"^celery (.*? singleton \w+)", rf"celery \1 {' '.join(more)}", command)
        return self._run(["bash", "-c", f"{shlex.quote(sys.executable)} -m {command}"])

    def run(self, *words: str) -> str:
        """Run a Python module of the project to its end, and return its output."""
        done = self._run([sys.executable, "-m", *words])
        assert done.returncode == 0, done.stdout
        return done.stdout

    def _run(self, command: list[str]) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            command,
            cwd=self._folder,
            env=self._environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=DEADLINE,
        )

    def _start(self, name: str, *words: str) -> subprocess.Popen[bytes]:
        with (self._folder / f"{name}.log").open("ab") as log:
            process = subprocess.Popen(
                [sys.executable, "-m", *words],
                cwd=self._folder,
                env=self._environment,
                stdout=log,
                stderr=log,
                preexec_fn=END_WITH_PARENT,
            )
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)
        return process


@contextmanager
def frozen(process: subprocess.Popen[bytes]) -> Iterator[None]:
    """In this block, the process accepts connections and never answers."""
    process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        process.send_signal(signal.SIGCONT)


def _listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
