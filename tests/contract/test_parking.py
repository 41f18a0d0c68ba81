"""Runs that wait for their lock in the main process: whatever happens, none is lost.

Each test runs on both stores, because they differ in how they deliver wake-ups.
"""

from __future__ import annotations

import random

import pytest
from celery.concurrency import solo

from celery_singleton_lock.locking.keys import wildcard_of
from celery_singleton_lock.locking.stores.base import Claimant, LockRequest, Place
from celery_singleton_lock.locking.stores.limits import Override
from celery_singleton_lock.locking.stores.terms import Rate
from celery_singleton_lock.messages.headers import FIRST_GRACE, Waiting
from celery_singleton_lock.worker.waiting.lines import (
    ON_ITS_WAY_TO_A_SEAT,
    REPORTED,
    SLOT_COMES_WITHIN,
)
from celery_singleton_lock.worker.waiting.runs import State
from support.unit.parked_fleet import KEY, Fleet, Run, without_threads
from support.unit.parking_machine import ParkingMachine

pytestmark = pytest.mark.usefixtures(without_threads.__name__)


@pytest.fixture
def new_fleet(new_stopped_store):
    return lambda *slots, **options: Fleet(*new_stopped_store(), slots, **options)


def ids(runs):
    return sorted(run.id for run in runs)


def seated(fleet):
    """The ids of the runs that have a seat, or were handed one."""
    (seats,) = fleet.store.seats([KEY])
    return sorted(int(str(seat.holder.task_id).removeprefix("task-")) for seat in seats)


def send(fleet, worker, *run_ids):
    """Deliver these runs one after the other, until each runs, or waits in that worker."""
    for run_id in run_ids:
        fleet.queue.append((run_id, Waiting()))
        park_all(fleet, worker)


def publish(fleet, count):
    fleet.queue += [(number, Waiting()) for number in range(count)]


def park_all(fleet, worker):
    for _ in range(2 * len(fleet.queue)):
        fleet.delivers_to(worker)
        worker.works()  # a run that finds the lock held is requeued, and comes again


def park_behind_one_that_runs(fleet, count):
    """Have so many wait for the lock of another run; their worker."""
    (worker,) = fleet.workers
    publish(fleet, 1 + count)
    fleet.delivers_to(worker)
    worker.works()
    park_all(fleet, worker)
    return worker


def wake_without_a_slot(fleet, count):
    """Have the first of so many that wait be woken while its worker has no slot; the worker."""
    free, full = fleet.workers
    publish(fleet, 1 + count)
    fleet.delivers_to(free)
    free.works()
    park_all(fleet, full)
    full.pool.limit = 0
    free.finishes()
    full.parking._reporter.read_wakeups()
    return full


def put_behind_another(worker, run, seconds):
    """Have it be in the pool of its worker for so many seconds, and not start."""
    worker.hub, worker.pool.uses_semaphore, worker.pool.num_processes = object(), True, 2
    run.is_in_pool = True
    worker.parking._beat()
    worker._fleet.clock.advance(seconds)
    worker.parking._beat()


def test_parked_runs_start_in_arrival_order_and_occupy_no_slot(new_fleet):
    fleet = new_fleet(2, 2)
    first, second = fleet.workers
    publish(fleet, 30)
    fleet.delivers_to(first)
    first.works()
    for _ in range(14):
        fleet.delivers_to(first)
    park_all(fleet, second)
    assert (len(first.parked), len(second.parked)) == (14, 15)

    for _ in range(30):
        assert sum(len(worker.in_pool) for worker in fleet.workers) <= 1
        fleet.runs_a_round()

    assert fleet.done == sorted(fleet.done)
    assert fleet.store.holder(KEY) is None


