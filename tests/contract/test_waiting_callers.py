"""``get()`` of a call whose id may be shared takes an accident of Redis as a plain task's does."""

from __future__ import annotations

import signal
from contextlib import closing

import pytest
from celery import Celery, Task, exceptions

from celery_singleton_lock import SingletonTask
from celery_singleton_lock.app.locks import AppLocks
from support.waiting import DEADLINE
from support.worker.local_nodes import close_app

pytestmark = pytest.mark.by_version


@pytest.fixture(params=["plain", "first call", "duplicate"])
def result(request, private_server):
    app = Celery(broker="memory://", backend=private_server.url(), set_as_current=False)
    app.conf.singleton_store_url = private_server.url()
    keyed = {"base": SingletonTask, "lock_idempotency_key": "order"}

    @app.task(shared=False, **({"base": Task} if request.param == "plain" else keyed))
    def buy(order): ...

    result = buy.delay(7)
    if request.param == "duplicate":
        result.then(lambda _: None)  # now it is the one that an older Celery wakes
        result = buy.delay(7)
        assert result.is_duplicate
    with closing(AppLocks.of(app).store):
        yield result
    close_app(app)


def test_it_keeps_its_timeout_while_redis_hangs(result, private_server):
    def freeze():
        private_server.process.send_signal(signal.SIGSTOP)

    try:
        with pytest.raises(exceptions.TimeoutError):
            result.get(timeout=2.5, on_interval=freeze)
    finally:
        private_server.process.send_signal(signal.SIGCONT)


def test_it_reads_once_so_that_only_its_subscription_notices_an_outage(result, private_server):
    with private_server.client() as client:
        client.config_resetstat()

        with pytest.raises(exceptions.TimeoutError):
            result.get(timeout=1.5)

        assert client.info("commandstats")["cmdstat_get"]["calls"] == 1


def store_ticket(result, server):
    backend = result.backend
    stored = backend.encode({"task_id": result.id, "status": "SUCCESS", "result": "ticket"})
    with server.client() as client:
        client.set(backend.get_key_for_task(result.id), stored)
        client.publish(backend.get_key_for_task(result.id), stored)


def test_it_gets_the_result_after_a_restart(result, private_server):
    def restart():
        private_server.restart()
        store_ticket(result, private_server)

    assert result.get(timeout=DEADLINE, on_interval=once(restart)) == "ticket"


@pytest.mark.parametrize("result", ["first call", "duplicate"], indirect=True)
@pytest.mark.parametrize("other", ["looks too early", "reads the result"])
def test_it_gets_the_result_whatever_another_caller_does_meanwhile(result, private_server, other):
    def meddle():
        if other == "looks too early":
            assert not result.app.AsyncResult(result.id).ready()
        store_ticket(result, private_server)
        if other == "reads the result":
            assert result.app.AsyncResult(result.id).ready()

    assert result.get(timeout=DEADLINE, on_interval=once(meddle)) == "ticket"


def once(function):
    calls = [function]
    return lambda: calls and calls.pop()()
