"""A success and a release survive a short outage of Redis, however the lock was held (R15)."""

from __future__ import annotations

import asyncio
import signal
import sys
from contextlib import closing, contextmanager, suppress
from functools import partial
from subprocess import PIPE, Popen, TimeoutExpired
from unittest.mock import patch

import pytest

from celery_singleton_lock import StoreError
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.locking.stores import store_from_url
from redis_server import RedisServer
from support.contract.box_office import BoxOffice
from support.contract.scope_fleet import dies, dies_once_it_is_stored
from support.jobs.manual_recipes import RECIPES
from support.patience import patient
from support.waiting import DEADLINE, LOCK_TTL, wait_until


@pytest.fixture
def server():
    with RedisServer("--appendonly", "yes") as server:
        yield server


@pytest.fixture
def office(server):
    with (
        closing(store_from_url(patient(server.url()), "the test")) as store,
        closing(BoxOffice(store, lock_ttl=LOCK_TTL, **RECIPES["order"])) as office,
    ):
        yield office


def order(office, *script):
    office.script = list(script)
    office.buy.delay("gig", "Bob's")
    return office.run()


def is_repeat_skipped(office):
    office.ran.clear()
    office.buy.delay("gig", "Bob's")
    if office.queued():
        office.run()
    assert not office.queued()
    return not office.ran


def it_returns(office, outage):
    order(office, lambda task: outage())


def its_retry_with_other_arguments_returns(office, outage):
    order(office, lambda task: task.retry(("gig", "other")), lambda task: outage())
    office.run()


def it_has_released_early(office, outage):
    order(office, lambda task: (task.lease.release(), outage()))


def it_runs_in_its_callers_lock(office, outage):
    office.script = [lambda task: outage()]
    with office.buy.lock("gig", 0):
        office.buy.apply(("gig", "Bob's"))


def it_is_killed(office, outage, death=dies):
    request = order(office, death)
    outage()
    office.report_death(request)


def it_fails(office, outage):
    order(office, lambda task: (outage(), 1 / 0))


def a_coroutine_has_the_lock(office, outage):
    async def hold():
        async with office.buy.lock("gig", 0):
            outage()

    asyncio.run(hold())


def failing_publish(office, outage):
    def fail(*args, **kwargs):
        outage()
        raise ConnectionError

    return patch.object(office.app, "send_task", fail)


def its_publish_fails(office, outage):
    with failing_publish(office, outage), suppress(ConnectionError):
        office.buy.delay("gig", "Bob's")


def its_retry_cannot_be_published(office, outage):
    def retry(task):
        with failing_publish(office, outage):
            task.retry()

    order(office, retry)


@pytest.mark.parametrize(
    ("ending", "has_succeeded"),
    [
        (it_returns, True),
        (its_retry_with_other_arguments_returns, True),
        (it_has_released_early, True),
        (it_runs_in_its_callers_lock, True),
        (partial(it_is_killed, death=dies_once_it_is_stored), True),
        (it_is_killed, False),
        (it_fails, False),
        (a_coroutine_has_the_lock, False),
        (its_publish_fails, False),
        (its_retry_cannot_be_published, False),
    ],
)
def test_what_redis_has_missed_is_sent_when_it_is_back(office, server, ending, has_succeeded):
    ending(office, server.kill)
    with pytest.raises(StoreError):
        office.buy.holder("gig", 0)

    server.restart()

    wait_until(lambda: not AppLocks.of(office.app).breaker._awaited, "no retry is left")
    assert office.buy.holder("gig", 0) is None
    if has_succeeded:
        assert is_repeat_skipped(office)
    else:
        assert office.call_keys() == []


SCRIPT = """
import sys
from celery import Celery
from celery_singleton_lock import lock
from celery_singleton_lock.app import circuit_breaker

circuit_breaker.LONGEST_WAIT_AT_EXIT = 120  # a busy machine may need long to start Redis
with lock(Celery(changes={"singleton_store_url": sys.argv[1]}), "report"):
    input("locked\\n")
print("done", flush=True)
"""


def test_a_script_waits_for_its_release_before_it_exits(office, server):
    command = sys.executable, "-c", SCRIPT, patient(server.url())
    with Popen(command, stdin=PIPE, stdout=PIPE, text=True, bufsize=1) as script:
        assert script.stdout.readline() == "locked\n"
        server.kill()
        script.stdin.write("\n")
        assert script.stdout.readline() == "done\n"

        server.restart()

    assert list(office.store.statuses("singleton:")) == []


ORDER_SCRIPT = """
import sys
from celery import Celery
from celery_singleton_lock import SingletonTask
from celery_singleton_lock.app import circuit_breaker

circuit_breaker.LONGEST_WAIT_AT_EXIT = 0
app = Celery(changes={"singleton_store_url": sys.argv[1], "singleton_lock_ttl": sys.argv[2]})


@app.task(base=SingletonTask, bind=True, lock_idempotency_key="ending")
def buy(self, ending):
    if ending == "releases early":
        self.lease.release()
    input("running\\n")
    assert ending != "fails"


buy.apply((sys.argv[3],))
print("done", flush=True)
"""


@contextmanager
def order_in_a_script(server, ending, ttl, outage):
    command = sys.executable, "-c", ORDER_SCRIPT, f"{server.url()}?socket_timeout=2", ttl, ending
    with Popen(command, stdin=PIPE, stdout=PIPE, text=True, bufsize=1) as script:
        try:
            assert script.stdout.readline() == "running\n"
            server.process.send_signal(outage)
            script.stdin.write("\n")
            assert script.stdout.readline() == "done\n"
            yield script
        finally:
            script.kill()


@pytest.mark.parametrize("ending", ["returns", "releases early"])
def test_a_process_does_not_exit_before_redis_has_its_success(server, ending):
    with order_in_a_script(server, ending, "1h", signal.SIGKILL) as script:
        with pytest.raises(TimeoutExpired):
            script.wait(1)

        server.restart()

        assert script.wait(DEADLINE) == 0
    with server.client() as client:
        assert len(client.keys("*:succeeded:*")) == 1


@pytest.mark.parametrize(
    ("ending", "ttl", "outage"),
    [
        ("fails", "1h", signal.SIGKILL),
        ("returns", "3", signal.SIGKILL),
        ("returns", "3", signal.SIGSTOP),
    ],
    ids=["a mere release", "Redis stays down", "Redis hangs"],
)
def test_a_process_exits_although_redis_does_not_come_back(server, ending, ttl, outage):
    with order_in_a_script(server, ending, ttl, outage) as script:
        assert script.wait(DEADLINE) == 0


def test_a_success_and_its_release_are_one_command(office, server):
    office.buy.apply(("gig", "so that Redis has the scripts"))
    with server.client() as client:
        order(office, lambda task: client.config_resetstat())

        assert client.info("commandstats")["cmdstat_evalsha"]["calls"] == 1
    assert is_repeat_skipped(office)


def test_a_success_is_recorded_although_redis_is_full(office, server):
    with server.client() as client:
        order(office, lambda task: client.config_set("maxmemory", 1))
        client.config_set("maxmemory", 0)

    assert is_repeat_skipped(office)


def test_the_lock_is_released_although_redis_refuses_the_record(office, server, caplog):
    with server.client() as client:
        order(office, lambda task: client.execute_command("ACL", "SETUSER", "default", "-hset"))

    assert office.buy.holder("gig", 0) is None
    assert "a duplicate of a call that has succeeded may run" in caplog.text