def test_the_wakeup_thread_submits_runs_to_the_pool_through_the_timer(new_fleet, monkeypatch):
    """Some pools wait for a free slot, and no other lock's wake-up would be read meanwhile."""
    fleet, timed = new_fleet(2), []
    worker = park_behind_one_that_runs(fleet, 1)
    monkeypatch.setattr(worker.timer, "call_after", lambda _, call, args: timed.append(call))

    worker.finishes()
    worker.parking._reporter.read_wakeups()

    assert (worker.in_pool, timed) == ([], [worker.apply_eta_task])


def test_a_run_that_is_woken_without_a_slot_declines_the_lock_and_takes_it_in_its_slot(new_fleet):
    fleet = new_fleet(1, 1)

    full = wake_without_a_slot(fleet, 3)

    assert fleet.store.holder(KEY) is None
    assert [(run.id, run.delivery.was_woken) for run in full.in_pool] == [(1, True)]
    full.pool.limit = 1
    full.works()
    assert ids(full.bodies) == [1]
    for _ in range(4):
        fleet.runs_a_round()
    assert fleet.done == [0, 1, 2, 3]


@pytest.fixture(params=[(1, 1), (1, 3), (3, 3)], ids=["alone", "writer", "seats"])
def after_a_missed_turn(request, new_fleet):
    """Run 1 has missed a turn, and is woken again on its full worker. Others wait elsewhere."""
    own_limit, limit = request.param
    fleet = new_fleet(9, 1, limits=[1, own_limit, *[limit] * 9])
    free, full = fleet.workers
    send(fleet, free, 0)
    number = round(fleet.clock() * 1_000_000)
    full.receives(Run(1, Waiting(place=number, missed_turns=1), number, own_limit))
    send(fleet, free, 2, 3, 4)
    full.pool.limit = 0
    free.finishes()
    return fleet, full, own_limit - 1


def wait_without_a_slot(fleet, full, seconds):
    for _ in range(round(seconds)):
        fleet.settles(SLOT_COMES_WITHIN)
        fleet.lets_time_pass(1.0)
        full.parking._reporter.report(KEY)
    fleet.settles()


def test_a_run_that_has_missed_a_turn_keeps_the_next_until_it_has_a_slot(after_a_missed_turn):
    fleet, full, beside_it = after_a_missed_turn

    wait_without_a_slot(fleet, full, FIRST_GRACE - 3)
    assert len(fleet.bodies()) == beside_it
    full.pool.limit = 1
    full.works()

    assert ids(full.bodies) == [1]


def test_a_worker_that_is_stuck_holds_up_the_lock_only_for_a_while(after_a_missed_turn):
    fleet, full, beside_it = after_a_missed_turn

    wait_without_a_slot(fleet, full, FIRST_GRACE + 3)

    assert len(fleet.bodies()) > beside_it


def test_the_wait_for_a_slot_doubles_with_each_missed_turn():
    assert [Waiting(missed_turns=count).grace for count in range(4)] == [0, 15, 30, 60]


def arrives(worker, run):
    """Receive a run as a request does, which first asks whether it can be parked."""
    _, can_be_parked = worker.parking.on_arrival(run, KEY)
    run.delivery = run.delivery._replace(can_be_parked=can_be_parked)
    worker.receives(run)


@pytest.fixture
def at_the_cap(new_fleet):
    """A worker with two slots that has parked as many runs as it may: 1, 2 and 3."""
    worker = park_behind_one_that_runs(new_fleet(2), 3)
    worker.parking.overflow.most, worker.parking._locks.clock_ahead = 3, 0.0
    return worker


def test_runs_beyond_the_parking_cap_do_not_displace_a_woken_run(at_the_cap):
    for run_id in range(4, 9):
        arrives(at_the_cap, Run(run_id, Waiting(place=2**52 + run_id), 0))

    at_the_cap.finishes()
    at_the_cap.parking._reporter.read_wakeups()

    assert at_the_cap._fleet.store.holder(KEY).task_id == "1"


def test_at_the_cap_an_earlier_run_is_parked_instead_of_the_last(at_the_cap):
    arrives(at_the_cap, Run(9, Waiting(place=1), 0))

    assert ids(at_the_cap.parked) == [1, 2, 9]
    assert ids(at_the_cap.in_pool) == [0, 3]


