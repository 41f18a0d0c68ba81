"""Policies, scopes, limits and pauses under random accidents, to workers and to their locks' Redis.

``tox run -e long -- tests/worker/test_random_accidents.py --seed 7`` plays the seventh plan.
"""

from __future__ import annotations

import time
from collections import Counter
from functools import partial

import celery
import pytest
from celery import states

from accident_tasks import WAYS, bodies_stay, limit_of
from accidents import (
    GAP,
    LOSSES,
    SURE,
    Accidents,
    Call,
    Calls,
    forbidden_overlaps,
    plan,
    release_of,
    watching_for_idle_locks,
    wrong_outcome,
)
from celery_singleton_lock.locking.stores import store_from_url
from history import Run
from random_pauses import Operator, Pause, starts_in_pauses
from released import RELEASES
from timeline import most_at_once
from waiting import DEADLINE, SHORT_TTL, wait_until

#: Of each plan: each kind comes once at least, and a body of each way is killed.
ACCIDENTS = len(WAYS)
#: Seconds for which a pause goes on after its accident, once nothing runs.
QUIET_FOR = 1.0
#: Seconds for what is left after the last accident.
LONGEST_REST = 3 * DEADLINE
#: Seconds for which a lock may be free although somebody waits for it: as long as a dead worker's
#: messages take to come again.
LONGEST_IDLE = 30.0


@pytest.fixture
def earlier(given):
    return release_of(given.seed)


@pytest.fixture
def labels(new_label, earlier):
    has_debouncing = not earlier or earlier.has_debouncing
    return {way: new_label() for way in WAYS if way != "debounce" or has_debouncing}


@pytest.fixture
def fleet_settings(kill_settings, private_server):
    return {**kill_settings, "singleton_store_url": private_server.url()}


@pytest.fixture
def publisher(new_app, fleet_settings):
    return new_app(**fleet_settings)


@pytest.fixture
def calls(given, publisher, labels, history):
    return Calls(given.seed, publisher, labels, lambda: history.runs(*labels.values()))


@pytest.fixture
def operator(publisher, calls, labels, earlier):
    return Operator(publisher, calls, labels, earlier)


@pytest.fixture
def have(fleet_settings, private_server, launch_worker, broker, earlier, unpacked, calls):
    settings = {**fleet_settings, "include": ["accident_tasks"]}
    workers = [launch_worker(concurrency=10, **settings) for _ in range(2)]
    for worker in workers:
        worker.ready()
    return Accidents(private_server, [None, unpacked.get(earlier)], workers, broker, calls)


@pytest.mark.only_long
@pytest.mark.skipif(celery.VERSION < (5, 7), reason="Celery may hang in a warm shutdown before 5.7")
def test_whatever_happens_no_call_is_lost_and_no_lock_left(
    given, have, calls, operator, private_server, labels
):
    print(f"To repeat the plan, though not the timing: --seed={given.seed}")
    store, began = store_from_url(private_server.url(), "the test"), time.monotonic()

    def work_until(condition, what):
        def look():
            calls.top_up()
            have.supervise()
            operator.is_quiet()
            time.sleep(0.05)
            return condition()

        wait_until(look, what)

    def work_for(seconds):
        due = time.monotonic() + seconds
        work_until(lambda: time.monotonic() > due, f"{seconds} s have passed")

    # When accidents happen while there is work all the time, and what is left is done
    with watching_for_idle_locks(store, "singleton:") as longest_idle:
        for accident in plan(given.seed, ACCIDENTS, list(labels)):
            with bodies_stay(label := labels[accident.victim]):
                work_until(partial(have.kill_body, label), f"a body of {accident.victim} is killed")
            for way, is_of_task in accident.paused.items():
                operator.pause(way, is_of_task)
            work_for(GAP)
            if accident.kind in LOSSES:
                operator.expect_a_loss()
                have.have(accident)
                operator.resume_after_a_loss()
            else:
                have.have(accident)
                work_until(operator.is_quiet, "nothing runs that is paused")
                work_for(QUIET_FOR)
                operator.resume()
            print(f"{time.monotonic() - began:6.1f} s: {accident.kind}, {len(calls.made)} calls")
        wait_until(have.is_idle, "each call has an outcome", timeout=LONGEST_REST)

    # Then each lock is free for one more call
    last = []
    for way in labels:
        last.append(wait_until(partial(calls.call, way), f"{way} is published", 2 * SHORT_TTL))
        wait_until(lambda: not calls.undone(), f"{way} ends")
    # And nothing is left of them but what expires
    wait_until(lambda: not list(store.statuses("singleton:")), "no lock is left")
    with private_server.client() as client:
        lasting = {key for key in client.scan_iter() if client.ttl(key) == -1}
    assert {key for key in lasting if not key.endswith(":fencing")} == set()

    # And every promise was kept. All are checked before one fails, because a plan takes minutes.
    runs, hits = have.runs(), have.hits()
    by_way = {way: [run for run in runs if run.label == label] for way, label in labels.items()}
    longest = max(longest_idle.values(), default=0.0)  # none need be seen so
    newest = [burst[-1] for burst in calls.bursts]
    newest.append([call for call in calls.made if call.way == "rerun"][-1])
    finished = {run.task_id for run in calls.runs() if run.is_over}
    broken = {
        "wrong outcomes": [
            each for call in calls.made if (each := wrong_outcome(call, *calls.outcome(call)))
        ],
        "last calls that failed": [
            call for call in last if calls.outcome(call)[0] != states.SUCCESS
        ],
        "more runs than the limit": [
            crowd
            for way, ours in by_way.items()
            for crowd in forbidden_overlaps(ours, have.losses, limit_of(way))
        ],
        "fencing tokens out of order": [
            way for way, ours in by_way.items() if not has_growing_tokens(ours, limit_of(way))
        ],
        "started in a pause": starts_in_pauses(runs, operator.pauses),
        "dropped in a pause": operator.dropped,
        "newest calls that did not run": [call for call in newest if call.task_id not in finished],
        "seconds beside a free lock": [longest] if longest >= LONGEST_IDLE else [],
    }
    quiet = [pause for pause in operator.pauses if pause.quiet_since < pause.until]
    debounced = sum(burst[0].task_id not in finished for burst in calls.bursts)
    killed = Counter(run.label for _, run in hits)
    print(
        f"{len(calls.made)} calls, {len(runs)} bodies; locks idle for {longest:.1f} s at most\n"
        f"{len({kill for kill, _ in hits})} of {len(have.kills)} kills hit {len(hits)} bodies\n"
        f"{len(quiet)} of {len(operator.pauses)} pauses were seen with nothing running, "
        f"{sum(pause.is_of_task for pause in quiet)} of them of a whole task\n"
        f"{debounced} of {len(calls.bursts)} bursts were debounced"
    )
    assert not any(broken.values()), "\n".join(
        f"{what}: {len(found)}, such as {found[0]}" for what, found in broken.items() if found
    )

    # And the test was worth it
    assert len(hits) >= ACCIDENTS
    assert [way for way, label in labels.items() if not killed[label]] == []
    assert [way for way, ours in by_way.items() if most_at_once(ours) < limit_of(way)] == []
    assert len(quiet) >= len(operator.pauses) / 2
    assert debounced or "debounce" not in labels


