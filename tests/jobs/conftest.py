"""A user's whole job: an app that is pasted from the manual, on servers and workers of its own."""

from __future__ import annotations

from contextlib import ExitStack
from types import ModuleType
from uuid import uuid4

import pytest
from celery import _state

from support.contract.stopped_stores import new_stopped_store  # noqa: F401
from support.pages import ROOT, blocks
from support.patience import patient
from support.servers import rabbitmq_or_skip
from support.started import rabbitmq_server
from support.waiting import LOCK_TTL
from support.worker.local_nodes import WORKERS, LocalWorker, LocalWorkerNode, close_app


def shop_of(page):
    """The ``shop.py`` of a page. A guide only adds to that of the tutorial."""
    own = [block for block in blocks(page) if block.name == "shop.py"]
    app = shop_of(ROOT / "docs" / "tutorial" / "first-lock.md") if own[0].is_addition else ""
    return "\n".join([app, *(block.text for block in own)])


@pytest.fixture
def broker():
    return "redis"


@pytest.fixture
def broker_url(broker, private_server):
    if broker == "redis":
        yield private_server.url(0)
    elif url := rabbitmq_server.given_url():
        yield url
    else:
        with rabbitmq_or_skip() as server:
            yield server.url


@pytest.fixture
def stack(broker_url, private_server):
    """What has to end before the servers do."""
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def import_shop(stack, monkeypatch):
    """Makes a module of the text of a ``shop.py``."""
    # The manual's app would become the current one, and give its tasks to all later apps.
    monkeypatch.setattr(_state._tls, "current_app", None)
    monkeypatch.setattr(_state, "_on_app_finalizers", set(_state._on_app_finalizers))

    def import_shop(text):
        shop = ModuleType("shop")
        shop.text = text
        exec(text, vars(shop))
        stack.callback(close_app, shop.app)
        return shop

    return import_shop


@pytest.fixture
def launch_worker(request, stack, tmp_path_factory):
    """Starts a worker for such a module, and does not wait for it."""

    def launch_worker(shop, name, queues, **options):
        folder = tmp_path_factory.mktemp(name)
        (folder / "shop.py").write_text(shop.text, "utf-8")
        settings = {"task_default_queue": queues}
        process = LocalWorker(folder, settings, name, app_module="shop", **options)
        stack.callback(process.teardown)
        worker = LocalWorkerNode(process, shop.app)
        request.node.stash.setdefault(WORKERS, []).append(worker)
        return worker

    return launch_worker


@pytest.fixture
def open_shop(broker_url, private_server, import_shop, launch_worker):
    """Starts two workers with a page's tasks and the user's own code, and returns that module."""
    settings = {
        "broker_url": broker_url,
        "result_backend": private_server.url(1),
        "task_default_queue": uuid4().hex,
        # So that a busy machine is taken neither for an outage nor for a crash.
        "singleton_store_url": patient(private_server.url(1)),
        "singleton_lock_ttl": LOCK_TTL,
        "database_url": private_server.url(2),
    }

    def open_shop(page, own_code, edit=str, names=("one", "other")):
        shop = import_shop(f"{edit(shop_of(page))}\napp.conf.update({settings!r})\n{own_code}")
        queue = settings["task_default_queue"]
        shop.workers = [launch_worker(shop, name, queue) for name in names]
        assert all(worker.ready() for worker in shop.workers)
        return shop

    return open_shop