def test_a_run_that_is_revoked_while_it_waits_leaves_the_line(new_fleet):
    fleet = new_fleet(1)
    worker = park_behind_one_that_runs(fleet, 2)
    revoked = worker.parked[0]
    revoked.is_revoked = True

    worker.parking.send_without_lock(revoked)
    for _ in range(4):
        fleet.runs_a_round()

    assert fleet.done == [0, 2]


@pytest.mark.parametrize(("seconds", "is_woken"), [(0.5, False), (2, True)])
def test_a_run_that_continues_after_an_early_release_does_not_block_parked_runs(
    new_fleet, seconds, is_woken
):
    fleet = new_fleet(2)
    (worker,) = fleet.workers
    publish(fleet, 2)
    fleet.delivers_to(worker)
    worker.parking.note_start(worker.in_pool[0])
    fleet.clock.advance(seconds)

    fleet.delivers_to(worker)
    worker.parking._reporter.read_wakeups()

    assert (len(worker.in_pool) == 2) is is_woken


@pytest.mark.parametrize(("seconds", "is_woken"), [(1, False), (60, True)])
def test_a_run_stuck_behind_another_in_the_pool_does_not_block_parked_runs(
    new_fleet, seconds, is_woken
):
    fleet = new_fleet(2)
    (worker,) = fleet.workers
    publish(fleet, 2)
    fleet.delivers_to(worker)
    fleet.delivers_to(worker)

    put_behind_another(worker, worker.in_pool[0], seconds)
    worker.parking._reporter.report(KEY)
    worker.parking._reporter.read_wakeups()

    assert (len(worker.in_pool) == 2) is is_woken


@pytest.mark.parametrize(("seconds", "is_woken"), [(1, False), (60, True)])
def test_a_woken_run_stuck_behind_another_in_the_pool_does_not_block_parked_runs(
    new_fleet, seconds, is_woken
):
    full = wake_without_a_slot(new_fleet(1, 1), 2)
    (woken,) = full.in_pool

    put_behind_another(full, woken, seconds)
    full.parking._reporter.read_wakeups()

    assert (len(full.in_pool) == 2) is is_woken


def test_a_store_outage_does_not_count_as_waiting_time(new_fleet):
    worker = park_behind_one_that_runs(new_fleet(1), 1)
    (run,) = worker.parked
    run.waiting = run.waiting.without(-60.0)
    before = run.waiting.seconds()

    worker.parking._reporter.seconds_out_of_reach += 50.0
    worker.parking.send_without_lock(run)

    assert run.waiting.seconds() == pytest.approx(before - 50.0, abs=5.0)


def test_a_run_that_may_already_have_its_lock_is_not_parked(new_fleet):
    fleet = new_fleet(2)
    (worker,) = fleet.workers
    publish(fleet, 3)
    fleet.delivers_to(worker)
    fleet.delivers_to(worker)
    retry = Run(2, Waiting(), number=3)
    retry.may_have_its_lock = True

    worker.receives(retry)

    assert [run.id for run in worker.parked] == [1]
    assert retry in worker.in_pool


def test_a_run_whose_lock_may_be_kept_for_it_asks_again_after_a_pause(new_fleet):
    fleet = new_fleet(3)
    worker = park_behind_one_that_runs(fleet, 0)
    fleet.store.pause(KEY, "ann", 7, 60.0)
    other, retry = (Run(n, Waiting(requeues=1, place=n), number=n) for n in (1, 2))
    retry.may_have_its_lock = True
    worker.receives(other)
    worker.receives(retry)
    worker.parking._beat()
    assert ids(worker.parked) == [1, 2]

    fleet.store.resume(KEY)
    fleet.lets_time_pass(0.5)
    for _ in range(2):
        worker.parking._beat()

    assert ids(worker.parked) == [1]


# --- with a limit ---


