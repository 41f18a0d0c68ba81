"""R7 and R12: whatever the broker, a run that cannot start at once is not lost, and no two come.

The table is in ``brokers.py``, and in ``brokers.md``.
"""

from __future__ import annotations

import re
import time
from collections import Counter
from functools import partial
from itertools import product
from uuid import uuid4

import celery
import psutil
import pytest
from amqp.exceptions import NotFound

from support.apps.worker_app import open_gate
from support.started.rabbitmq_server import GivenRabbitmq
from support.started.rabbitmq_troubles import troubled
from support.tables.brokers import (
    BROKERS,
    CLASSIC,
    FIFO,
    FIFO_GROUPS,
    LIST,
    MAX_RECEIVES,
    MISHAPS,
    PREDEFINED,
    QUORUM,
    REDIS_BROADCAST,
    REDRIVE,
    SHORT_VISIBILITY,
    TWO_QUEUES,
)
from support.tasks.broker_tasks import LOCK_KEYS, tasks_of
from support.tasks.queue_kinds import queues_of, route_of
from support.waiting import wait_until
from support.worker.lock_watch import executes
from support.worker.tiers import SLOW
from support.worker.worker_fleet import needs_quorum_queues
from timeline import overlaps

pytestmark = pytest.mark.by_version

WAITS = "(?:was requeued|is waiting in line)"
GOES_BACK = "was requeued"
HAS_ENDED = "(?:succeeded in|ignored|raised|rejected|is being requeued)"


@pytest.fixture(scope="module")
def fleet(request, open_fleet):
    """A queue on one of the table's brokers, and a Redis for locks that these tests may end."""
    broker = request.param
    name = f"{broker.kind}-{uuid4().hex[:8]}"
    own = {"task_default_queue": name}
    if broker.server == "sqs":
        sqs = request.getfixturevalue("sqs")
        if broker is PREDEFINED:
            sqs.create(name)
        elif broker is REDRIVE:
            sqs.create(name, SHORT_VISIBILITY, MAX_RECEIVES)
        suffix = ".fifo" if broker in (FIFO, FIFO_GROUPS) else ""
        own = sqs.settings(name + suffix, predefined=broker is PREDEFINED)
        own |= {"broker_url": sqs.caller_url, "workers_url": own["broker_url"]}
    kind = broker.kind if broker.server == "rabbitmq" else "redis"
    own |= {"broker_kind": broker.kind, "include": ["support.tasks.broker_tasks"], "concurrency": 4}
    with open_fleet(kind, own_lock_server=True, row_of_table=broker.name, **own) as fleet:
        yield fleet


@pytest.fixture
def server(request, fleet):
    """The broker itself."""
    name = broker_of(fleet).server
    return fleet.broker_server if name == "redis" else request.getfixturevalue(name)


@pytest.fixture
def label(fleet):
    """The name of one thing to lock, which is free in the end (R3)."""
    label = uuid4().hex[:12]
    yield label
    open_gate(label)
    with fleet.lock_server.client() as client:
        wait_until(lambda: not list(client.scan_iter(LOCK_KEYS)), "no lock is held")


def broker_of(fleet):
    return next(broker for broker in BROKERS if broker.name == fleet.settings["row_of_table"])


def copies(fleet):
    """Of each message."""
    return 2 if broker_of(fleet).is_copied else 1


def queue_names(fleet):
    return [queue.alias or queue.name for queue in queues_of(broker_of(fleet).kind, fleet.queue)]


def alive(fleet):
    return [worker for worker in fleet.workers if worker.container.status == "running"]


def fill_up(fleet, staying):
    """Start workers until there are two with those that stay, and return the new ones."""
    missing = Counter((2 * queue_names(fleet))[:2]) - Counter(w.worker_queue for w in staying)
    url, new = fleet.settings.get("workers_url", fleet.settings["broker_url"]), []
    for queue, number in missing.items():
        new += fleet.start(number, task_default_queue=queue, broker_url=url)

    def all_listen():
        """A worker subscribes a little after it is ready, and misses broadcasts until then."""
        send(fleet, "arrive")
        return all("broker_tasks.arrive[" in worker.logs() for worker in new)

    if new and broker_of(fleet).is_copied:
        wait_until(all_listen, "both workers get broadcasts")
    return new


