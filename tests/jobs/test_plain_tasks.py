"""One singleton task does no harm to an app's plain tasks, whichever server fails (R13)."""

from __future__ import annotations

import signal
import time
from contextlib import ExitStack, contextmanager
from itertools import product

import pytest
from celery import Celery

from celery_singleton_lock.worker.waiting.outage import TRY_EVERY
from redis_server import RedisServer
from support.waiting import DEADLINE, wait_until
from support.worker.local_nodes import WORKERS, LocalWorker, LocalWorkerNode, close_app
from support.worker.tiers import IN_CI, QUICK, SLOW, row


class Site:
    """One worker of ``guest_app``, and its caller."""

    def __init__(self, folder, settings, pool):
        self._folder = folder
        self.worker = LocalWorker(folder, settings, pool=pool, app_module="support.apps.guest_app")
        self.app = Celery(set_as_current=False, changes=dict(self.worker.celeryconfig))

    def send(self, name, *texts, **options):
        for text in texts:
            self.app.send_task(name, (text,), ignore_result=True, **options)

    def ran(self, name):
        path = self._folder / name
        return path.read_text("utf-8").split() if path.exists() else []

    def wait_for(self, condition, what):
        """Returns ``what`` once the condition holds, or how the worker has exited instead."""
        wait_until(lambda: condition() or self.worker.status == "exited", what)
        return what if condition() else f"exit code {self.worker.process.returncode}"

    def outcome(self, name, *texts):
        return self.wait_for(lambda: set(self.ran(name)) >= set(texts), "ran")

    def has_logged(self, text):
        return self.wait_for(lambda: text in self.worker.logs(), text) == text


@pytest.fixture
def server():
    """The Redis that fails."""
    with RedisServer() as server:
        yield server


@pytest.fixture
def start(request, server, private_server, broker_url, tmp_path_factory):
    """Starts a site in which ``server`` has these roles. The locks are there in any case."""

    def start(*roles, pool="prefork", **settings):
        settings = {"broker_url": broker_url, **dict.fromkeys(roles, server.url()), **settings}
        if roles == (STORE,):
            settings["result_backend"] = private_server.url(1)
        site = Site(tmp_path_factory.mktemp("site"), settings, pool)
        stack.callback(close_app, site.app)
        stack.callback(site.worker.teardown)
        request.node.stash.setdefault(WORKERS, []).append(LocalWorkerNode(site.worker, site.app))
        return site

    with ExitStack() as stack:
        yield start


@contextmanager
def refuses(server):
    server.kill()
    yield
    server.restart()


@contextmanager
def hangs(server):
    server.process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        server.process.send_signal(signal.SIGCONT)


@contextmanager
def is_full(server):
    with server.client() as client:
        client.config_set("maxmemory", 1)
        yield
        client.config_set("maxmemory", 0)


BROKER, BACKEND, STORE = "broker_url", "result_backend", "singleton_store_url"
FAULTS = refuses, hangs, is_full
TIMES = "from the start", "later"
TIERS = {
    ((STORE,), refuses, "from the start"): QUICK,
    ((STORE,), is_full, "from the start"): IN_CI,
    ((BACKEND,), hangs, "from the start"): IN_CI,
    ((BROKER,), refuses, "from the start"): pytest.mark.by_version,
}


def table(*all_roles):
    rows = [
        row(TIERS.get(case, SLOW), *case, id=f"{'+'.join(case[0])} {case[1].__name__} {case[2]}")
        for case in product(all_roles, FAULTS, TIMES)
    ]
    return pytest.mark.parametrize(("roles", "fault", "when"), rows)


@contextmanager
def both_apps(start, roles, fault, when):
    """The app without its singleton task and with it, while the server has this fault."""
    with ExitStack() as stack:
        if when == "from the start":
            stack.enter_context(fault)
        sites = start(*roles), start(*roles, sync_options={"lock_ttl": 10})
        if when == "later":
            for site in sites:
                site.send("sync", "before")
                assert site.outcome("sync", "before") == "ran"
            stack.enter_context(fault)
        yield sites


@table((STORE,), (BACKEND,))
def test_plain_tasks_run_while_the_redis_with_the_locks_fails(start, server, roles, fault, when):
    ticks = [f"tick-{number}" for number in range(20)]
    with both_apps(start, roles, fault(server), when) as (plain, ours):
        for site in plain, ours:
            site.send("sync", *ticks)
            site.send("mail", "during")

        assert plain.outcome("mail", "during") == ours.outcome("mail", "during") == "ran"
        assert set(ours.ran("sync")).isdisjoint(ticks)

    for site in plain, ours:
        assert site.outcome("sync", *ticks) == "ran"
        assert len(set(site.ran("sync"))) == len(site.ran("sync"))
        assert site.app.send_task("mail", ("after",)).get(DEADLINE) == "after"


@table((BROKER,), (BROKER, BACKEND))
def test_a_worker_survives_what_a_plain_one_does_of_its_broker(start, server, roles, fault, when):
    celery_gives_up = fault is is_full and when == "from the start"
    with both_apps(start, roles, fault(server), when) as sites:
        for site in sites:
            site.has_logged("Trying again" if fault is refuses else "[queues]")
            if celery_gives_up:
                site.worker.wait_for_exit()
        if fault is not refuses:
            time.sleep(12)  # an idle worker of ours writes to its broker every 10 s

    for site in sites:
        site.send("mail", "after")
        site.send("sync", "after")
    plain, ours = ([site.outcome(name, "after") for name in ("mail", "sync")] for site in sites)
    assert ours == plain == ["exit code 1" if celery_gives_up else "ran"] * 2


