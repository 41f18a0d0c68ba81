"""What it costs a worker to park many calls."""

from __future__ import annotations

import pytest

from celery_singleton_lock.worker.waiting.parking import MOST_PARKED
from support.apps.worker_app import add, hold_in_line, open_gate, run_in_line
from support.waiting import DEADLINE, wait_until
from support.worker.safe_kills import main_of

#: Bytes in the main process for each call that it has parked.
MOST_MEMORY = 12_000
#: A backlog would hide the cost.
WITHOUT_BACKLOG = {
    "worker.waiting.overflow.LONGEST_LINE": MOST_PARKED,
    "worker.waiting.overflow.LONGEST_LINE_TO_KEEP_ORDER": MOST_PARKED,
}


@pytest.mark.nightly(part="slow")
def test_a_parked_call_costs_little_memory_and_keeps_no_other_task_waiting(given, new_fleet, label):
    # Given a worker that has warmed up, with a run that holds the lock and one that waits
    fleet = new_fleet("direct", own_lock_server=True, patched=WITHOUT_BACKLOG)
    (worker,) = fleet.start(concurrency=4)
    fleet.publish(hold_in_line, label)
    fleet.publish(run_in_line, label)
    fleet.wait_for_log("is waiting in line")
    for _ in range(200):
        assert fleet.final_state(*fleet.publish(add, 1, 2)) == "SUCCESS"
    before = main_of(worker).memory_full_info().uss

    # When many others want it: with the one above, --long has all that a worker parks
    task_ids = fleet.publish(run_in_line, label, count=given.parked_at_once - 1)
    log = f"[{task_ids[-1]}] is waiting in line"
    wait_until(lambda: log in worker.logs(), "all wait", timeout=4 * DEADLINE)

    assert (main_of(worker).memory_full_info().uss - before) / len(task_ids) < MOST_MEMORY
    assert fleet.final_state(*fleet.publish(add, 1, 2)) == "SUCCESS"
    open_gate(label)
