"""What a fleet promises about its lines, in virtual time. A failure repeats with its seed."""

from __future__ import annotations

from functools import partial

import pytest

from celery_singleton_lock.locking.stores.base import ON_DECK_FOR
from celery_singleton_lock.locking.stores.terms import HEAD_START
from celery_singleton_lock.messages.headers import Waiting
from celery_singleton_lock.worker.backlog.fetcher import Fetcher
from celery_singleton_lock.worker.waiting.lines import WorkerLines
from celery_singleton_lock.worker.waiting.overflow import Overflow
from celery_singleton_lock.worker.waiting.precedence import Precedence
from support.unit.simulated_fleet import BROKERS, Fleet

#: Seconds of a dozen steps. A lock that is idle for longer has waited for a timer or a heartbeat.
AT_ONCE = 0.05


def places_lost(fleet, calls):
    """The most places that one of these calls has started later than it was published."""
    places = {call: place for place, call in enumerate(calls)}
    started = filter(places.__contains__, fleet.started)
    return max(place - places[call] for place, call in enumerate(started))


def share(worker, calls):
    """Its share of these calls, as a multiple of its share of the slots."""
    slots = sum(peer.slots for peer in worker.fleet.workers)
    return sum(call.worker is worker for call in calls) / len(calls) * slots / worker.slots


def add_workers(fleet, least_slots=1):
    for _ in range(fleet.chance.randint(1, 3)):
        fleet.add_worker(fleet.chance.randint(least_slots, 4))


def a_long_line_starts_in_order_and_leaves_its_lock_no_idle_time(fleet):
    add_workers(fleet, least_slots=2)
    fleet.pause(0)
    calls = fleet.publish(300, fleet.chance.choice([0.002, 0.02, 0.2]))
    fleet.run(1.0)

    fleet.resume()
    fleet.run_to_the_end()

    assert places_lost(fleet, calls) == 0
    assert fleet.longest_idle < AT_ONCE


def no_seat_is_idle_beside_a_waiting_run_with_a_slot(fleet):
    add_workers(fleet)
    fleet.publish(150, 0.5, limit=fleet.chance.choice([2, 3, 5]))

    fleet.run_to_the_end()

    assert fleet.longest_idle < 3 * AT_ONCE


def a_run_on_a_busy_worker_is_not_starved_by_a_stream_on_another(fleet):
    fleet.add_worker(2)
    fleet.add_worker(1, "busy")
    fleet.publish(2, 3.5)  # longer than a run waits in its slot
    fleet.run(0.1)
    (call,) = fleet.publish(1, 0.1, queue="busy")
    fleet.publish(4, 0.1, lock=None, queue="busy")

    for _ in range(40):  # more than either worker can do
        fleet.publish(1, 3.5)
        fleet.publish(11, 0.1, lock=None, queue="busy")
        fleet.run(1.0)

    assert call.ends, "it starves"


def floods_do_not_starve_a_later_call(fleet):
    fleet.add_worker(2)
    for lock in range(3 if fleet.broker != "no backlogs" else 1):
        fleet.publish(200, 0.2, lock)
    (call,) = fleet.publish(1, 0.2, lock=9)

    while not call.ends:
        fleet.run(0.5)
        assert len(fleet.started) < len(fleet.calls) / 3, "it starves"


def a_busy_worker_leaves_calls_in_the_broker_for_an_added_one(fleet):
    first = fleet.add_worker(2)
    for lock in range(40):
        fleet.publish(4, 0.5, lock)
    fleet.publish(20, 0.5, lock=None)  # so that the queue is not empty, and nothing goes back
    fleet.run(3.0)
    assert first.broker.held() <= 3 * first.initial_prefetch_count, "it hoards"

    added, before = fleet.add_worker(4), len(fleet.started)
    fleet.run_to_the_end()

    assert share(added, fleet.started[before:]) > 0.8