def send(fleet, name, *args, **options):
    """Call the task of :mod:`broker_tasks` that has this name."""
    broker = broker_of(fleet)
    if broker is FIFO_GROUPS:
        options.update(MessageGroupId=uuid4().hex, MessageDeduplicationId=uuid4().hex)
    route = {"queue": None, **route_of(broker.kind, fleet.queue)}
    return fleet.send(getattr(tasks_of(fleet.app), name), *args, **route, **options)[0]


def logged(workers, what, *results):
    """How often it is logged of these calls."""
    ids = "|".join(result.id for result in results)
    pattern = re.compile(rf"\[(?:{ids})\] {what}")
    return sum(len(pattern.findall(worker.logs())) for worker in workers)


def wait_for_waiting(fleet, *results):
    """All copies of these calls that a worker has."""
    groups = [[worker] for worker in alive(fleet)] if copies(fleet) > 1 else [alive(fleet)]
    for result, group in product(results, groups):
        wait_until(partial(logged, group, WAITS, result), f"{result.id} waits")


def wait_for_arrival(fleet, *results):
    def have_come():
        return all(logged(fleet.workers, "received", result) >= copies(fleet) for result in results)

    wait_until(have_come, "all copies have come")


def messages_left(fleet, server):
    """How many are in the queues, and on Redis and SQS in the hands of workers."""
    broker = broker_of(fleet)
    if broker.kind == "broadcast":
        return 0  # its queues are the workers' own
    if broker.server == "sqs":
        assert not server.dead_letters(fleet.queue)
        return server.count(fleet.queue)
    if broker.server == "redis":
        with server.client() as client:
            return client.llen(fleet.queue) + client.hlen("unacked")
    with fleet.app.connection() as connection:
        return sum(_messages(connection, name) for name in queue_names(fleet))


def end_visibility_timeout(fleet, server):
    """Now is late enough for messages that nobody has acknowledged to come again."""
    broker = broker_of(fleet)
    if broker is LIST:
        with server.client() as client:
            for tag in client.zrange("unacked_index", 0, -1):
                client.zadd("unacked_index", {tag: 0}, xx=True)
    elif broker.server == "sqs" and broker is not REDRIVE:  # whose timeout is short anyway
        server.end_visibility_timeout(fleet.queue)


def _messages(connection, queue):
    try:
        with connection.channel() as channel:
            return channel.queue_declare(queue, passive=True).message_count
    except NotFound:
        return 0


# --- what is played: each returns the results of its calls --------------------------------------


def play_wait(fleet, history, label, server):
    first = send(fleet, "wait", label)
    history.wait_for_starts(label)
    others = [send(fleet, "wait", label) for _ in range(2)]
    wait_for_waiting(fleet, *others)
    wait_until(send(fleet, "answer").ready, "a task without a lock has run")
    open_gate(label)
    return [first, *others]


def play_join(fleet, history, label, server):
    first = send(fleet, "join", label)
    history.wait_for_starts(label)
    second = send(fleet, "join", label)
    wait_for_waiting(fleet, second)
    open_gate(label)
    return [first, second]


def play_rerun(fleet, history, label, server):
    first = send(fleet, "rerun", label)
    history.wait_for_starts(label)
    second = send(fleet, "rerun", label, 2)
    if broker_of(fleet) is not FIFO:
        wait_for_waiting(fleet, second)
    third = send(fleet, "rerun", label, 3)
    if broker_of(fleet) is not FIFO:
        wait_for_waiting(fleet, third)
    open_gate(label)
    return [first, second, third]


def play_queued_and_running(fleet, history, label, server):
    first = send(fleet, "one_ahead", label)
    history.wait_for_starts(label)
    second = send(fleet, "one_ahead", label)
    third = send(fleet, "one_ahead", label)
    assert (second.is_duplicate, third.is_duplicate, third.id) == (False, True, second.id)
    if broker_of(fleet) is not FIFO:  # there, the running call's message blocks its group
        wait_for_waiting(fleet, second)
    open_gate(label)
    return [first, second]


