"""What a call costs while runs wait for many locks, as counts of requests to a real Redis."""

from __future__ import annotations

from contextlib import closing

import pytest

from celery_singleton_lock.locking.keys import wildcard_of
from celery_singleton_lock.locking.stores import store_from_url
from celery_singleton_lock.locking.stores.base import Claimant, LockRequest
from celery_singleton_lock.locking.stores.scripts.constants import LONGEST_DOZE
from celery_singleton_lock.worker.waiting.lines import Moment, WorkerLines
from celery_singleton_lock.worker.waiting.runs import TrackedRun
from support.contract.crowded_fleet import CrowdedFleet
from support.unit.simulated_fleet import key_of

FEW, MANY = 50, 500
BODY, SLOTS, HOUR = 0.05, 2, 3600.0


@pytest.fixture
def new_fleet(private_server):
    """Each fleet replaces the last one."""
    url, patches = private_server.url(), pytest.MonkeyPatch()
    with private_server.client() as client, closing(store_from_url(url, "the test")) as store:

        def new_fleet(broker="redis", workers=1):
            patches.undo()
            fleet = CrowdedFleet(patches, store, client, broker)
            for _ in range(workers):
                fleet.add_worker(SLOTS)
            return fleet

        yield new_fleet
        patches.undo()


def keys(customers):
    return map(key_of, range(customers))


def publish(fleet, customers):
    """Two calls for each customer. Returns when the workers have parked them."""
    for customer in [*range(customers)] * 2:
        fleet.publish(1, BODY, customer)
    while sum(worker.runs.parked for worker in fleet.workers) < 2 * customers:
        fleet.run(1.0)
    fleet.run(3.0)


def hold(fleet, key):
    request = LockRequest(key, "holder", HOUR, Claimant("", "elsewhere", 7))
    assert fleet.store.acquire(request).is_acquired


def pause_task(fleet, seconds=HOUR):
    fleet.store.pause(wildcard_of(key_of(0)), "ann", 7, seconds)


def resume_task(fleet, customers):
    fleet.store.resume(wildcard_of(key_of(0)))
    for key in keys(customers):
        fleet.store.rouse(key)


# --- ways in which many locks become free together ---


def the_task_is_resumed(fleet, customers):
    pause_task(fleet)
    publish(fleet, customers)
    yield
    resume_task(fleet, customers)


def its_pause_expires(fleet, customers):
    ends_at = fleet.clock() + 20.0
    pause_task(fleet, 20.0)
    publish(fleet, customers)
    fleet.run(ends_at - fleet.clock() - 3.0)
    yield
    fleet.run(3.0)


def their_holder_releases_them(fleet, customers):
    for key in keys(customers):
        hold(fleet, key)
    publish(fleet, customers)
    yield
    for key in keys(customers):
        fleet.store.release(key, "holder")


def redis_loses_its_data(fleet, customers):
    pause_task(fleet)
    publish(fleet, customers)
    yield
    fleet.clock.client.flushall()
    while not fleet.started:
        fleet.run(0.1)


WAYS = [the_task_is_resumed, its_pause_expires, their_holder_releases_them, redis_loses_its_data]


def work_off(fleet, way, customers):
    """Returns the requests for a call, and the share of time in which the slots were busy."""
    for _ in way(fleet, customers):
        fleet.requests.clear()
    began = fleet.clock()
    while len(fleet.started) < len(fleet.calls):
        assert fleet.clock() < began + 120, "a call starves"
        fleet.run(0.05)
    busy = sum(call.seconds for call in fleet.calls) / SLOTS / len(fleet.workers)
    figures = fleet.requests.total() / len(fleet.calls), busy / (fleet.clock() - began)
    fleet.run_to_the_end()
    return figures


