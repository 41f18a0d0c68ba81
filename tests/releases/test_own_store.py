"""A store that somebody wrote for an earlier release still does: it knows nothing that came later.

The tests of the suite are here too. A new one must leave out a store that cannot know what it asks.
"""

from __future__ import annotations

import subprocess
import sys
import textwrap
from importlib import import_module
from pathlib import Path
from types import ModuleType

import pytest

from celery_singleton_lock.testing.store_suite import *  # noqa: F403
from support.fake_clock import FakeClock
from support.releases import released
from support.releases.released import write_own_store

pytestmark = pytest.mark.nightly(part="releases")


@pytest.fixture(scope="module", params=released.FOR_STORE_SUITE, ids=lambda release: release.commit)
def earlier(request):
    return request.param


@pytest.fixture(scope="module")
def shop(release, tmp_path_factory) -> Path:
    """A folder with the store in it."""
    folder = tmp_path_factory.mktemp("shop")
    write_own_store(release, folder / "shop_locks")
    return folder


@pytest.fixture(scope="module")
def shop_locks(shop) -> ModuleType:
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(shop)
        module = import_module("shop_locks")
    for name in [name for name in sys.modules if name.partition(".")[0] == "shop_locks"]:
        del sys.modules[name]  # the next release has a package of the same name
    return module


@pytest.fixture
def clock() -> FakeClock:
    return FakeClock()


@pytest.fixture
def store(shop_locks, clock):
    return shop_locks.SlowStore(clock=clock)


@pytest.fixture
def let_time_pass(clock):
    return clock.advance


@pytest.fixture
def lose_data(store):
    return store.lose_data


PROGRAM = """
import os, time
from celery import Celery
from celery.contrib.testing.worker import start_worker
from celery_singleton_lock import SingletonTask, lock, locks

app = Celery("shop", broker="memory://", backend="cache+memory://")
app.conf.singleton_store_url = "shop_locks.SlowStore://db.internal/locks"
app.conf.broker_transport_options = {"polling_interval": 0.01}

@app.task(base=SingletonTask)
def report(month):
    return month

@app.task(base=SingletonTask, lock_args="sku", on_conflict="wait")
def count_stock(sku, quantity):
    return quantity

@app.task(base=SingletonTask, lock_scope="one_in_total")
def rebuild(shop):
    return shop

with lock(app, "inventory", "anvil") as lease:
    print("by hand:", lease.fencing_token > 0, len(list(locks(app))))
print("eager:", report.apply(("May",)).get())
calls = [rebuild.delay("north") for _ in range(2)]
print("published:", [not call.is_duplicate for call in calls])

with start_worker(app, pool="threads", concurrency=2, perform_ping_check=False):
    with count_stock.lock("anvil", 0):
        waiting = [count_stock.delay("anvil", number) for number in range(3)]
        while locks(app).status(count_stock.lock("anvil", 0).key).waiting < 3:
            time.sleep(0.01)
    print("in line:", sorted(run.get(timeout=60) for run in waiting))
    print("in total:", [call.get(timeout=60) for call in calls])
    give_up_at = time.monotonic() + 10  # less than the TTL, so that no lock just expires
    while list(locks(app)) and time.monotonic() < give_up_at:
        time.sleep(0.01)  # Celery stores a result before the lock is released
    print("free:", not list(locks(app)), flush=True)
    os._exit(0)  # a worker takes seconds to stop
"""


def test_an_older_custom_store_still_serves_workers_eager_runs_and_manual_locks(shop):
    process = subprocess.run(
        [sys.executable, "-c", textwrap.dedent(PROGRAM)],
        cwd=shop,
        capture_output=True,
        text=True,
        check=False,
    )

    assert process.stdout.splitlines() == [
        "by hand: True 1",
        "eager: May",
        "published: [True, False]",
        "in line: [0, 1, 2]",
        "in total: ['north', 'north']",
        "free: True",
    ], process.stderr