def an_added_worker_gets_its_share_of_what_another_has_read_in_a_pause(fleet):
    locks, calls, limit = fleet.chance.choice([(1, 48, 6), (30, 3, 1), (90, 1, 1)])
    fleet.add_worker(2)
    fleet.pause(*range(locks))
    for lock in range(locks):
        fleet.publish(calls, 2.0, lock, limit)
    fleet.run(2.0)
    fleet.resume()
    fleet.run(1.0)

    added, before = fleet.add_worker(4), len(fleet.started)
    fleet.run_to_the_end()

    assert share(added, fleet.started[before:]) > 0.7, "it gets too few"


def the_order_survives_a_warm_shutdown(fleet):
    worker = fleet.add_worker(2)
    fleet.pause(0)
    calls = fleet.publish(fleet.chance.choice([40, 150]), 0.01)
    fleet.run(1.0)

    worker.stop()
    fleet.run(0.1)
    fleet.resume()
    fleet.add_worker(2)
    fleet.run_to_the_end()

    assert places_lost(fleet, calls) == 0, "out of order"


def nothing_is_lost_in_pauses_deploys_and_kills(fleet):
    chance = fleet.chance
    limits = {None: 1, 0: 1, 1: 1, 2: chance.randint(2, 5)}
    add_workers(fleet)
    for _ in range(12):
        lock = chance.choice(list(limits))
        seconds = chance.choice([0.002, 0.05, 0.3])
        fleet.publish(
            chance.choice([1, 5, 70]), seconds, lock, limits[lock], urgency=chance.choice([0, 0, 3])
        )
        fleet.run(chance.choice([0.003, 0.05, 1.0]))
        worker, add = chance.choice(fleet.workers), partial(fleet.add_worker, chance.randint(1, 4))
        pause = partial(fleet.pause, chance.randrange(3))
        chance.choice([worker.stop, worker.kill, add, pause, fleet.resume])()
        if not fleet.workers:
            add()

    fleet.resume()
    fleet.run_to_the_end()


def workers_share_a_backlog_by_their_slots(fleet):
    fleet.add_worker(1)
    fleet.pause(0)
    calls = fleet.publish(600, fleet.chance.choice([0.002, 0.02, 0.2]))
    fleet.run(1.0)
    added = fleet.add_worker(2)
    fleet.run(1.0)

    fleet.resume()
    fleet.run_to_the_end()

    assert 0.8 < share(added, calls[60:]) < 1.2


def a_hot_lock_is_fetched_and_reported_in_batches(fleet):
    fleet.add_worker(2)
    fleet.add_worker(2)
    calls = fleet.publish(800, 0.001)

    fleet.run_to_the_end()

    assert fleet.trips["fetch"] + fleet.trips["report"] < len(calls) / 3, "too many round trips"
    assert places_lost(fleet, calls) <= 8


def bulk_and_urgent(fleet):
    """The urgencies of two priorities. On Redis, it is the bulk that needs one."""
    return (-1, 0) if fleet.broker == "redis" else (0, 1)


def an_urgent_call_passes_a_long_line_and_its_backlog(fleet):
    add_workers(fleet, least_slots=4)  # a worker without a free slot misses its turn
    (low, high), limit = bulk_and_urgent(fleet), fleet.chance.choice([1, 3])
    fleet.publish(300, 0.3, limit=limit, urgency=low)
    for _ in range(5):
        fleet.run(fleet.chance.uniform(1.0, 7.0))
        (call,) = fleet.publish(1, 0.3, limit=limit, urgency=high)
        while any(message.call is call for message in fleet.queues["celery"]):
            fleet.run(0.01)
        before = len(fleet.started)
        fleet.run(3.0)

        assert call in fleet.started[: before + limit + 2], "it waits behind the bulk"


def many_calls_of_each_priority_start_by_priority_and_then_in_order(fleet):
    add_workers(fleet, least_slots=2)
    fleet.pause(0)
    fleet.publish(10, 0.05, urgency=9)  # each worker requeues the first call that it finds locked
    fleet.run(0.1)
    for urgency in fleet.chance.sample([-9, 0, 5] * 4, 12):
        fleet.publish(45, 0.05, urgency=urgency)
    fleet.run(3.0)
    if fleet.broker != "no backlogs":
        assert all(worker.runs.parked < 3 * 70 for worker in fleet.workers), "it hoards"

    fleet.resume()
    fleet.run_to_the_end()

    assert fleet.started == sorted(fleet.started, key=lambda call: -call.urgency)
    in_order = sorted(fleet.calls, key=lambda call: -call.urgency)
    assert places_lost(fleet, in_order) <= 50  # as without priorities


