"""However many large calls wait, a worker needs about as much memory as for plain tasks."""

from __future__ import annotations

import re
import time
import tracemalloc
from collections import Counter
from functools import partial
from pathlib import Path

import pytest

from celery_singleton_lock import SingletonTask
from celery_singleton_lock.worker.brokers.base import BYTES_AT_ONCE
from support.tasks.line_tasks import add, one, without_lock
from support.waiting import DEADLINE, wait_until
from support.worker.long_lines import starts, wait_until_all_wait
from support.worker.operator_commands import run_command
from support.worker.safe_kills import main_of
from support.worker.tiers import HOSTED, IN_CI, for_each, row

MEGABYTE = "x" * 1_000_000


def peak(worker):
    """The most memory that its main process has ever had, in kB."""
    status = Path(f"/proc/{main_of(worker).pid}/status")
    if not status.exists():
        pytest.skip("only Linux reports the peak of a process")
    return int(re.search(r"VmHWM:\s*(\d+)", status.read_text("utf-8"))[1])


@pytest.mark.parametrize(
    ("kind", "count", "tenants", "own"),
    [
        *(row(HOSTED, k, 300, n, {}) for k in ("redis", "direct", "quorum") for n in (1, 30, 300)),
        *(row(HOSTED, kind, 300, 1, {"compression": "zlib"}) for kind in ("redis", "direct")),
        *(row(HOSTED, kind, "more", 1, {}) for kind in ("redis", "direct")),
        *(row(HOSTED, "direct", 100, n, {"singleton_max_backlogs": 0}) for n in (1, 100)),
    ],
)
def test_the_main_process_needs_at_most_twice_the_memory_of_a_plain_worker(
    new_fleet, kind, count, tenants, own, new_label, given
):
    count = given.large_calls if count == "more" else count
    fleet = new_fleet(kind, own_lock_server=True, include=["support.tasks.line_tasks"], **own)
    fleet.publish(without_lock, label := new_label(), 0, MEGABYTE, count=50)
    (plain,) = fleet.start()
    starts(label, 50)
    most = 2 * peak(plain)
    fleet.stop(plain)
    fleet.locks.pause(one, 100 * DEADLINE)
    label = new_label()
    publish = partial(fleet.publish, one, label, compression=own.get("compression"))
    sent = [publish(n % tenants, MEGABYTE)[0] for n in range(count)]

    # One worker reads all calls and stops, and another one finds what that has left.
    (first,) = fleet.start()
    assert fleet.final_state(*fleet.publish(add, 1, 2), 5 * DEADLINE) == "SUCCESS"
    peaks = [peak(first)]
    # Celery hangs if it stops while it sends a large message to a pool process, also without us.
    inspect = fleet.app.control.inspect([first.hostname()], timeout=DEADLINE, limit=1)
    wait_until(lambda: not any(inspect.reserved().values()), "no run is on its way to the pool")
    fleet.stop(first)
    (second,) = fleet.start()
    fleet.locks.resume(one)

    assert Counter(starts(label, count)) == Counter(sent)
    print(f"Peaks in kB: {most // 2} for plain tasks, then {peaks[0]} and {peak(second)}")
    assert max(*peaks, peak(second)) <= most


@HOSTED
def test_a_full_worker_stops_reading_while_the_broker_takes_nothing_back(
    new_fleet, troubled, label
):
    fleet = new_fleet("direct", own_lock_server=True, include=["support.tasks.line_tasks"])
    fleet.locks.pause(one, DEADLINE)
    sent = fleet.publish(one, label, 0, MEGABYTE, count=100)

    with troubled("its user may not write there"):
        (worker,) = fleet.start()
        worker.wait_for_log("Could not create a backlog")
        time.sleep(10)
        assert fleet.queued() > 50

    fleet.locks.resume(one)
    assert set(starts(label, 100)) == set(sent)


@for_each("kind", redis=HOSTED, direct=HOSTED)
@pytest.mark.parametrize("most_backlogs", [200, 0])
def test_a_large_call_gets_its_free_lock_while_others_fill_the_worker(
    new_fleet, kind, most_backlogs, label
):
    options = {"ack_emulation": bool(most_backlogs)} if kind == "redis" else {}
    fleet = new_fleet(
        kind,
        own_lock_server=True,
        include=["support.tasks.line_tasks"],
        singleton_max_backlogs=most_backlogs,
        broker_transport_options=options,
    )
    keys = [one.lock(label, tenant).key for tenant in range(40)]
    for key in keys:
        fleet.locks.pause(key, 100 * DEADLINE)
    fleet.start()
    sent = [fleet.publish(one, label, tenant, MEGABYTE)[0] for tenant in range(40)]
    assert fleet.final_state(*fleet.publish(add, 1, 2)) == "SUCCESS"

    for tenant in (39, 0, 20):
        fleet.locks.resume(keys[tenant])
        assert fleet.final_state(sent[tenant]) == "SUCCESS"


@for_each("kind", redis=IN_CI, direct=IN_CI, quorum=HOSTED)
@pytest.mark.parametrize("command", [["requeue"], ["discard", one.name, "--yes"]], ids=str)
@for_each("compression", none=IN_CI, zlib=HOSTED)
def test_commands_hold_a_few_large_calls_at_a_time_also_behind_small_ones(
    new_fleet, kind, command, compression, label
):
    fleet = new_fleet(kind, own_lock_server=True, include=["support.tasks.line_tasks"])

    @fleet.app.task(base=SingletonTask, name=one.name, lock_name=one.lock_name, shared=False)
    def as_the_operator_knows_it(label, tenant=0, padding=""): ...

    fleet.locks.pause(one, DEADLINE)
    (worker,) = fleet.start(returned_at_stop=0)
    fleet.publish(one, label, count=80)
    fleet.publish(one, label, 0, MEGABYTE, count=40, compression=compression.replace("none", ""))
    wait_until_all_wait(fleet, 120)
    fleet.stop(worker)

    tracemalloc.start()
    try:
        code, output = run_command(fleet.app, *command, "--timeout", "0.3")
        _, most = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert (code, fleet.in_backlogs()) == (0, 0), output
    assert most < 25 * BYTES_AT_ONCE
