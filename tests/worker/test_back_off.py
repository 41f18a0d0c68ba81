"""``raise self.back_off(…)`` after a 429: no run of that lock starts until the partner is ready."""

from __future__ import annotations

import pytest

from support.apps.worker_app import open_gate
from support.tasks.rate_tasks import crawl
from support.waiting import DEADLINE, wait_until
from support.worker.paced_runs import finish, key_of, started

#: Seconds of a pause whose end no test sees.
LONG = 10 * DEADLINE


def pause_of(fleet, label):
    return fleet.locks.status(key_of(crawl, label)).pause


@pytest.mark.quick
def test_no_run_of_the_lock_starts_until_the_time_in_the_header(fleet, history, label):
    # Given two requests in flight, and more that wait
    results = fleet.send(crawl, label, "1", count=2)
    history.wait_for_starts(label, count=2)
    results += fleet.send(crawl, label, count=4)
    fleet.wait_until_parked(key_of(crawl, label), 4)

    finish(label, results)

    # Each of the two began to back off after its end, and kept its seat until then
    one, other, *later = started(label)
    assert len(later) == 6
    assert min(run.start for run in later) >= min(one.end, other.end) + 1


def test_a_back_off_does_not_delay_other_locks(fleet, label, new_label):
    open_gate(label)
    (refused,) = fleet.send(crawl, label, LONG)
    assert refused.id in wait_until(lambda: pause_of(fleet, label), "it backs off").worker
    waiting = fleet.send(crawl, label, count=2)

    finish(other := new_label(), fleet.send(crawl, other, count=4))

    fleet.wait_until_parked(key_of(crawl, label), 2)
    assert len(started(label)) == 1
    fleet.locks.resume(key_of(crawl, label))
    finish(label, waiting)