def test_runs_already_sent_to_the_pool_get_their_seats_before_parked_runs(new_fleet):
    fleet = new_fleet(5, limits=[3])
    (worker,) = fleet.workers
    publish(fleet, 5)

    for _ in range(5):
        fleet.delivers_to(worker)
    fleet.settles()

    assert (ids(worker.bodies), ids(worker.parked), fleet.queue) == ([0, 1, 2], [3, 4], [])


def test_a_seat_passes_on_if_a_run_sent_to_the_pool_does_not_take_it(new_fleet):
    fleet = new_fleet(3, limits=[2])
    (worker,) = fleet.workers
    publish(fleet, 3)
    for _ in range(3):
        fleet.delivers_to(worker)
    worker.in_pool[0].is_revoked = True
    fleet.settles()

    fleet.settles(ON_ITS_WAY_TO_A_SEAT)

    assert ids(worker.bodies) == [1, 2]


def test_a_run_that_waits_in_the_pool_for_a_slot_gets_no_seat(new_fleet):
    fleet = new_fleet(1, limits=[2])

    send(fleet, fleet.workers[0], 0, 1, 2)

    assert 1 not in seated(fleet)


@pytest.mark.parametrize(("seconds", "heir"), [(0, 2), (SLOT_COMES_WITHIN, 3)])
def test_a_run_keeps_its_seat_only_if_a_slot_comes_soon(new_fleet, seconds, heir):
    fleet = new_fleet(2, 2, limits=[2])
    full, free = fleet.workers
    send(fleet, full, 0, 1, 2)
    send(fleet, free, 3)
    full.releases()
    fleet.settles()

    fleet.settles(seconds)
    full.finishes()
    fleet.settles()

    assert ids(fleet.bodies()) == [1, heir]


def test_runs_behind_one_without_a_slot_are_woken_when_it_starts(new_fleet):
    fleet = new_fleet(1, 3, limits=[1, 3, 3, 3])
    full = wake_without_a_slot(fleet, 3)
    fleet.settles(SLOT_COMES_WITHIN)
    assert (seated(fleet), ids(full.in_pool)) == ([], [1])

    full.pool.limit = 3
    fleet.settles()

    assert ids(full.bodies) == [1, 2, 3]


def test_after_a_refusal_new_runs_are_parked_at_once(new_fleet):
    fleet = new_fleet(2, 2, limits=[2])
    first, second = fleet.workers
    send(fleet, first, 0, 1)
    second.receives(Run(2, Waiting(), number=2, limit=2))
    second.works()

    second.receives(Run(3, Waiting(), number=3, limit=2))

    assert ids(second.parked) == [3]


def test_a_new_run_waits_behind_the_line_while_a_seat_changes_hands(new_fleet):
    fleet = new_fleet(3, limits=[2])
    (worker,) = fleet.workers
    send(fleet, worker, 0, 1, 2)
    worker.finishes()

    fleet.queue.append((3, Waiting()))
    fleet.delivers_to(worker)

    assert ids(worker.in_pool) == [1]


def test_new_runs_go_to_the_pool_again_once_the_line_is_gone(new_fleet):
    fleet = new_fleet(3, limits=[2])
    (worker,) = fleet.workers
    send(fleet, worker, 0, 1, 2)
    for _ in range(2):
        fleet.runs_a_round()

    send(fleet, worker, 3)

    assert ids(worker.bodies) == [2, 3]


@pytest.mark.parametrize(("limit", "at_once"), [(3 * REPORTED, 3 * REPORTED), (120, 100)])
def test_one_release_wakes_as_many_runs_as_fit(new_fleet, limit, at_once):
    fleet = new_fleet(150, limits=[1, *[limit] * 130])
    worker = park_behind_one_that_runs(fleet, 130)

    worker.releases()
    assert len(seated(fleet)) == at_once
    fleet.settles()

    assert ids(worker.bodies) == list(range(1, limit + 1))


