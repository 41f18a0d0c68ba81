"""``raise self.back_off(…)`` after a 429: no run of that lock starts until the partner is ready."""

from __future__ import annotations

import pytest
from celery.exceptions import MaxRetriesExceededError

from paced_runs import finish, key_of, started
from rate_tasks import crawl
from waiting import DEADLINE, wait_until
from worker_app import open_gate

#: Seconds of a pause whose end no test sees.
LONG = 10 * DEADLINE


def pause_of(team, label):
    return team.locks.status(key_of(crawl, label)).pause


def test_no_run_of_the_lock_starts_until_the_time_in_the_header(team, history, label):
    # Given two requests in flight, and more that wait
    results = team.send(crawl, label, "1", count=2)
    history.wait_for_starts(label, count=2)
    results += team.send(crawl, label, count=4)
    team.wait_until_parked(crawl, label, 4)

    finish(label, results)

    # Each of the two began to back off after its end, and kept its seat until then
    one, other, *later = started(label)
    assert len(later) == 6
    assert min(run.start for run in later) >= min(one.end, other.end) + 1


def test_other_locks_go_on(team, label, new_label):
    open_gate(label)
    (refused,) = team.send(crawl, label, LONG)
    assert refused.id in wait_until(lambda: pause_of(team, label), "it backs off").worker
    waiting = team.send(crawl, label, count=2)

    finish(other := new_label(), team.send(crawl, other, count=4))

    team.wait_until_parked(crawl, label, 2)
    assert len(started(label)) == 1
    team.locks.resume(key_of(crawl, label))
    finish(label, waiting)


@pytest.mark.parametrize("paused_by", ["another run", "an operator"])
def test_a_longer_pause_stays(team, history, label, paused_by):
    key, (in_flight,) = key_of(crawl, label), team.send(crawl, label, 0.1)
    history.wait_for_starts(label)
    if paused_by == "an operator":
        team.locks.pause(key, LONG, "asked to stop")
    else:
        open_gate(team.send(crawl, label, LONG)[0].id)
    pause = wait_until(lambda: pause_of(team, label), "the lock is paused")

    open_gate(label)
    team.wait_until_parked(crawl, label, 1)  # the retry

    assert pause_of(team, label).worker == pause.worker
    assert pause_of(team, label).ttl_left > LONG / 2
    team.locks.resume(key)
    finish(label, [in_flight])


@pytest.mark.parametrize("retry_after", [0, "0"], ids=repr)
def test_a_back_off_of_no_time_retries_at_once(team, label, retry_after):
    finish(label, team.send(crawl, label, retry_after))

    assert [run.retries for run in started(label)] == [0, 1]


def test_max_retries_ends_a_call_that_always_gets_a_429(team, label):
    open_gate(label)

    with pytest.raises(MaxRetriesExceededError):
        team.send(crawl, label, 0.1, 1000)[0].get(timeout=DEADLINE)

    assert [run.retries for run in started(label)] == [0, 1, 2]
    finish(label, team.send(crawl, label))