def time_taken(fleet, calls):
    """Run until these calls have ended. Returns the seconds since the first one's start."""
    while not all(call.ends for call in calls):
        fleet.run(0.05)
    return fleet.clock() - min(call.started_at for call in calls)


def a_long_line_keeps_its_lock_busy_beside_other_tasks(fleet):
    add_workers(fleet, least_slots=2)
    calls = fleet.publish(150, 0.1)
    fleet.run(1.0)
    others = fleet.publish(300, 1.0, lock=None)

    # It queues for a slot once on each worker, if that was not busy before.
    assert time_taken(fleet, calls) < 1.35 * sum(call.seconds for call in calls), "its lock is idle"
    slots = sum(worker.slots for worker in fleet.workers)
    assert sum(call.ends for call in others) > 12 * slots / 2


def a_long_line_keeps_its_seats_busy_beside_other_tasks(fleet):
    fleet.add_worker(2 * (limit := fleet.chance.choice([2, 3])))
    calls = fleet.publish(100 * limit, 0.1, limit=limit)
    fleet.run(1.0)
    fleet.publish(300, 0.3, lock=None)

    assert time_taken(fleet, calls) < 1.35 * sum(call.seconds for call in calls) / limit


def a_line_with_seats_on_busy_workers_keeps_its_order(fleet):
    fleet.add_worker(4)
    fleet.add_worker(4)
    fleet.pause(0)
    calls = fleet.publish(100, 0.1, limit=3)
    fleet.run(1.5)
    fleet.resume()
    fleet.run(0.2)
    fleet.publish(300, 0.3, lock=None)

    time_taken(fleet, calls)

    assert places_lost(fleet, calls) <= 25


def two_long_lines_both_keep_their_locks_busy(fleet):
    fleet.add_worker(4)
    fleet.pause(0, 1)
    calls = fleet.publish(100, 0.03, lock=0) + fleet.publish(100, 0.03, lock=1)
    fleet.run(1.0)
    fleet.resume()
    fleet.run(0.2)
    fleet.publish(200, 0.1, lock=None)

    assert time_taken(fleet, calls) < 1.35 * 100 * 0.03


