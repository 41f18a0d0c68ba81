"""Spawned pool processes work like forked ones. ``tox run -e spawn`` runs more tests with them."""

from __future__ import annotations

import os
from contextlib import ExitStack, suppress

import celery
import pytest
from celery import Celery
from celery.exceptions import WorkerLostError
from prometheus_client import CollectorRegistry
from prometheus_client.multiprocess import MultiProcessCollector

from celery_singleton_lock import lock
from redis_server import RedisServer
from support.waiting import DEADLINE, LOCK_TTL, wait_until
from support.worker.local_nodes import LocalWorker, close_app
from support.worker.tiers import IN_CI, SLOW, row

pytestmark = pytest.mark.skipif(celery.VERSION < (5, 7), reason="Celery can spawn since 5.7")

#: Only the main process imports this.
MAIN = """
import os
os.environ["PROMETHEUS_MULTIPROC_DIR"] = os.getcwd()

import billiard
from celery_singleton_lock.prometheus import count_locks
from shop import app

count_locks()
if method := app.conf.get("billiard_default"):
    billiard.set_start_method(method)
"""

SHOP = """
import os
from celery import Celery
from celery_singleton_lock import SingletonTask, lock
from celery_singleton_lock.app.locks import AppLocks

app = Celery("shop", changes=SETTINGS)

@app.task(base=SingletonTask, lock_name="stock", lock_args="sku", on_conflict="skip")
def restock(sku):
    other = Celery("shop", set_as_current=False, changes={"singleton_store_url": "memory://"})
    with lock(app, "stock", sku, wait_timeout=1):
        return lock(other, "stock", sku).holder() is None

@app.task(base=SingletonTask, lock_args=os.getpid, on_conflict="wait", lock_name="of_child")
def die():
    os.kill(os.getpid(), 9)

@app.task
def clock_ahead():
    return AppLocks.of(app).clock_ahead
"""


@pytest.fixture(
    scope="module",
    params=[
        row(SLOW, {}, id="fork"),
        row(SLOW, {"worker_pool_start_method": "spawn"}, id="spawn"),
        row(IN_CI, {"billiard_default": "spawn"}, id="spawn by default, as on macOS"),
    ],
)
def shop(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("shop")
    with RedisServer() as server, ExitStack() as stack:
        settings = {
            "broker_url": server.url(),
            "result_backend": server.url(),
            "task_default_queue": "shop",
            "singleton_lock_ttl": LOCK_TTL,
            "worker_proc_alive_timeout": DEADLINE,
            **request.param,
        }
        (folder / "main.py").write_text(MAIN, "utf-8")
        (folder / "shop.py").write_text(SHOP.replace("SETTINGS", repr(settings)), "utf-8")
        worker = LocalWorker(folder, settings, concurrency=1, app_module="main")
        stack.callback(worker.teardown)
        worker.ready()
        app = Celery(set_as_current=False, changes={**settings, "folder": folder})
        yield app
        close_app(app)


def kill_child(shop):
    with pytest.raises(WorkerLostError):
        shop.send_task("shop.die").get(DEADLINE)


def test_a_task_can_take_its_own_lock_again_but_another_app_has_its_own_locks(shop):
    assert shop.send_task("shop.restock", ("anvil",)).get(DEADLINE) is True


def test_a_child_knows_what_the_main_process_has_measured(shop):
    assert shop.send_task("shop.clock_ahead").get(DEADLINE) != 0.0


def test_a_lock_whose_key_only_the_child_knows_is_released_when_that_is_killed(shop):
    kill_child(shop)

    wait_until(lambda: not shop.backend.client.keys("*:of_child:*"), "the lock is free")


def test_monitors_learn_of_a_skipped_call(shop):
    events = []
    with shop.connection() as connection, lock(shop, "stock", "held"):
        receiver = shop.events.Receiver(connection, handlers={"singleton-refused": events.append})

        def has_event():
            shop.send_task("shop.restock", ("held",))  # again, because it subscribes only now
            with suppress(TimeoutError):
                receiver.capture(timeout=1, wakeup=False)
            return events

        assert wait_until(has_event, "an event has come")[0]["outcome"] == "skip"


def test_metrics_are_counted_and_a_new_child_takes_over_the_files(shop):
    registry = CollectorRegistry()
    MultiProcessCollector(registry, str(shop.conf.folder))
    seen = []
    for _ in range(2):
        kill_child(shop)
        count = registry.get_sample_value("celery_singleton_acquired_total", {"task": "shop.die"})
        seen.append((count, {name for name in os.listdir(shop.conf.folder) if ".db" in name}))

    (first_count, first_files), second = seen
    assert second == (first_count + 1, first_files)