def test_a_revoked_exclusive_run_does_not_block_the_runs_behind_it(new_fleet):
    fleet = new_fleet(3, limits=[3, 1, 3])
    (worker,) = fleet.workers
    send(fleet, worker, 0, 1, 2)
    fleet.lets_time_pass(0.5)
    worker.parked[0].is_revoked = True

    worker.parking.send_without_lock(worker.parked[0])
    fleet.settles()

    assert ids(worker.bodies) == [0, 2]


def test_a_solo_worker_is_handed_no_seat_that_it_cannot_pass_on(new_fleet):
    fleet = new_fleet(1, 3, limits=[1, *[3] * 5])
    blocked, free = fleet.workers
    blocked.pool = solo.TaskPool.__new__(solo.TaskPool)
    blocked.pool.limit = 1
    blocked.connect()
    for worker, run_ids in ((free, [0]), (blocked, [1, 2, 3]), (free, [4, 5])):
        send(fleet, worker, *run_ids)

    free.finishes()
    assert seated(fleet) == [1, 4, 5]
    fleet.settles()
    free.finishes()
    assert seated(fleet) == [1, 5]

    blocked.finishes()
    assert seated(fleet) == [2, 5]


@pytest.mark.parametrize(
    "seeds", [range(10), pytest.param(range(10, 30), marks=pytest.mark.nightly(part="model"))]
)
def test_no_seat_is_idle_while_a_run_waits_beside_a_free_slot(new_fleet, seeds):
    for seed in seeds:
        chance = random.Random(seed)
        limit, slots = chance.choice([2, 3, 12]), chance.choices([1, 2, 14], k=2)
        fleet = new_fleet(*slots, limits=[1, *[limit] * 30])
        for run_id in range(31):
            send(fleet, chance.choice(fleet.workers), run_id)
        fleet.lets_time_pass(3.0)  # no run has a place in its queue any more
        while len(fleet.done) < 31:
            for worker in chance.choices(fleet.workers, k=chance.randint(1, 8)):
                worker.finishes(which=chance.randrange(limit))
            for _ in range(3):
                fleet.settles(SLOT_COMES_WITHIN)
                park_all(fleet, chance.choice(fleet.workers))
            fleet.settles(ON_ITS_WAY_TO_A_SEAT)
            keeping_turn = sum(
                len(w.parking._lines.runs.of(State.KEEPS_TURN)) for w in fleet.workers
            )
            if fleet.done and len(fleet.bodies()) + keeping_turn < limit:
                waiting = (peer for peer in fleet.workers if peer.parked)
                assert all(len(peer.in_pool) >= peer.pool.limit for peer in waiting), seed
            fleet.lets_time_pass(0.001)


# --- several seats at once ---
#
# Each of these generators keeps all runs from the lock until its ``yield``, and then frees three
# seats before any worker has read a wake-up.


def ask(fleet, owner_token, ttl=600.0, place=None):
    claimant = Claimant(owner_token, "celery@elsewhere", 8)
    return fleet.store.acquire(LockRequest(KEY, owner_token, ttl, claimant, place))


def take_all_seats(fleet, ttl=600.0):
    return {token: ask(fleet, token, ttl).holder for token in ("3.a", "3.b", "3.c")}


def report(fleet):
    for worker in fleet.workers:
        worker.parking._reporter.report(KEY)


def a_pause_is_ended(fleet):
    fleet.store.pause(KEY, "ann", 7, 600.0)
    yield
    fleet.store.resume(KEY)


def a_pause_of_the_task_is_ended(fleet):
    fleet.store.pause(wildcard_of(KEY), "ann", 7, 600.0)
    yield
    fleet.store.resume(wildcard_of(KEY))
    report(fleet)


def a_pause_runs_out(fleet):
    fleet.store.pause(KEY, "ann", 7, 1.0)
    yield
    fleet.clock.advance(1.1)
    report(fleet)


def the_limit_is_raised(fleet):
    take_all_seats(fleet)
    yield
    fleet.store.set_override(KEY, Override(6, False, "ann", 600.0))