def long_lines_leave_half_of_the_slots_to_other_tasks(fleet):
    fleet.add_worker(slots := fleet.chance.choice([2, 3, 4, 8]))
    for count in 1, 2, slots:
        fleet.pause(*range(count))
        for lock in range(count):
            fleet.publish(fleet.chance.choice([60, 200]), 0.03, lock)
        fleet.run(2.0)
        fleet.resume()
        fleet.run(0.3)

        others = fleet.publish(20, 0.03, lock=None)
        # They are behind one run of each line. Each step of a task takes time too.
        fleet.run(0.2 + 1.2 * sum(call.seconds for call in others) / (slots // 2))

        assert all(call.ends for call in others), "they starve"
        fleet.run_to_the_end()


def a_worker_full_of_slow_tasks_does_not_hold_up_a_fast_line(fleet):
    fleet.add_worker(2)
    fleet.add_worker(4, "busy")
    fleet.pause(0)
    for _ in range(20):
        calls = fleet.publish(2, 0.01)
        fleet.publish(1, 0.01, queue="busy")
        fleet.run(0.05)
    fleet.publish(4, 60.0, lock=None, queue="busy")
    fleet.run(1.0)

    fleet.resume()
    fleet.run(1.0)

    assert all(call.ends for call in calls), "it is held up"


def a_slow_line_on_busy_workers_keeps_its_order(fleet):
    workers = fleet.add_worker(3), fleet.add_worker(3)
    calls = fleet.publish(30, 3.0)
    fleet.run(1.0)
    fleet.publish(1500, 0.3, lock=None)

    time_taken(fleet, calls)

    # A worker only learns from the first run that gives way that the line is slow.
    places = [calls.index(call) for call in fleet.started if call.key]
    overtaken = [number for place, number in enumerate(places) if place > number + 2]
    assert len(overtaken) <= len(workers), "out of order"


def busy_workers_share_a_backlog_by_their_slots(fleet):
    fleet.add_worker(2)
    larger = fleet.add_worker(4)
    calls = fleet.publish(300, 0.2)  # too slow for large batches, which would blur the shares
    fleet.run(1.0)
    fleet.publish(700, 0.5, lock=None)

    time_taken(fleet, calls)

    assert 0.8 < share(larger, calls[100:]) < 1.2
    assert places_lost(fleet, calls) <= 20


#: With these, ``acks_late`` lets the runs go on deck too.
ON_BUSY_WORKERS = [
    a_long_line_keeps_its_lock_busy_beside_other_tasks,
    two_long_lines_both_keep_their_locks_busy,
    long_lines_leave_half_of_the_slots_to_other_tasks,
    a_worker_full_of_slow_tasks_does_not_hold_up_a_fast_line,
]
ON_EACH_BROKER = [
    *ON_BUSY_WORKERS,
    a_long_line_keeps_its_seats_busy_beside_other_tasks,
    a_slow_line_on_busy_workers_keeps_its_order,
    a_line_with_seats_on_busy_workers_keeps_its_order,
    a_long_line_starts_in_order_and_leaves_its_lock_no_idle_time,
    no_seat_is_idle_beside_a_waiting_run_with_a_slot,
    a_run_on_a_busy_worker_is_not_starved_by_a_stream_on_another,
    floods_do_not_starve_a_later_call,
    a_busy_worker_leaves_calls_in_the_broker_for_an_added_one,
    an_added_worker_gets_its_share_of_what_another_has_read_in_a_pause,
    the_order_survives_a_warm_shutdown,
    nothing_is_lost_in_pauses_deploys_and_kills,
    an_urgent_call_passes_a_long_line_and_its_backlog,
    many_calls_of_each_priority_start_by_priority_and_then_in_order,
]
SCENARIOS = [
    *((scenario, broker) for scenario in ON_EACH_BROKER for broker in BROKERS),
    (workers_share_a_backlog_by_their_slots, "redis"),
    (workers_share_a_backlog_by_their_slots, "rabbitmq"),
    (busy_workers_share_a_backlog_by_their_slots, "redis"),
    (busy_workers_share_a_backlog_by_their_slots, "rabbitmq"),
    (a_hot_lock_is_fetched_and_reported_in_batches, "redis"),
]
pytestmark = pytest.mark.lengthy
NIGHTLY = pytest.mark.nightly(part="model")
each_seed = pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(n, marks=NIGHTLY) for n in range(2, 30))]
)


@each_seed
@pytest.mark.parametrize(("scenario", "broker"), SCENARIOS)
def test_a_fleet(monkeypatch, scenario, broker, seed):
    scenario(Fleet(monkeypatch, broker, seed))


def a_line_of_fast_and_slow_runs_keeps_its_order_on_deck(fleet):
    add_workers(fleet, least_slots=2)
    fleet.pause(0)
    for _ in range(60):
        fleet.publish(3, 0.005)
        fleet.publish(1, ON_DECK_FOR)  # the turn of the next run may come as it returns
    fleet.run(1.0)

    fleet.resume()
    fleet.run_to_the_end()

    assert fleet.deck["visits"] > 100
    assert fleet.deck["returns"] > 10
    assert places_lost(fleet, fleet.calls) == 0
    assert fleet.longest_idle < AT_ONCE


def no_run_goes_on_deck_while_another_task_wants_the_slot(fleet):
    fleet.add_worker(2)
    fleet.pause(0)
    fleet.publish(40, 0.02)
    fleet.run(1.0)
    fleet.resume()
    while not fleet.deck["visits"]:
        fleet.run(0.001)

    (other,) = fleet.publish(1, 10.0, lock=None)
    fleet.run_to_the_end()

    assert other in fleet.started[:5]
    assert fleet.deck["visits"] < 5


