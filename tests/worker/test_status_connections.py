"""A view that asks for the status of many locks reuses its connection to the broker."""

from __future__ import annotations

import os
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from celery import Celery

from celery_singleton_lock import lock, locks
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.worker.backlog.survey import _FREE_BROKERS
from support.patience import patient
from support.started.fault_proxy import FaultProxy

pytestmark = pytest.mark.by_version


@pytest.fixture
def opened(monkeypatch):
    """Each socket that has connected."""
    sockets = []
    connect = socket.socket.connect

    def note_and_connect(new, address):
        connect(new, address)
        sockets.append(new)

    monkeypatch.setattr(socket.socket, "connect", note_and_connect)
    return sockets


@pytest.fixture
def new_view(private_server):
    app = Celery(set_as_current=False)
    app.conf.singleton_store_url = patient(private_server.url(1))

    def new_view(broker_url):
        app.conf.broker_url = broker_url
        return lambda number: locks(app).status(lock(app, "sync", number).key)

    yield new_view
    _FREE_BROKERS.get(app).close()
    AppLocks.of(app).store.close()


@pytest.fixture(params=["redis", "rabbitmq"])
def view(request, new_view, private_server, caplog):
    is_redis = request.param == "redis"
    yield new_view(private_server.url() if is_redis else request.getfixturevalue("rabbitmq").url)
    assert "WARNING" not in [record.levelname for record in caplog.get_records("call")]


def test_a_page_of_locks_needs_no_new_connection(view, opened):
    view(0)
    assert opened
    opened.clear()

    for number in range(50):
        view(number)

    assert opened == []


def test_threads_do_not_share_a_connection_and_need_no_more_than_one_each(view, opened):
    view(0)
    of_one_thread = len(opened)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(view, range(200)))

    assert len(opened) <= 4 * of_one_thread


def test_a_connection_that_was_closed_meanwhile_is_replaced(view, opened):
    view(0)
    for each in opened:
        with suppress(OSError):
            each.shutdown(socket.SHUT_RDWR)

    assert view(1).waiting == 0


@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
def test_a_forked_child_leaves_the_connections_of_its_parent_alone(view, opened):
    view(0)
    opened.clear()

    child = os.fork()
    if not child:
        try:
            view(1)
        finally:
            os._exit(len(opened))
    _, status = os.waitpid(child, 0)
    view(2)

    assert os.waitstatus_to_exitcode(status) >= 2
    assert opened == []


@pytest.mark.parametrize(("fault", "warnings"), [("forget", 0), ("freeze", 1)])
def test_a_silent_connection_is_replaced_once(
    new_view, private_server, opened, caplog, request, fault, warnings
):
    proxy = FaultProxy(private_server.port)
    request.addfinalizer(proxy.stop)
    view = new_view(proxy.url())
    view(0)
    getattr(proxy, fault)()
    view(1)
    opened.clear()

    view(2)

    assert opened == []
    assert caplog.text.count("backlogs are not counted") == warnings