def the_rate_allows_more_starts(fleet):
    fleet.store.set_override(KEY, Override((Rate(3, 1.0),), False, "ann", 600.0))
    for token in take_all_seats(fleet):
        fleet.store.release(KEY, token)
    yield
    fleet.clock.advance(1.1)
    report(fleet)


def the_whole_lock_is_released(fleet):
    ask(fleet, "whole")
    yield
    fleet.store.release(KEY, "whole")


def the_whole_lock_is_force_released(fleet):
    holder = ask(fleet, "whole").holder
    yield
    assert fleet.store.force_release(KEY, holder)


def the_whole_lock_is_declined(fleet):
    ask(fleet, "whole")
    ask(fleet, "heir", place=Place())
    fleet.store.release(KEY, "whole")
    yield
    assert fleet.store.decline(KEY, "heir")


def the_whole_lock_expires(fleet):
    ask(fleet, "whole", ttl=1.0)
    yield
    fleet.clock.advance(1.1)
    report(fleet)


def a_new_run_finds_the_seats_expired(fleet):
    take_all_seats(fleet, ttl=1.0)
    yield
    fleet.clock.advance(1.1)
    assert not ask(fleet, "3.new").is_acquired


def each_seat_is_released(fleet):
    holders = take_all_seats(fleet)
    yield
    for token in holders:
        fleet.store.release(KEY, token)


def each_seat_is_force_released(fleet):
    holders = take_all_seats(fleet)
    yield
    for holder in holders.values():
        assert fleet.store.force_release(KEY, holder)


IN_ONE_COMMAND = [
    a_pause_is_ended,
    a_pause_of_the_task_is_ended,
    a_pause_runs_out,
    the_limit_is_raised,
    the_rate_allows_more_starts,
    the_whole_lock_is_released,
    the_whole_lock_is_force_released,
    the_whole_lock_is_declined,
    the_whole_lock_expires,
    a_new_run_finds_the_seats_expired,
]
IN_SEVERAL_COMMANDS = [each_seat_is_released, each_seat_is_force_released]


def free_seats_for(fleet, how, homes, may_doze=False):
    """Park runs 0, 1 and so on in the workers with these numbers, and free three seats."""
    steps = how(fleet)
    next(steps)
    for run_id, home in enumerate(homes):
        fleet.workers[home].parking._reporter.may_doze = may_doze
        send(fleet, fleet.workers[home], run_id)
    assert sum(len(worker.parked) for worker in fleet.workers) == len(homes)
    next(steps, None)
    assert len(fleet.store.lines([KEY])[0]) <= len(homes) - 3


@pytest.mark.parametrize("how", IN_ONE_COMMAND + IN_SEVERAL_COMMANDS)
@pytest.mark.parametrize(
    ("slots", "homes", "may_doze"),
    [
        pytest.param([1], [0, 0, 0], False, id="one slot"),
        pytest.param([2], [0, 0, 0], False, id="two slots"),
        pytest.param([3], [0, 0, 0, 0], False, id="enough slots"),
        pytest.param([1], [0, 0, 0], True, id="dozing"),
        pytest.param([1, 1], [0, 1, 0, 1], False, id="two workers"),
    ],
)
def test_runs_that_get_their_seats_together_start_in_arrival_order(
    new_fleet, how, slots, homes, may_doze
):
    fleet = new_fleet(*slots, limits=[3])
    free_seats_for(fleet, how, homes, may_doze)

    for _ in range(2 * len(homes)):
        fleet.settles()
        fleet.settles(SLOT_COMES_WITHIN)
        for worker in fleet.workers:
            worker.finishes()
        fleet.lets_time_pass(0.5)
        while fleet.queue:  # a run without a slot has left its start to another worker
            fleet.delivers_to(fleet.workers[homes[fleet.queue[0][0]]])

    for number in range(len(slots)):
        came = [run_id for run_id, home in enumerate(homes) if home == number]
        assert [run_id for run_id in fleet.done if run_id in came] == came