def play_killed(fleet, history, label, server):
    first = send(fleet, "wait_late", label)
    (run,) = history.wait_for_starts(label)
    parent = psutil.Process(run.pid).ppid()
    (owner,) = [w.container.process for w in alive(fleet) if w.container.process.pid == parent]
    owner.kill()  # as the kernel does when memory is short; its children end by themselves
    owner.wait()
    wait_until(lambda: not executes(run.pid), "the child is dead")
    # Not before: what kombu takes from a Redis list while it is killed is lost.
    second = send(fleet, "wait_late", label)
    wait_until(
        lambda: (
            broker_of(fleet) is FIFO  # it is behind the dead run's message
            or logged(fleet.workers, WAITS, second)
            or second.id in {other.task_id for other in history.runs(label)}
        ),
        "it waits, or the lock of the dead run was over",
    )
    open_gate(label)
    end_visibility_timeout(fleet, server)
    if broker_of(fleet) in (TWO_QUEUES, LIST):
        fill_up(fleet, alive(fleet))
    return [first, second]


def play_store_away(fleet, history, label, server):
    open_gate(label)
    fleet.lock_server.kill()
    results = [send(fleet, "wait", label) for _ in range(2)]
    wait_for_arrival(fleet, *results)
    if broker_of(fleet).can_requeue:
        wait_until(lambda: logged(fleet.workers, HAS_ENDED, *results), "one has asked for its lock")
    fleet.lock_server.restart()
    return results


def play_refused(trouble, fleet, history, label, server):
    if isinstance(server, GivenRabbitmq):
        pytest.skip("rabbitmqctl tells RabbitMQ to be troubled, but not one that was given")
    first = send(fleet, "wait", label)
    history.wait_for_starts(label)
    # They come before the trouble, and meet the lock in it
    others = [send(fleet, "wait", label, countdown=DUE_IN) for _ in range(2)]
    wait_for_arrival(fleet, *others)
    with troubled(server, trouble):
        wait_for_waiting(fleet, *others)
        open_gate(label)
        wait_until(lambda: all(result.ready() for result in others), "they need no broker to run")
    return [first, *others]


def play_denied(fleet, history, label, server):
    with server.denying("SendMessage", fleet.queue):
        results = play_wait(fleet, history, label, server)
        wait_until(lambda: all(result.ready() for result in results), "they run all the same")
        wait_until(lambda: not server.count(fleet.queue), "their messages are deleted")
    fleet.teardown()  # for 30 s these workers would not try to requeue a run
    return results


def play_long_wait(fleet, history, label, server):
    open_gate(label)
    with tasks_of(fleet.app).wait.lock(label):
        results = [send(fleet, name, label) for name in ("wait", "fail")]
        wait_for_waiting(fleet, *results)
        time.sleep(SHORT_VISIBILITY * (MAX_RECEIVES + 0.5))
        for worker in alive(fleet):
            fleet.stop(worker)
            fill_up(fleet, alive(fleet))
    return results


def play_shutdown(fleet, history, label, server):
    first = send(fleet, "wait", label)
    history.wait_for_starts(label)
    second = send(fleet, "wait", label)
    wait_for_waiting(fleet, second)
    stopped = alive(fleet)
    for worker in stopped:
        worker.container.kill("SIGTERM")
    for worker in stopped:
        wait_until(lambda worker=worker: "Warm shutdown" in worker.logs(), "it stops")
    if broker_of(fleet) is REDIS_BROADCAST:
        wait_until(
            lambda: logged(fleet.workers, "is lost", first, second) == 3, "all that wait are told"
        )
    open_gate(label)
    new = fill_up(fleet, staying=[])
    for worker in stopped:
        worker.container.wait_for_exit()
    if broker_of(fleet).server == "sqs" and not logged(new, "received", second):
        end_visibility_timeout(fleet, server)
    return [first, second]


