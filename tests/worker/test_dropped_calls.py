"""With the default options, no call is lost to a different call, a dead run or one kill.

``contract/test_dropped_calls.py`` has the whole table. This is what needs real workers.
"""

from __future__ import annotations

import pytest

from celery_singleton_lock import DeliveryLimitError
from celery_singleton_lock.worker.waiting.overflow import LONGEST_LINE
from support.apps.worker_app import add, open_gate
from support.tasks.switch_tasks import (
    DYING,
    SHORT_LIVED,
    switch_off,
    switch_off_in_turn,
    switch_on,
)
from support.waiting import DEADLINE, SHORT_TTL, wait_until
from support.worker.tiers import IN_CI, SLOW, for_each

INCLUDE = ["support.tasks.switch_tasks"]


@pytest.fixture(scope="module")
def fleet(open_fleet):
    with open_fleet(include=INCLUDE) as fleet:
        fleet.start(concurrency=4)
        yield fleet


@pytest.mark.parametrize("off", [switch_off, switch_off_in_turn], ids=["default", "wait"])
def test_on_off_on_ends_on_even_in_a_burst(fleet, history, new_label, off):
    for _ in range(10):
        label = new_label()
        fleet.send(switch_on, label)
        history.wait_for_starts(label)

        fleet.send(off, label)
        fleet.send(switch_on, label)
        fleet.wait_until_parked(switch_on.lock(label).key, 2)
        open_gate(label)

        runs = history.wait_for_ends(label, count=3)
        assert [run.task_name for run in runs] == [switch_on.name, off.name, switch_on.name]


def test_a_long_line_of_different_chains_runs_whole_and_equal_ticks_wait_once(
    fleet, history, label
):
    count = LONGEST_LINE + 20
    key = switch_on.lock(label).key

    def send(number):
        first = fleet.app.signature(switch_on.name, (label,))
        return (first | fleet.app.signature(add.name, (number, 0), immutable=True)).delay()

    with switch_on.lock(label):
        chains = [send(number) for number in range(count)]
        wait_until(fleet.in_backlogs, "the end of the line is in a backlog")
        wait_until(
            lambda: fleet.locks.status(key).waiting + fleet.in_backlogs() >= count, "all wait"
        )
        ticks = [send(-1) for _ in range(5)]
        wait_until(lambda: sum(tick.ready() for tick in ticks) == 4, "four ticks are skipped")
        open_gate(label)

    assert [chain.get(timeout=DEADLINE) for chain in chains] == list(range(count))
    history.wait_for_ends(label, count=count + 1)
    wait_until(lambda: all(tick.ready() for tick in ticks), "the last tick has ended")
    assert sorted(tick.state for tick in ticks) == ["REVOKED"] * 4 + ["SUCCESS"]


@for_each("kind", redis=IN_CI, direct=SLOW)
def test_one_of_the_calls_after_a_workers_death_runs(new_fleet, history, new_label, kind):
    fleet = new_fleet(kind, include=INCLUDE)
    labels = {name: new_label() for name in SHORT_LIVED}
    (doomed,) = fleet.start(concurrency=len(labels))
    for name, task in SHORT_LIVED.items():
        fleet.send(task, labels[name])
    history.wait_for_starts(*labels.values(), count=len(labels))
    fleet.start(concurrency=len(labels))
    doomed.kill()

    def is_silent(name):
        holder = SHORT_LIVED[name].holder(labels[name])
        return holder is None or holder.ttl_left < SHORT_TTL - 3

    wait_until(lambda: all(map(is_silent, labels)), "three seconds have passed")
    results = {name: fleet.send(task, labels[name], count=3) for name, task in SHORT_LIVED.items()}

    for name, label in labels.items():
        first, second = history.wait_for_starts(label, count=2)
        others = [result for result in results[name] if result.id != second.task_id]
        wait_until(lambda: all(result.ready() for result in others), "they are skipped")  # noqa: B023
        open_gate(label)
        assert fleet.final_state(second.task_id) == "SUCCESS"
        assert second.fencing_token > first.fencing_token
        assert len(history.runs(label)) == 2


@pytest.mark.by_version
@pytest.mark.parametrize(("deaths", "state"), [(2, "SUCCESS"), (99, "FAILURE")])
def test_the_newest_call_survives_two_kills_and_fails_after_the_third(
    fleet, history, new_label, deaths, state
):
    labels = {name: new_label() for name in DYING}

    results = {name: fleet.send(task, labels[name], deaths)[0] for name, task in DYING.items()}

    for name, result in results.items():
        assert fleet.final_state(result.id) == state
        assert len(history.runs(labels[name])) == 3
        assert isinstance(result.result, DeliveryLimitError) is (state == "FAILURE")