@each_seed
@pytest.mark.parametrize("broker", BROKERS)
@pytest.mark.parametrize(
    "scenario",
    [
        a_line_of_fast_and_slow_runs_keeps_its_order_on_deck,
        no_run_goes_on_deck_while_another_task_wants_the_slot,
        nothing_is_lost_in_pauses_deploys_and_kills,
        *ON_BUSY_WORKERS,
    ],
)
def test_a_fleet_with_acks_late(monkeypatch, scenario, broker, seed):
    scenario(Fleet(monkeypatch, broker, seed, acks_late=True))


@pytest.mark.parametrize("broker", BROKERS)
def test_a_steady_stream_of_urgent_calls_lets_old_ones_run_after_an_hour(monkeypatch, broker):
    fleet = Fleet(monkeypatch, broker, seed=0)
    (low, high), began = bulk_and_urgent(fleet), fleet.clock()
    fleet.add_worker(2)
    urgent = fleet.publish(5, 3.5, urgency=high)
    old = fleet.publish(60, 0.1, urgency=low)  # some of them are in a backlog

    while not old[0].ends:  # there are always urgent calls that wait
        assert fleet.clock() < began + 3700, "it starves"
        if urgent[-5].ends:
            urgent += fleet.publish(1, 3.5, urgency=high)
        fleet.run(1.0)

    assert fleet.clock() > began + HEAD_START / 1e6
    fleet.run(15.0)
    assert all(call.ends for call in old)


def take_all_backwards(overflow, take_all=Overflow.take_all):
    return take_all(overflow)[::-1]


#: What is broken → how, the scenario that notices, and what that says.
FAULTS = {
    "the grace after a missed turn": (
        (Waiting, "grace", 0.0),
        a_run_on_a_busy_worker_is_not_starved_by_a_stream_on_another,
        "it starves",
    ),
    "intake": (
        (WorkerLines, "_is_busy", lambda _: False),
        a_busy_worker_leaves_calls_in_the_broker_for_an_added_one,
        "it hoards",
    ),
    "sharing": (
        (Overflow, "share", lambda *_: None),
        an_added_worker_gets_its_share_of_what_another_has_read_in_a_pause,
        "it gets too few",
    ),
    "the order of a hand-back": (
        (Overflow, "take_all", take_all_backwards),
        the_order_survives_a_warm_shutdown,
        "out of order",
    ),
    "precedence": (
        (Precedence, "allows", lambda *_: False),
        a_long_line_keeps_its_lock_busy_beside_other_tasks,
        "its lock is idle",
    ),
    "the slot that is kept for a line": (
        (Precedence, "keep_slot", lambda *_: False),
        a_long_line_keeps_its_lock_busy_beside_other_tasks,
        "its lock is idle",
    ),
    "the bound on precedence": (
        (Precedence, "allows", lambda *_: True),
        long_lines_leave_half_of_the_slots_to_other_tasks,
        "they starve",
    ),
    "the end of a turn without a slot": (
        (WorkerLines, "end_turn", lambda *_: None),
        a_worker_full_of_slow_tasks_does_not_hold_up_a_fast_line,
        "it is held up",
    ),
    "the longer turn of a slow line": (
        (Precedence, "grace", lambda *_: 0.0),
        a_slow_line_on_busy_workers_keeps_its_order,
        "out of order",
    ),
    "batches": (
        (Fetcher, "fetch_batch", lambda *_: None),
        a_hot_lock_is_fetched_and_reported_in_batches,
        "too many round trips",
    ),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_the_simulation_notices_a_broken_rule(monkeypatch, fault):
    patch, scenario, complaint = FAULTS[fault]
    monkeypatch.setattr(*patch)
    # On Redis, a run that has missed its turn is requeued at the front.
    broker = "rabbitmq" if scenario is a_slow_line_on_busy_workers_keeps_its_order else "redis"

    with pytest.raises(AssertionError, match=complaint):
        scenario(Fleet(monkeypatch, broker, seed=0))
