"""Each start counts towards a rate, however its run ends. ``test_accidents`` has random ones."""

from __future__ import annotations

from collections import Counter

import pytest
from billiard.exceptions import TimeLimitExceeded

from support.apps.worker_app import open_gate
from support.tasks import rate_tasks as tasks
from support.waiting import DEADLINE, SHORT_TTL, wait_until
from support.worker.paced_runs import PACED, assert_rate, finish, ids, key_of, started
from support.worker.worker_fleet import needs_quorum_queues
from timeline import most_at_once

slow = pytest.mark.nightly(part="slow")


@pytest.mark.parametrize(
    ("kind", "limit"),
    [
        ("redis", "unlimited"),
        pytest.param("redis", "three", marks=slow),
        pytest.param("redis", "one", marks=slow),
        pytest.param("direct", "unlimited", marks=slow),
        pytest.param("quorum", "one", marks=[slow, needs_quorum_queues]),
    ],
)
def test_retries_replacements_killed_children_and_time_limits_all_count(
    new_fleet, label, kind, limit
):
    fleet, task = new_fleet(kind, **PACED), tasks.FIVE_A_SECOND[limit]
    fleet.start(2)
    open_gate(label)

    hanging = fleet.send(task, label, "hang", count=2, time_limit=1)
    twice = [fleet.send(task, label, then)[0] for then in ["retry", "kill", "replace"] * 3]
    once = fleet.send(task, label, count=3)

    finish(label, twice + once)
    for result in hanging:
        with pytest.raises(TimeLimitExceeded):
            result.get(timeout=DEADLINE)
    runs = started(label)
    starts = Counter(run.task_id for run in runs)
    assert [starts[task_id] for task_id in ids(twice + once)] == [2] * 9 + [1] * 3
    assert_rate(runs, 5, 1.0)
    assert most_at_once(run for run in runs if run.is_over) <= task.lock_limit


def test_a_run_that_fails_hangs_or_is_killed_has_used_its_start(new_fleet, new_label):
    fleet = new_fleet(**PACED)
    fleet.start()
    raising, hanging, killed = labels = [new_label() for _ in range(3)]
    open_gate(*labels)
    failing = fleet.send(tasks.hourly, raising, "raise", count=2)
    failing += fleet.send(tasks.hourly, hanging, "hang", count=2, time_limit=2)
    finish(killed, fleet.send(tasks.hourly, killed, "kill"))  # it is redelivered once
    wait_until(lambda: all(result.failed() for result in failing), "the others have failed")

    for label in labels:
        fleet.send(tasks.hourly, label)
        fleet.wait_until_parked(key_of(tasks.hourly, label), 1)
        assert len(started(label)) <= 2


@slow
def test_the_starts_of_a_killed_worker_count_after_its_seats_have_expired(
    new_fleet, history, label
):
    fleet = new_fleet(**PACED, singleton_lock_ttl=SHORT_TTL)
    (doomed,) = fleet.start()
    fleet.send(tasks.fail, label, count=2)
    history.wait_for_starts(label, count=2)

    doomed.kill()
    fleet.start()
    wait_until(lambda: not fleet.locks.holders(key_of(tasks.fail, label)), "the seats have expired")

    (refused,) = fleet.send(tasks.fail, label)
    assert "rate limit" in str(refused.get(timeout=DEADLINE, propagate=False))
