"""A long line goes first on a busy worker, and no accident loses one of its runs, or a slot."""

from __future__ import annotations

import time

import psutil
import pytest

from support.apps.worker_app import history, open_gate
from support.tasks.deck_tasks import early, order, plain
from support.waiting import DEADLINE, wait_until
from support.worker.tiers import IN_CI, SLOW, for_each, row
from support.worker.worker_fleet import NO_REMOTE_CONTROL


class BusyWorker:
    """Two slots, which plain tasks fill. More of those are prefetched, and a line's lock is free.

    Args:
        replaced: How many brief tasks come before the second plain task.
        first: Options for the line's first call.

    Attributes:
        line: The task ids of the line. The first has passed the prefetched tasks.
        prefetched: Those of the plain tasks without a slot.
    """

    def __init__(self, fleet, label, task, replaced, **first):
        self.fleet, self.label = fleet, label
        (self.worker,) = fleet.workers
        self.key = order.lock(label).key
        self.line = []
        with order.lock(label):
            for number in range(5):
                options = first if number == 0 else {}
                self.line += fleet.publish(task, label, f"{label}-line", **options)
                fleet.wait_until_parked(self.key, number + 1)
            self.fill_slots("two")
            fleet.publish(plain, f"{label}-brief", f"{label}-brief", count=replaced)
            (last,) = fleet.publish(plain, label, f"{label}-one")
            self.prefetched = fleet.publish(plain, label, f"{label}-rest", count=3)
            fleet.wait_for_log(f"[{self.prefetched[-1]}] received")
            self.open("brief")
            wait_until(lambda: last in self.started(), "all slots are taken")
        wait_until(lambda: not fleet.locks.line(self.key), "it has given way, for lack of a slot")

    def fill_slots(self, *gates):
        """Shows that the worker has a slot for each gate."""
        ids = {self.fleet.publish(plain, self.label, f"{self.label}-{gate}")[0] for gate in gates}
        wait_until(lambda: ids <= set(self.started()), "all slots are taken")

    def open(self, *gates):
        open_gate(*(f"{self.label}-{gate}" for gate in gates))

    def started(self):
        return [run.task_id for run in history().runs(self.label)]

    def reserved(self):
        host = self.worker.hostname()
        calls = self.fleet.app.control.inspect([host], timeout=DEADLINE).reserved()[host]
        return [call["id"] for call in calls]

    def start_first(self):
        """Free one slot, and return the process of the line's first run, which gets it."""
        self.open("one")
        wait_until(lambda: len(self.started()) == 3, "the slot is taken")
        run = history().runs(self.label)[2]
        assert run.task_id == self.line[0]
        return psutil.Process(run.pid)

    def run_in_one_slot(self, count):
        """The task ids of the next starts, while a plain task stays in the other slot."""
        self.open("one", "line", "rest")
        wait_until(lambda: len(self.started()) == 2 + count, f"{count} more have started")
        return self.started()[2:]

    def has_both_slots(self):
        self.open("two")
        self.fill_slots("three", "four")
        self.open("three", "four")
        return True

    def revoke(self, task_id, **options):
        to_worker = {"destination": [self.worker.hostname()], "limit": 1, "timeout": DEADLINE}
        self.fleet.app.control.revoke(task_id, reply=True, **to_worker, **options)


@pytest.fixture
def busy_worker(new_fleet, label):
    def busy_worker(kind="redis", task=early, first=None, replaced=0, **settings):
        # The slot is kept for so long that even a slow machine hands the lock over within that.
        settings = {"slot_kept_for": 3, "include": ["support.tasks.deck_tasks"], **settings}
        fleet = new_fleet(kind, **settings)
        fleet.start()
        return BusyWorker(fleet, label, task, replaced, **first or {})

    return busy_worker


@pytest.mark.by_version
@pytest.mark.parametrize(
    ("kind", "task"),
    [
        row(IN_CI, "redis", early),
        row(IN_CI, "direct", order),
        row(SLOW, "redis", order),
        row(SLOW, "quorum", early),
    ],
)
def test_the_whole_line_runs_before_the_tasks_that_wait_for_its_slot(busy_worker, kind, task):
    busy = busy_worker(kind, task)

    assert busy.run_in_one_slot(8) == busy.line + busy.prefetched
    assert busy.has_both_slots()


