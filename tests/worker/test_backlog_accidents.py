"""Whatever befalls a backlog, no call is lost, no limit is broken, and no success runs again.

The short forms have a few hundred calls, those of ``tox run -e long`` a few thousand. A lost call
shows as a wait that gives up: "at most 0 calls are left".
"""

from __future__ import annotations

import random
import time
from contextlib import ExitStack
from functools import partial
from uuid import uuid4

import celery
import pytest

import celery_singleton_lock
import long_line_app
from backlog_accidents import LongLine, repeats
from crowds import RabbitmqQueue, RedisQueue
from history import Run
from long_line_app import ADDING, FETCHING, STOPPING
from patience import patient
from rabbitmq_server import GivenRabbitmq
from released import RELEASES
from worker_fleet import NO_REMOTE_CONTROL as DEAF
from worker_fleet import needs_quorum_queues

#: The last release without backlogs.
(EARLIER,) = (each for each in RELEASES if each.commit == "fd2ca13")
#: Seconds after which a broker returns calls that no worker looks after, where a test awaits that.
SHORT_TIMEOUT = 10

stops_workers = pytest.mark.skipif(
    celery.VERSION < (5, 7), reason="Celery may hang in a warm shutdown before 5.7"
)


def brokers(on_redis, on_rabbitmq):
    """Run a test on each broker, with these marks."""
    rows = [
        pytest.param("redis", marks=on_redis),
        pytest.param("classic", marks=on_rabbitmq),
        pytest.param("quorum", marks=[on_rabbitmq, needs_quorum_queues]),
    ]
    return pytest.mark.parametrize("kind", rows)


@pytest.fixture
def new_line(request, kind, new_app, launch_worker, private_server, history, label):
    """Makes the line. Unless it is given a timeout, its broker has the default one."""

    def new_line(timeout=None, **more):
        name = f"long-line-{uuid4().hex[:12]}"
        settings = {
            "task_default_queue": name,
            "broker_name": name,
            "broker_kind": "quorum" if kind == "quorum" else "direct",
            "singleton_store_url": patient(private_server.url()),
            **DEAF,
            **more,
        }
        if kind == "redis":
            settings["broker_url"] = server.url()
            if timeout:  # a worker that is killed while it restores messages bars the others
                options = {"visibility_timeout": timeout, "unacked_mutex_expire": 2}
                settings["broker_transport_options"] = options
            app = new_app(**settings)
            connection = stack.enter_context(app.connection_for_write())
            queue = RedisQueue(server, name, connection, stack.enter_context(server.client()))
        else:
            settings |= {"broker_url": server.url, "backlog_returns_after": timeout}
            app, queue = new_app(**settings), RabbitmqQueue(server, name)
        own = {"concurrency": 4, "app_module": long_line_app.__name__, "include": None}
        launch = partial(launch_worker, **own, **settings)
        locks = stack.enter_context(private_server.client())
        return LongLine(app, queue, launch, locks, history, label), queue

    server = request.getfixturevalue("broker_server" if kind == "redis" else "rabbitmq")
    if isinstance(server, GivenRabbitmq):
        pytest.skip("rabbitmqctl counts the messages, but not in a RabbitMQ that was given")
    with ExitStack() as stack:
        yield new_line


@pytest.fixture
def old(unpacked):
    return unpacked[EARLIER]


def packages(old):
    return celery_singleton_lock.__file__, str(old / "celery_singleton_lock" / "__init__.py")