PLAYS = {
    "wait": play_wait,
    "join": play_join,
    "rerun": play_rerun,
    "one_queued_one_running": play_queued_and_running,
    "the lock Redis is away": play_store_away,
    "memory is short": partial(play_refused, "memory is short"),
    "the queue is full": partial(play_refused, "the queue is full"),
    "workers may not send": play_denied,
    "a long wait": play_long_wait,
    "a worker is killed": play_killed,
    "a warm shutdown": play_shutdown,
}
#: Here a broker may deliver a message again, or a run goes back and only the debug log tells.
COUNTED = ("wait", "join", "rerun", "one_queued_one_running")
#: Seconds; on a busy machine the trouble may begin later, and is no trouble then.
DUE_IN = 4.0
#: Deliveries of one copy of one message, more than any wait here takes.
MOST_DELIVERIES = 30


#: Beside the cases that need only running workers, these are in the second tier.
ALSO_IN_CI = [(CLASSIC, "a worker is killed"), (LIST, "a worker is killed")]


def case(broker, mishap):
    if broker.server == "sqs":
        marks = [pytest.mark.nightly(part="sqs")]
    else:
        is_cheap = mishap.name in (*COUNTED, "the lock Redis is away")
        marks = [] if is_cheap or (broker, mishap.name) in ALSO_IN_CI else [SLOW]
    if broker is QUORUM:
        marks.append(needs_quorum_queues)
    name = f"{broker.name}-{mishap.name}".replace(" ", "_")
    return pytest.param(broker, mishap, id=name, marks=marks)


@pytest.mark.parametrize(
    ("fleet", "mishap"),
    [
        case(broker, mishap)
        for broker, mishap in product(BROKERS, MISHAPS)
        if broker.name in mishap.outcomes
    ],
    indirect=["fleet"],
    scope="module",  # or each case would get new workers
)
def test_runs_that_cannot_start_at_once_end_as_the_table_of_brokers_specifies(
    fleet, mishap, server, history, label, new_log
):
    broker = broker_of(fleet)
    outcome = mishap.outcomes[broker.name]
    if mishap.name == "a warm shutdown" and celery.VERSION < (5, 7):
        # It may hang then, and is killed. Workers whose queue has just refused a run would have
        # kept the next ones, and those would be lost.
        fleet.teardown()
    fill_up(fleet, alive(fleet))
    for worker in alive(fleet):
        new_log(worker)

    results = PLAYS[mishap.name](fleet, history, label, server)

    # Each call comes to its end, in as many bodies as the table says, one at a time
    ids = [result.id for result in results]
    expected = Counter(dict(zip(ids, outcome.bodies, strict=True)))
    most = Counter(dict(zip(ids, outcome.most_bodies or outcome.bodies, strict=True)))
    published = copies(fleet) * len(results)
    # With a short visibility timeout, workers publish waiting runs again in time.
    is_counted = mishap.name in COUNTED and broker is not REDRIVE

    def bodies():
        return Counter(run.task_id for run in history.runs(label) if run.is_over)

    def received():
        return logged(fleet.workers, "received", *results)

    def sent():
        return published + logged(fleet.workers, GOES_BACK, *results)

    def is_at_rest():
        """No worker that lives has any of these calls, and no queue has a message."""
        workers = alive(fleet)
        has_ended_all = logged(workers, "received", *results) == logged(
            workers, HAS_ENDED, *results
        )
        return has_ended_all and not messages_left(fleet, server)

    wait_until(lambda: bodies() >= expected, f"{outcome.bodies} bodies have ended")
    if is_counted:
        wait_until(lambda: received() >= sent(), "all that was sent is delivered")
    wait_until(is_at_rest, "all that was delivered is done with")
    for result, state in zip(results, outcome.states, strict=True):
        allowed = state.split(" or ")
        wait_until(lambda result=result, ok=allowed: result.state in ok, f"{result.id} is {state}")
    assert expected <= bodies() <= most
    assert overlaps([run for run in history.runs(label) if run.is_over]) == 0

    # And what goes back is one message, which does not multiply
    if is_counted:
        assert received() == sent()
    else:
        assert received() <= published * MOST_DELIVERIES
    if mishap.name == "a warm shutdown":  # the last one
        fleet.teardown()
        wait_until(lambda: messages_left(fleet, server) == 0, "no queue holds a message")
