"""An operator sees why a real backlog waits, and changes its limit and its rate."""

from __future__ import annotations

import json
import re

from celery.bin.base import CLIContext
from click.testing import CliRunner

from celery_singleton_lock.cli import singleton
from celery_singleton_lock.worker.backlog.survey import waiting_in_backlogs
from support.apps.worker_app import open_gate
from support.tasks.broker_tasks import tasks_of
from support.waiting import DEADLINE, wait_until

#: Calls that wait: more than a worker parks.
MANY = 200


def test_the_limit_command_changes_the_limit_and_rate_of_a_backlog(new_fleet, history, label):
    fleet = new_fleet(own_lock_server=True, include=["support.tasks.broker_tasks"])
    app, export = fleet.app, tasks_of(fleet.app).export
    app.set_current()

    def operator(*words):
        context = CLIContext(app, no_color=True, workdir=None, quiet=False)
        result = CliRunner().invoke(singleton, words, obj=context)
        assert result.exit_code == 0, (result.output, result.exception)
        return result.stdout

    def limit(*words):
        return operator("limit", export.name, f"label={label!r}", *words)

    # Given two running bodies, which is the limit, and a line that reaches into a backlog
    fleet.start(pool="threads", concurrency=8)
    key = export.lock(label).key
    results = [export.delay(label, number) for number in range(2 + MANY)]
    history.wait_for_starts(label, count=2)
    wait_until(lambda: fleet.locks.status(key).waiting == MANY, "all others wait")
    wait_until(lambda: waiting_in_backlogs(app), "some are in a backlog")

    # When the limit is raised, under a rate that allows fewer starts, then just those start
    limit("--rate", "3/d", "--for", "300d")
    assert "to 6 instead of 2" in limit("6", "--for", "300d")
    history.wait_for_starts(label, count=5)

    # And the operator sees who waits, why, and for how long
    def seen():
        return json.loads(operator("holder", export.name, json.dumps(label), "-wj"))

    def is_all_listed():
        return len(seen()["waiters"]) + waiting_in_backlogs(app)[key] == MANY - 3

    def days_of_last():
        said = operator("why", results[-1].id)
        assert "Rate limit reached (3 per 86400 s); next start in " in said
        found = re.search(r"Expected wait: about (\d+)d", said)
        return int(found[1]) if found else 0

    wait_until(is_all_listed, "the worker lists all that it has parked")
    wait_until(lambda: 60 <= days_of_last() <= 66, "197 calls take 66 days")
    assert (len(seen()["holders"]), seen()["limit_in_force"]) == (5, 6)

    # When the overrides end, all calls run
    limit("--reset")
    open_gate(label)
    assert all(result.get(timeout=DEADLINE) for result in results)