@pytest.mark.parametrize(
    ("way", "broker", "workers"),
    [
        *((way, "redis", 1) for way in WAYS),
        (the_task_is_resumed, "no backlogs", 1),  # the worker keeps most of the calls
        (the_task_is_resumed, "rabbitmq", 2),
    ],
)
def test_a_call_costs_no_more_with_ten_times_as_many_locks(new_fleet, way, broker, workers):
    few, _ = work_off(new_fleet(broker, workers), way, FEW)
    fleet = new_fleet(broker, workers)
    many, busy = work_off(fleet, way, MANY)

    assert many <= 1.3 * few
    assert many < 8
    assert busy > 0.8
    assert fleet.longest_job_wait < 1.0


def test_a_resume_hands_a_worker_few_locks_for_which_it_has_no_slot(new_fleet):
    fleet = new_fleet()

    work_off(fleet, the_task_is_resumed, MANY)

    assert fleet.requests["decline"] < MANY / 4
    started = {call: place for place, call in enumerate(fleet.started)}
    pairs = zip(fleet.calls[:MANY], fleet.calls[MANY:], strict=True)
    assert all(started[first] < started[second] for first, second in pairs)


def test_each_held_lock_is_reported_once_and_then_only_renewed(new_fleet):
    fleet = new_fleet()
    for key in keys(MANY):
        hold(fleet, key)

    publish(fleet, MANY)
    fleet.run(4 * LONGEST_DOZE)

    assert fleet.requests["report"] <= 1.3 * MANY
    assert fleet.requests["doze on"] <= 5 * MANY
    assert {fleet.store.status(key).waiting for key in keys(MANY)} == {2}
    assert fleet.longest_job_wait < 1.0


@pytest.mark.parametrize("state", ["held", "paused"])
def test_a_lock_that_is_not_free_stays_in_line_while_the_worker_has_no_slot(new_fleet, state):
    """Else its runs would lose their turn, no operator would see them, and a pause would count."""
    fleet, key = new_fleet("no backlogs"), key_of(MANY)
    if state == "held":
        hold(fleet, key)
    else:
        fleet.store.pause(key, "ann", 7, HOUR)
    pause_task(fleet)
    publish(fleet, MANY + 1)

    resume_task(fleet, MANY + 1)

    for _ in range(20):
        fleet.run(1.0)
        assert fleet.store.status(key).waiting == 2
        assert fleet.workers[0].parking._reporter.is_out_of_reach(key) == (state == "paused")
    assert MANY < len(fleet.started) < 2 * MANY


def test_large_customers_do_not_keep_the_slots_from_small_ones(new_fleet):
    fleet = new_fleet("no backlogs")  # else the calls would go back to their queue, in order
    pause_task(fleet)
    large = [call for customer in range(8) for call in fleet.publish(30, BODY, customer)]
    small = [fleet.publish(1, BODY, customer)[0] for customer in range(8, 28)]
    fleet.run(5.0)

    resume_task(fleet, 28)
    while not all(call.ends for call in small):
        fleet.run(0.1)

    assert sum(call.ends for call in large) < len(large) / 3


def test_a_free_lock_is_soon_found_behind_many_that_were_paused_again(new_fleet):
    fleet = new_fleet("no backlogs")
    pause_task(fleet)
    publish(fleet, MANY)
    resume_task(fleet, MANY)
    fleet.run(2.0)
    *_, last = fleet.workers[0].parking._lines.waiting_for_slots()

    for key in {*keys(MANY)} - {last}:
        fleet.store.pause(key, "ann", 7, HOUR)
    fleet.run(4.0)

    assert all(call.ends for call in fleet.calls if call.key == last)


def test_a_busy_lock_with_a_free_slot_does_not_keep_others_from_being_called_up():
    lines = WorkerLines()
    for number, key in enumerate(["other", "busy"]):
        lines.come_back(TrackedRun(key, key, number), waits_for_resume=False)
        lines.give_way(key)
    lines.moment = Moment(slots=SLOTS)
    lines.send_from_behind("busy")
    lines.todo.report.clear()

    lines.call_up_more()

    assert lines.todo.report == ["other"]
