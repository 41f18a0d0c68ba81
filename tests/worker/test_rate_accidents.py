"""5/s stays 5/s, and no call is lost, whatever happens to runs and workers.

The rate holds exactly by Redis' clock. For the clocks of the bodies, see ``assert_rate_of_bodies``.
"""

from __future__ import annotations

import time
from collections import Counter
from contextlib import ExitStack

import pytest
from billiard.exceptions import TimeLimitExceeded

import rate_tasks as tasks
from fleets import ClusterFleet
from paced_runs import Team, assert_rate, assert_rate_of_bodies, finish, ids, key_of, started
from queue_kinds import queues_of
from rabbitmq_server import CONFIRMING
from timeline import most_at_once
from waiting import DEADLINE, SHORT_TTL, wait_until
from worker_app import open_gate
from worker_fleet import NO_REMOTE_CONTROL as DEAF
from worker_fleet import needs_quorum_queues

#: How many bodies may overlap.
AT_ONCE = {"unlimited": float("inf"), "three": 3, "one": 1}


def case(broker, store, limit, is_default=False):
    marks = [] if is_default else [pytest.mark.matrix]
    marks += [needs_quorum_queues] * (broker == "quorum")
    return pytest.param((broker, store), limit, id=f"{broker}-{store}-{limit}", marks=marks)


#: The broker is Redis, or a kind of RabbitMQ queue.
everywhere = pytest.mark.parametrize(
    ("team", "limit"),
    [
        case("redis", "server", "unlimited", is_default=True),
        case("redis", "server", "three"),
        case("redis", "server", "one"),
        case("direct", "server", "unlimited"),
        case("quorum", "server", "one"),
        case("redis", "cluster", "unlimited"),
        case("direct", "cluster", "three"),
    ],
    indirect=["team"],
)


@pytest.fixture
def team(request, new_app, launch_worker, kill_settings):
    """Workers that may be killed, and whose messages then come again soon. None is started yet."""
    broker, store = getattr(request, "param", ("redis", "server"))
    settings, of_sender = {**kill_settings, "singleton_lock_ttl": SHORT_TTL}, {}
    if broker != "redis":
        url = request.getfixturevalue("rabbitmq").url
        settings.update(DEAF, broker_url=url, broker_transport_options=CONFIRMING)
        settings.update(broker_kind=broker, broker_name=settings["task_default_queue"])
        of_sender["task_queues"] = queues_of(broker, settings["task_default_queue"])
    with ExitStack() as stack:
        if store == "cluster":
            settings["singleton_store_url"] = stack.enter_context(ClusterFleet()).url()
        yield Team(new_app(**settings, **of_sender), launch_worker, **settings)


def assert_five_a_second(label, limit, since):
    runs = started(label)
    assert_rate(runs, 5, 1.0)
    assert_rate_of_bodies(runs, 5, 1.0, since)
    assert most_at_once(run for run in runs if run.is_over) <= AT_ONCE[limit]


@everywhere
def test_retries_replacements_killed_children_and_time_limits_all_count(team, label, limit):
    team.start(2)
    task, since = tasks.FIVE_A_SECOND[limit], time.monotonic()
    open_gate(label)

    hanging = team.send(task, label, "hang", count=2, time_limit=1)
    twice = [team.send(task, label, then)[0] for then in ["retry", "kill", "replace"] * 3]
    once = team.send(task, label, count=3)

    finish(label, twice + once)
    for each in hanging:
        with pytest.raises(TimeLimitExceeded):
            each.get(timeout=DEADLINE)
    starts = Counter(run.task_id for run in started(label))
    assert [starts[each] for each in ids(twice + once)] == [2] * 9 + [1] * 3
    assert_five_a_second(label, limit, since)


@pytest.mark.matrix
@everywhere
def test_the_calls_of_a_killed_worker_start_elsewhere_at_the_rate(
    team, broker, history, label, limit
):
    # Given a worker with a run in a slot, and parked calls. The pause keeps messages from moving,
    # because kombu loses one that is on its way to a worker that is killed.
    (doomed,) = team.start()
    task, since = tasks.FIVE_A_SECOND[limit], time.monotonic()
    results = team.send(task, label)
    (killed,) = history.wait_for_starts(label)
    team.locks.pause(key := key_of(task, label), 2 * DEADLINE)
    results += team.send(task, label, count=8)
    team.wait_until_parked(task, label, 8)
    team.start(2)

    doomed.kill()
    team.locks.resume(key)
    open_gate(label)
    results += team.send(task, label, count=8)

    wait_until(lambda: broker.restore_overdue() or all(r.ready() for r in results), "all end")
    finish(label, results)
    starts = Counter(run.task_id for run in started(label))
    assert starts.keys() == set(ids(results))
    assert starts[killed.task_id] == 2
    assert_five_a_second(label, limit, since)


@everywhere
def test_a_deploy_gives_no_extra_starts(team, history, label, limit):
    # With prefork, billiard may wait for 30 s if a run ends just when its worker is told to stop.
    old, task, since = team.start(2, pool="threads"), tasks.FIVE_A_SECOND[limit], time.monotonic()
    open_gate(label)
    results = []

    for worker in old:
        team.start()
        results += team.send(task, label, count=12)
        history.wait_for_starts(label, count=len(results) - 10)
        worker.container.kill("SIGTERM")
        worker.container.wait_for_exit()

    finish(label, results)
    assert sorted(run.task_id for run in started(label)) == sorted(ids(results))
    assert_five_a_second(label, limit, since)


# --- a run that ends badly gives no start back ---


def test_a_run_that_fails_hangs_or_is_killed_has_used_its_start(team, new_label):
    team.start()
    raising, hanging, killed = labels = [new_label() for _ in range(3)]
    open_gate(*labels)
    failing = team.send(tasks.hourly, raising, "raise", count=2)
    failing += team.send(tasks.hourly, hanging, "hang", count=2, time_limit=2)
    finish(killed, team.send(tasks.hourly, killed, "kill"))  # it is redelivered once
    wait_until(lambda: all(each.failed() for each in failing), "the others have failed")

    for label in labels:
        team.send(tasks.hourly, label)
        team.wait_until_parked(tasks.hourly, label, 1)
        assert len(started(label)) <= 2


@pytest.mark.matrix
def test_the_starts_of_a_killed_worker_count_after_its_seats_have_expired(team, history, label):
    (doomed,) = team.start()
    team.send(tasks.fail, label, count=2)
    history.wait_for_starts(label, count=2)

    doomed.kill()
    team.start()
    wait_until(lambda: not team.locks.holders(key_of(tasks.fail, label)), "the seats have expired")

    (refused,) = team.send(tasks.fail, label)
    assert "rate limit" in str(refused.get(timeout=DEADLINE, propagate=False))