@pytest.mark.long
@brokers((), pytest.mark.matrix)
def test_a_worker_may_die_at_each_step_of_a_move(given, new_line):
    line, queue = new_line(returned_at_stop=10 * given.in_backlog)
    line.task = long_line_app.early  # which leaves a mark for copies only if they are likely

    with line.held():
        for step in (*ADDING, FETCHING):
            line.publish(given.in_backlog // 3)
            line.kill_at(step, line.launch)
            queue.restore_delivered()
        for step in STOPPING:
            line.kill_in_a_stop(step, given.in_backlog // 2)
            queue.restore_delivered()
        line.start(None)

    assert line.broken_promises() == {}


@pytest.mark.only_long
@pytest.mark.parametrize("kind", ["classic"])
@pytest.mark.xfail(
    reason="its message has no id on RabbitMQ, so the move gives the copy a new one", strict=True
)
def test_a_call_from_send_task_runs_once_although_a_move_has_left_two_copies(new_line):
    line, _ = new_line()
    line.task = long_line_app.early

    with line.held():
        line.start(None)
        line.wait_for_backlog(1)
        line.kill_at(ADDING[1], partial(line.publish, 10, is_by_name=True))
        line.start(None)

    assert line.broken_promises() == {}


@pytest.mark.long
@brokers(pytest.mark.matrix, pytest.mark.matrix)
def test_a_backlog_survives_an_empty_lock_store_and_lost_connections(given, kind, new_line):
    line, _ = new_line(SHORT_TIMEOUT if kind == "redis" else None)
    line.publish(given.in_backlog)
    line.start(None, None)

    line.wait_for_backlog(given.in_backlog // 2)
    line.empty_the_store()
    line.wait_for_runs()
    line.publish(given.in_backlog // 2)  # so that calls are being moved
    line.close_connections()

    assert line.broken_promises() == {}


@pytest.mark.long
@stops_workers
@brokers(pytest.mark.matrix, pytest.mark.matrix)
def test_after_requeue_the_earlier_release_runs_all_and_then_both_share_a_line(
    given, new_line, old
):
    line, _ = new_line()
    line.publish(given.in_backlog)
    line.start(None)
    line.wait_for_backlog(given.in_backlog // 2)

    # When the fleet goes back, it needs no worker of this release
    line.stop(*line.workers)
    assert line.in_backlog()
    line.requeue()
    assert not line.in_backlog()
    line.start(old)
    line.run_all()

    # When it goes forward again, both releases work side by side, and then the new one alone
    line.start(None)
    line.wait_for_backlog(given.in_backlog // 4)
    line.wait_for_runs(*packages(old))
    line.stop(line.workers[0])

    assert line.broken_promises() == {}


@stops_workers
@brokers(pytest.mark.only_long, pytest.mark.only_long)
def test_without_requeue_a_backlog_returns_to_the_earlier_release_by_itself(given, new_line, old):
    line, _ = new_line(SHORT_TIMEOUT)
    line.publish(given.in_backlog)
    line.start(None, None)
    line.wait_for_backlog(given.in_backlog // 2)

    line.kill(line.workers[0])
    line.stop(*line.workers)
    line.start(old, old)
    line.run_all()

    # And nothing that the old backlog has left behind disturbs a new one
    line.publish(given.in_backlog // 2)
    line.stop(*line.workers)
    line.start(None, None)
    line.wait_for_backlog(given.in_backlog // 4)

    assert line.broken_promises() == {}


@stops_workers
@brokers(pytest.mark.only_long, pytest.mark.only_long)
def test_a_backlog_survives_random_accidents(given, kind, new_line, old):
    print(f"To repeat the plan, though not the timing: --seed={given.seed}")
    chance = random.Random(given.seed)
    line, _ = new_line(SHORT_TIMEOUT if kind == "redis" else None)
    burst = partial(line.publish, given.in_backlog // 10)

    def replace(end, release=None):
        burst()
        time.sleep(chance.uniform(0.0, 0.1))
        end(line.workers[0])
        line.start(release)

    def kill_in_a_move(step):
        line.kill_at(step, burst)
        line.start(None)

    def close_connections():
        burst()
        line.close_connections()

    def deploy_the_earlier_release_and_replace_it():
        replace(line.stop, old)
        burst()
        line.wait_for_runs(*packages(old))
        chance.choice((line.stop, line.kill))(line.workers[-1])
        line.start(None)

    accidents = [
        *(partial(kill_in_a_move, step) for step in (*ADDING, FETCHING)),
        *[partial(replace, line.kill)] * 3,
        partial(replace, line.stop),
        line.empty_the_store,
        close_connections,
        deploy_the_earlier_release_and_replace_it,
    ]
    line.publish(given.in_backlog)
    line.start(None, None)
    for accident in chance.sample(accidents, len(accidents)):
        line.wait_for_backlog(given.in_backlog // 2)
        accident()
        line.wait_for_runs()

    assert line.broken_promises() == {}


# the judge itself --------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("again_at", "losses", "copyings", "is_forbidden"),
    [
        (2, [], [1], False),  # the first run had not succeeded yet
        (9, [], [1], True),
        (9, [5], [1], False),  # the mark of its success was lost
        (9, [5], [], True),  # but nothing explains a copy
        (9, [10], [1], True),
    ],
)
def test_a_run_after_a_success_is_forbidden_unless_the_store_has_forgotten_that(
    again_at, losses, copyings, is_forbidden
):
    runs = [Run("t", "id", "label", 7, 0, 1, start, start + 1) for start in (0, again_at)]

    assert bool(repeats(runs, {"id": 3}, losses, copyings)) is is_forbidden
