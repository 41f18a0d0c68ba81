"""Real workers do what the table of pools says, and the advice of ``release`` works on them."""

from __future__ import annotations

import re
import time

import celery
import pytest
from celery.bin.base import CLIContext
from click.testing import CliRunner

from celery_singleton_lock.cli import singleton
from celery_singleton_lock.worker.pools import pool_name, pool_named
from support.apps.worker_app import hold, hold_beyond_ttl, open_gate
from support.asking import ask
from support.waiting import DEADLINE, wait_until
from support.worker.tiers import SLOW

LIMIT = 1.0
POOLS = [
    "prefork",
    *(pytest.param(pool, marks=SLOW) for pool in ("threads", "solo", "gevent", "eventlet")),
]

pytestmark = pytest.mark.by_version


@pytest.mark.parametrize("pool", POOLS)
def test_each_pool_enforces_the_time_limits_listed_in_the_table(
    shared_worker, history, new_label, pool
):
    worker, table = shared_worker(pool), pool_named(pool_name(pool))
    limits = {"time_limit": table.has_time_limit, "soft_time_limit": pool == "prefork"}

    for limit, is_enforced in limits.items():
        label = new_label()
        result = hold.apply_async((label,), queue=worker.worker_queue, **{limit: LIMIT})
        if not is_enforced:
            history.wait_for_starts(label)
            time.sleep(2 * LIMIT)
            open_gate(label)
        result.get(timeout=DEADLINE, propagate=False)

        assert result.state == ("FAILURE" if is_enforced else "SUCCESS"), limit
    assert (f"the {pool} pool does not enforce" in worker.logs()) != table.has_time_limit


@pytest.mark.parametrize("pool", POOLS)
def test_release_suggests_a_way_to_stop_a_run_that_works_on_its_pool(
    app, shared_worker, history, label, pool
):
    worker, table = shared_worker(pool), pool_named(pool_name(pool), celery.__version__)
    result = hold_beyond_ttl.apply_async((label,), queue=worker.worker_queue)
    history.wait_for_starts(label)

    # A solo worker never answers during a run, so do not wait long for it.
    words = "release", hold.lock(label).key, "-y", "-t", str(0.1 if pool == "solo" else DEADLINE)
    context = CLIContext(app, no_color=True, workdir=None, quiet=False)
    said = CliRunner().invoke(singleton, words, obj=context).output

    advice = re.search(r"control terminate (\w+) (\S+)", said)
    assert bool(advice) == table.can_terminate, said
    if advice:
        app.control.terminate(advice[2], signal=advice[1])
        wait_until(lambda: hold.holder(label) is None, "the lock is free")
    else:
        assert f"kill -9 {worker.container.process.pid}\n" in said
        # Only to this worker, because another one's late REVOKED could overwrite the success.
        app.control.terminate(result.id, destination=[worker.hostname()])
        if pool != "solo":
            ask(app, worker.hostname(), "ping")  # its own write comes before this answer
        time.sleep(LIMIT)
        open_gate(label)
        history.wait_for_ends(label)
        # Ask the backend: terminate may have stored REVOKED, which the result would remember.
        wait_until(
            lambda: app.backend.get_state(result.id) == "SUCCESS", "the run has survived terminate"
        )