@pytest.mark.parametrize("how", IN_ONE_COMMAND)
def test_the_wakeups_of_one_command_are_read_in_order(new_fleet, how):
    fleet = new_fleet(3, limits=[3])
    (worker,) = fleet.workers

    free_seats_for(fleet, how, [0, 0, 0])

    tokens = [run.delivery.owner_token for run in worker.parked]
    assert [word for _, word in worker.parking._reporter.unread() if word in tokens] == tokens


@pytest.mark.parametrize("slots", [0, 1, 2, 3])
@pytest.mark.parametrize("order", ["021", "102", "120", "201", "210"])
def test_runs_go_to_the_pool_in_order_however_their_wakeups_come(new_fleet, slots, order):
    fleet = new_fleet(3, limits=[3])
    (worker,) = fleet.workers
    free_seats_for(fleet, a_pause_is_ended, [0, 0, 0])
    worker.pool.limit, tokens = slots, [run.delivery.owner_token for run in worker.parked]

    for run_id in order:
        worker.parking._on_wakeup(KEY, tokens[int(run_id)])
    assert [run.id for run in worker.in_pool] == [0, 1, 2][:slots]
    fleet.clock.advance(SLOT_COMES_WITHIN)
    worker.timer.fire()

    assert [run.id for run in worker.in_pool] == [0, 1, 2][: slots + 1]


def test_a_run_does_not_wait_long_for_an_earlier_one_whose_wakeup_is_lost(new_fleet):
    fleet = new_fleet(3, limits=[3])
    (worker,) = fleet.workers
    free_seats_for(fleet, a_pause_is_ended, [0, 0, 0])
    next(worker.parking._reporter.unread())

    fleet.settles()
    fleet.settles(SLOT_COMES_WITHIN)

    assert [run.id for run in worker.bodies] == [1, 2]


# --- with a minimum hold ---


@pytest.mark.parametrize("limit", [1, 3])
def test_the_end_of_a_minimum_hold_wakes_the_next_runs_without_a_heartbeat(new_fleet, limit):
    fleet = new_fleet(9, limits=[limit], hold=0.2)
    (worker,) = fleet.workers
    send(fleet, worker, *range(3 * limit))

    for first in (limit, 2 * limit):
        while worker.bodies:
            worker.releases()
        fleet.settles()
        fleet.settles(0.19)
        assert worker.bodies == []
        fleet.settles(0.02)
        assert ids(worker.bodies) == list(range(first, first + limit))


def test_a_run_that_comes_after_the_hold_does_not_wait_for_a_body_that_continues(new_fleet):
    fleet = new_fleet(2, hold=0.1)
    worker = park_behind_one_that_runs(fleet, 0)
    worker.releases()
    fleet.settles(0.2)

    send(fleet, worker, 1)
    fleet.settles()

    assert ids(worker.bodies) == [1]


def test_a_body_that_continues_after_its_release_is_not_taken_for_a_free_slot(new_fleet):
    fleet = new_fleet(1, 1, hold=0.1)
    full, free = fleet.workers
    send(fleet, full, 0, 1)
    send(fleet, free, 2)
    full.releases()

    for seconds in (0, 0.11, SLOT_COMES_WITHIN):
        fleet.settles(seconds)

    assert ids(fleet.bodies()) == [2]


def test_a_run_that_had_no_slot_keeps_no_run_waiting_after_its_release(new_fleet):
    fleet = new_fleet(1, 2, hold=0.1)
    full = wake_without_a_slot(fleet, 2)
    for seconds in (0.11, SLOT_COMES_WITHIN):
        fleet.settles(seconds)
    full.pool.limit = 2
    full.works()

    full.releases()
    for seconds in (0, 0.11):
        fleet.settles(seconds)

    assert ids(full.bodies) == [2]


def test_no_run_is_lost_and_the_limit_holds_under_random_events(new_stopped_store, run_machine):
    run_machine(lambda: ParkingMachine(*new_stopped_store()), 150)