@pytest.mark.by_version
@pytest.mark.parametrize(
    "settings",
    [
        row(IN_CI, {"broker_connection_retry_on_startup": False}),
        row(SLOW, {"broker_connection_retry": False}),
        row(SLOW, {"broker_connection_max_retries": 1}),
        row(IN_CI, {}, id="SIGTERM"),
    ],
    ids=str,
)
def test_a_worker_stops_waiting_for_its_broker_when_a_plain_one_does(start, server, settings):
    server.kill()
    sites = start(BROKER, **settings), start(BROKER, sync_options={}, **settings)
    for site in () if settings else sites:
        assert site.has_logged("Trying again")
        site.worker.kill("SIGTERM")

    plain, ours = (site.worker.wait_for_exit() for site in sites)

    assert ours == plain


def test_a_late_check_that_fails_is_logged_and_tried_again(start, server):
    with refuses(server):
        site = start(STORE, sync_options={"on_conflict": "wait", "lock_args": []})
        site.send("sync", "first", "second", "third")
        assert site.has_logged("Starting anyway")
        server.options = "--user", "default", "on", "nopass", "~*", "+@all", "-blpop"

    assert site.has_logged("wait until this is fixed")
    site.send("sync", "fourth")
    site.send("mail", "during")
    assert site.outcome("mail", "during") == "ran"
    assert site.ran("sync") == []

    with server.client() as client:
        client.execute_command("ACL", "SETUSER", "default", "+blpop")
    assert site.outcome("sync", "first", "second", "third", "fourth") == "ran"
    (error,) = [line for line in site.worker.logs().splitlines() if ": ERROR/" in line]
    assert "+blpop" in error


@pytest.mark.parametrize("role", [row(IN_CI, BROKER), row(SLOW, BACKEND), row(SLOW, STORE)])
def test_a_redis_that_answers_and_wants_a_password_is_refused(start, server, role):
    with server.client() as client:
        client.config_set("requirepass", "secret")

    site = start(role, sync_options={})

    assert site.worker.wait_for_exit() == 1
    assert "celery-singleton-lock: " in site.worker.logs()


@pytest.mark.parametrize("pool", [row(IN_CI, "prefork"), row(SLOW, "threads")])
def test_a_call_stays_revoked_if_the_next_worker_starts_without_the_store(start, server, pool):
    site = start(STORE, pool=pool, sync_options={})
    site.worker.ready()
    site.app.control.revoke("revoked")
    with server.client() as client:
        wait_until(lambda: client.keys("*:revoked*"), "the revoke is recorded")
        client.save()
    site.worker.kill()

    with refuses(server):
        site.send("sync", "revoked", task_id="revoked")
        site.send("sync", "wanted")
        site.worker.start()
        wait_until(lambda: len(site.ran("slots")) >= 2, "both have tried")

    assert site.has_logged("Discarding revoked task: sync[revoked]")
    assert site.outcome("sync", "wanted") == "ran"
    assert site.ran("sync") == ["wanted"]


@pytest.mark.parametrize(
    ("broker", "pool", "fault", "count", "settings"),
    [
        row(pytest.mark.by_version, "redis", "prefork", hangs, 300, {}),
        row(SLOW, "redis", "prefork", hangs, 1000, {}),
        row(SLOW, "redis", "prefork", refuses, 300, {}),
        row(SLOW, "redis", "prefork", is_full, 300, {}),
        row(SLOW, "redis", "prefork", hangs, 300, {"worker_max_tasks_per_child": 20}),
        row(SLOW, "redis", "prefork", hangs, 300, {"sync_options": {"on_conflict": "wait"}}),
        row(SLOW, "redis", "prefork", hangs, 300, {"sync_options": {"on_conflict": "interrupt"}}),
        row(SLOW, "redis", "prefork", hangs, 300, {"sync_options": {"rate_limit": "1000/s"}}),
        row(SLOW, "rabbitmq", "prefork", hangs, 300, {}),
        row(SLOW, "redis", "solo", hangs, 300, {}),
        row(SLOW, "redis", "threads", hangs, 300, {}),
        row(SLOW, "redis", "gevent", hangs, 300, {}),
        row(SLOW, "redis", "eventlet", hangs, 300, {}),
    ],
)
def test_calls_that_pile_up_in_an_outage_take_only_a_few_slots_a_second(
    start, server, pool, fault, count, settings
):
    """If each waited for its timeout even once, the mail would miss the test's deadline."""
    site = start(STORE, pool=pool, **{"sync_options": {}, **settings})
    site.worker.ready()
    ticks = [f"tick-{number}" for number in range(count)]

    with fault(server):
        began = time.monotonic()
        site.send("sync", *ticks)
        for text in "behind-the-ticks", "behind-their-requeues", "later":
            site.send("mail", text)
            assert site.outcome("mail", text) == "ran"
            time.sleep(0.5)
        further_tries = site.ran("slots").count("sync") - count
        assert further_tries <= (time.monotonic() - began) / TRY_EVERY + 1

    assert site.outcome("sync", *ticks) == "ran"
    assert len(site.ran("sync")) == count


@SLOW
def test_calls_that_pile_up_beyond_the_eta_limit_do_not_block_their_queue(start, server):
    """At five tries a second, the mail would miss the test's deadline."""
    site = start(STORE, sync_options={}, worker_eta_task_limit=100)
    site.worker.ready()

    with refuses(server):
        site.send("sync", *range(800))
        wait_until(lambda: len(site.ran("slots")) >= 800, "all have been requeued")
        site.send("mail", "during")

        assert site.outcome("mail", "during") == "ran"