def has_growing_tokens(runs, limit):
    """No two are equal. With several seats, bodies may start in another order than their tokens."""
    tokens = [run.fencing_token for run in runs]
    return (tokens if limit == 1 else sorted(tokens)) == sorted(set(tokens))


# the judge itself --------------------------------------------------------------------------------


def run(start, end, token=1):
    return Run("t", f"task-{start}", "label", 7, 0, token, start, end)


@pytest.mark.parametrize(
    ("runs", "losses", "is_forbidden"),
    [
        ([(0, 5), (5, 9)], [], False),
        ([(0, 5), (4, 9)], [], True),
        ([(0, 9), (1, 2), (4, 5)], [], True),
        ([(0, 5), (4, 9)], [3], False),  # the lock was lost, and taken before it was restored
        ([(0, 5), (4, 9)], [4.5], True),  # it was lost after that
        ([(0, 90), (60, 70)], [3], True),  # it had to be restored long before
        ([(0, 90), (4, 5), (60, 70)], [3], False),  # it could not be restored
    ],
)
def test_an_overlap_is_forbidden_unless_a_loss_explains_it(runs, losses, is_forbidden):
    assert bool(forbidden_overlaps([run(*each) for each in runs], losses)) is is_forbidden


@pytest.mark.parametrize(
    ("runs", "losses", "is_forbidden"),
    [
        ([(0, 9), (1, 3), (3, 9)], [], False),
        ([(0, 9), (1, 4), (3, 9)], [], True),
        ([(0, 9), (1, 4), (3, 9)], [2], False),
    ],
)
def test_with_two_seats_a_third_run_is_forbidden(runs, losses, is_forbidden):
    assert bool(forbidden_overlaps([run(*each) for each in runs], losses, 2)) is is_forbidden


@pytest.mark.parametrize(("start", "is_forbidden"), [(1, False), (3, True), (6, False)])
def test_a_start_is_forbidden_from_when_a_pause_was_quiet_until_its_end(start, is_forbidden):
    pause = Pause("wait", "label", is_of_task=True, quiet_since=2, until=5)

    assert bool(starts_in_pauses([run(start, 9)], [pause])) is is_forbidden


def test_a_plan_has_each_kind_and_one_seed_makes_one_plan():
    seventh, eighth = (plan(seed, ACCIDENTS, list(WAYS)) for seed in (7, 8))

    assert seventh == plan(7, ACCIDENTS, list(WAYS)) != plan(9, ACCIDENTS, list(WAYS))
    assert {each.kind for each in seventh} >= {"redis restarts", "redis is emptied", "worker"}
    assert {each.kind for each in eighth} >= {"deploy", "worker stops"}
    assert {each.victim for each in seventh} == {*WAYS}
    assert {way for each in seventh for way in each.paused} == {*WAYS}
    assert {release_of(seed) for seed in range(2 * len(RELEASES))} == {None, *RELEASES}


@pytest.mark.parametrize("way", WAYS)
def test_of_some_ways_each_call_has_to_succeed(way):
    call = Call(way, "a", 0)

    assert wrong_outcome(call, states.SUCCESS, 0) == ""
    assert bool(wrong_outcome(call, states.REVOKED, 0)) is (way in SURE or way.endswith("fail"))
    assert wrong_outcome(call, states.FAILURE, KeyError())
    assert wrong_outcome(call, states.PENDING, None)