def test_other_tasks_get_the_other_slot(busy_worker):
    busy = busy_worker()
    busy.start_first()

    busy.open("two", "rest")

    wait_until(lambda: len(busy.started()) == 6, "the prefetched tasks have started")
    assert busy.started()[3:] == busy.prefetched
    busy.run_in_one_slot(8)


@pytest.mark.by_version
def test_it_also_passes_the_tasks_that_celery_has_let_into_a_full_pool(busy_worker):
    """Each child that is replaced makes room for one task too many."""
    busy = busy_worker(worker_max_tasks_per_child=1, replaced=3)

    busy.start_first()

    started = busy.run_in_one_slot(8)
    assert [each for each in started if each in busy.line] == busy.line


@SLOW
@pytest.mark.parametrize("setup", [{"needs_name": "renamed"}, {"worker_pool_putlocks": False}])
def test_the_line_queues_for_its_slots_where_no_run_can_pass(busy_worker, setup):
    busy = busy_worker(**setup)

    assert busy.run_in_one_slot(8) == busy.prefetched + busy.line


@for_each("how", revoke=IN_CI, terminate=SLOW, expiry=SLOW)
def test_if_it_is_revoked_before_its_start_the_next_one_goes_first(busy_worker, how):
    busy = busy_worker(first={"expires": 10 if how == "expiry" else None})

    if how == "expiry":
        time.sleep(10)
    else:
        busy.revoke(busy.line[0], terminate=how == "terminate")

    busy.open("one", "line")
    assert busy.fleet.final_state(busy.line[0]) == "REVOKED"
    wait_until(lambda: busy.line[1] in busy.reserved(), "the next one waits for a slot")
    # Celery gives the slot of a revoked task to the one behind it.
    assert busy.run_in_one_slot(7) == [busy.prefetched[0], *busy.line[1:], *busy.prefetched[1:]]
    assert busy.has_both_slots()


@pytest.mark.by_version
@for_each("how", kill=IN_CI, terminate=IN_CI)
def test_if_its_body_is_killed_the_line_goes_on_in_order(busy_worker, how):
    busy = busy_worker()
    process = busy.start_first()

    if how == "kill":
        process.kill()
    else:
        busy.revoke(busy.line[0], terminate=True)

    assert busy.fleet.final_state(busy.line[0]) == {"kill": "FAILURE", "terminate": "REVOKED"}[how]
    started = busy.run_in_one_slot(8)
    assert [each for each in started if each in busy.line] == busy.line
    assert busy.has_both_slots()


@for_each("how", SIGKILL=IN_CI, SIGTERM=SLOW)
def test_if_its_worker_ends_before_its_start_another_one_runs_the_line(busy_worker, how):
    busy = busy_worker("direct")

    if how == "SIGKILL":
        busy.worker.kill()
    else:
        busy.worker.container.kill(how)
        wait_until(lambda: busy.fleet.queued() >= 4, "the parked runs are handed back")
    busy.open("one", "two", "line", "rest")
    busy.fleet.start()

    assert {busy.fleet.final_state(task_id) for task_id in busy.line} == {"SUCCESS"}
    assert sorted(each for each in busy.started() if each in busy.line) == sorted(busy.line)


@SLOW
def test_a_slot_that_is_kept_is_not_lost_with_the_connection(busy_worker, rabbitmq):
    busy = busy_worker("direct", slot_kept_for=3600, **NO_REMOTE_CONTROL)
    busy.start_first()
    busy.fleet.locks.pause(busy.key, 10 * DEADLINE)
    busy.open("line", "rest")
    assert busy.fleet.final_state(busy.line[0]) == "SUCCESS"
    time.sleep(1)
    assert len(busy.started()) == 3, "the slot is not kept"

    rabbitmq.close_connections()

    assert {busy.fleet.final_state(task_id) for task_id in busy.prefetched} == {"SUCCESS"}
    assert busy.has_both_slots()
    busy.fleet.locks.resume(busy.key)
    assert {busy.fleet.final_state(task_id) for task_id in busy.line} == {"SUCCESS"}
