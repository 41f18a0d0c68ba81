"""A long line behaves like a queue: it waits in the broker, in order, and workers share it."""

from __future__ import annotations

import re
import time
from contextlib import contextmanager
from datetime import datetime, timedelta, timezone
from functools import partial
from uuid import uuid4

import celery
import pytest
from kombu import Queue

import line_tasks
from asking import command
from broker_tasks import queues_of, route_of
from celery_singleton_lock import locks
from celery_singleton_lock.locking.stores.base import Place
from celery_singleton_lock.messages.headers import HEADER, Waiting
from celery_singleton_lock.worker.backlog.broker import Backlog
from celery_singleton_lock.worker.backlog.fetcher import FETCHED_PER_SLOT
from celery_singleton_lock.worker.backlog.mover import LOOK_EVERY
from celery_singleton_lock.worker.backlog.rabbitmq import name_of
from celery_singleton_lock.worker.waiting.overflow import LONGEST_LINE
from line_tasks import one, six
from long_lines import BROKERS, RABBITMQ, Line, most_passed
from servers import redis_or_skip
from waiting import DEADLINE, wait_until
from worker_app import open_gate

on_each_broker = pytest.mark.parametrize("line", BROKERS, indirect=True)
on_rabbitmq = pytest.mark.parametrize("line", RABBITMQ, indirect=True)
#: How many runs of one lock a worker with two slots has at most: from the queue, from the backlog,
#: and some that it had sent to the pool before it knew that the lock was held.
MOST_HELD = LONGEST_LINE + 2 * FETCHED_PER_SLOT + 32


@pytest.fixture
def line(request, new_app, launch_worker, history):
    kind = getattr(request, "param", "redis")
    if kind == "redis":
        url = request.getfixturevalue("broker_server").url()
    else:
        url = request.getfixturevalue("rabbitmq").url
    return Line(kind, url, new_app, launch_worker, history)


@contextmanager
def held(label, tenant=0):
    with one.lock(label, tenant):
        yield


def wait_until_first(task_id, label):
    """A worker reports a parked run to the store a moment later. Until then, others are ahead."""
    in_store = partial(locks(one.app).line, one.lock(label).key)
    wait_until(lambda: [each.task_id for each in in_store()[:1]] == [task_id], "it is the first")


def assert_in_order(line, sent, started):
    """Each call has run once: on Redis in order, and on RabbitMQ nearly.

    There, a redelivered call has a new place, and calls may overtake when a consumer is replaced.
    """
    assert sorted(started) == sorted(sent)
    assert most_passed(sent, started) <= (0 if line.kind == "redis" else 50)


# --- the rest of a long line waits in the broker ---


@pytest.mark.parametrize(
    ("line", "pool"),
    [
        *(("redis", pool) for pool in ("prefork", "threads", "solo", "gevent", "eventlet")),
        *(
            pytest.param("direct", p, marks=pytest.mark.matrix)
            for p in ("prefork", "solo", "gevent", "eventlet")
        ),
        pytest.param("quorum", "prefork", marks=RABBITMQ[1].marks),
    ],
    indirect=["line"],
)
def test_a_long_line_waits_in_the_broker_and_runs_in_order(line, pool, label):
    with held(label):
        sent = line.send(one, label, count=250)
        # With heartbeats, Celery 5.7 reads ten messages a second on gevent and eventlet.
        worker = line.start(pool=pool, broker_heartbeat=0)
        line.runs_other_tasks()
        line.wait_until_all_wait(250, worker)
        sent += line.send(one, label, count=10)
        line.wait_until_all_wait(260, worker)

        assert line.parked_on(worker) <= MOST_HELD

    assert_in_order(line, sent, line.starts(label, 260))
    assert line.in_backlogs() == 0
    assert "WARNING" not in worker.logs().partition(" ready.")[2]


@pytest.mark.parametrize("pool", ["gevent", pytest.param("eventlet", marks=pytest.mark.matrix)])
def test_a_call_does_not_go_to_its_backlog_while_later_ones_are_being_fetched(line, pool, label):
    """With these pools, the worker could read its queue while it waits for Redis' answer."""
    worker = line.start(pool=pool, broker_heartbeat=0, first_fetch_takes=4)
    with held(label):
        sent = line.send(one, label, count=LONGEST_LINE)
        line.wait_until_all_wait(len(sent), worker)
        sent += line.send(one, label, count=20)
        worker.wait_for_log("The answer is late")

        # A call that was requeued comes back to the front, and makes the parked line too long.
        requeued = Waiting().at_conflict(Place(1, 0)).as_header()
        sent[:0] = line.send(one, label, headers={HEADER: requeued})
        line.wait_until_all_wait(len(sent), worker)
        wait_until_first(sent[0], label)

    assert_in_order(line, sent, line.starts(label, len(sent)))


@on_each_broker
def test_a_line_that_grows_slowly_does_not_pile_up_in_the_worker(line, label):
    """Its backlog is empty at each look, because the worker has fetched the few calls."""
    worker, window = line.start(), 2 * FETCHED_PER_SLOT
    with held(label):
        sent = line.send(one, label, count=LONGEST_LINE)
        line.wait_until_all_wait(len(sent), worker)
        for _ in range(3):
            sent += line.send(one, label, count=window - 2)
            line.wait_until_all_wait(len(sent), worker)
            time.sleep(1.25 * LOOK_EVERY)

        assert line.parked_on(worker) <= LONGEST_LINE + window

    assert_in_order(line, sent, line.starts(label, len(sent)))


@on_each_broker
def test_two_workers_that_read_one_long_line_keep_its_order(line, label):
    workers = line.start(), line.start()
    with held(label):
        sent = line.send(one, label, count=300)
        line.wait_until_all_wait(300, *workers)

    started = line.starts(label, 300)

    assert sorted(started) == sorted(sent)
    assert most_passed(sent, started) <= 50


@on_each_broker
def test_another_worker_finds_a_backlog_and_takes_its_share(line, label, history):
    """Here the lock is the limit: the first worker has a slot for each run."""
    first = line.start()
    with held(label):
        line.send(one, label, count=400)
        line.wait_until_all_wait(400, first)
        second = line.start(slots=4, pool="threads")
        wait_until(lambda: line.parked_on(second) == 4 * FETCHED_PER_SLOT, "it has fetched")

    line.starts(label, 400)

    pids = [run.pid for run in history.runs(label)[LONGEST_LINE:]]
    assert pids.count(second.container.process.pid) / len(pids) >= 0.8 * 4 / 6


@on_each_broker
def test_celerys_own_tools_work_on_a_call_in_a_backlog(line, label):
    worker = line.start()
    with held(label):
        line.send(one, label, count=MOST_HELD + 10)
        (revoked,) = line.send(one, label)
        (expired,) = line.send(one, label, expires=3)
        retried, replaced, rejected = (
            line.send(task, label)[0]
            for task in (line_tasks.retry, line_tasks.replace, line_tasks.reject)
        )
        (packed,) = line.send(one, label, compression="zlib")
        (by_callable,) = line.send(line_tasks.by_callable, label)
        (last,) = line.send(line_tasks.late, label)
        line.runs_other_tasks()
        command(line.app, worker.hostname(), "revoke", task_id=revoked)
        time.sleep(3)

    succeeding = retried, replaced, packed, by_callable, last
    assert [line.state_of(each) for each in succeeding] == ["SUCCESS"] * 5
    assert [line.state_of(each) for each in (revoked, expired)] == ["REVOKED"] * 2
    line.runs_other_tasks()
    line.wait_until_all_wait(0, worker)
    started = line.starts(label, MOST_HELD + 17)
    counts = [started.count(each) for each in (revoked, expired, retried, rejected)]
    assert counts == [0, 0, 2, 1]


@pytest.mark.matrix
def test_thousands_of_expired_calls_do_not_hold_up_the_call_behind_them(line, label, app):
    """If each fetch had to wait for the worker's next timer, this would take minutes."""
    line.start(slots=1)
    open_gate(label)
    locks(app).pause(key := one.lock(label, 0).key, 10 * DEADLINE)
    expires_at = datetime.now(timezone.utc) + timedelta(seconds=15)
    line.send(one, label, count=3000, expires=expires_at)
    (last,) = line.send(one, label)
    wait_until(lambda: datetime.now(timezone.utc) > expires_at, "the calls have expired")

    locks(app).resume(key)

    assert line.state_of(last) == "SUCCESS"


def test_calls_in_a_backlog_give_up_after_their_lock_wait_timeout(line, label):
    line.start()
    with held(label):
        sent = line.send(line_tasks.impatient, label, count=150)

        assert {line.state_of(each) for each in sent} == {"FAILURE"}


@pytest.mark.matrix
def test_a_pause_does_not_count_against_the_timeout_of_calls_in_a_backlog(line, label, app):
    worker, key = line.start(returned_at_stop=0), one.lock(label).key
    locks(app).pause(key, DEADLINE)
    sent = line.send(line_tasks.patient, label, count=MOST_HELD + 40)
    line.wait_until_all_wait(len(sent), worker)
    time.sleep(line_tasks.PATIENCE)
    line.stop(worker)  # a deploy, so that no worker has seen all of the pause
    line.wait_until_all_wait(len(sent), line.start())
    time.sleep(2)  # it reports its runs, and learns of the pause

    locks(app).resume(key)

    assert {line.state_of(each) for each in sent} == {"SUCCESS"}


@on_each_broker
def test_a_full_worker_moves_short_lines_to_backlogs_too(line, label, app):
    worker = line.start(most_parked=20)
    keys = [one.lock(label, tenant).key for tenant in range(8)]
    for key in keys:
        locks(app).pause(key, DEADLINE)
    sent = [line.send(one, label, tenant)[0] for _ in range(20) for tenant in range(8)]
    line.runs_other_tasks()
    line.wait_until_all_wait(160, worker)

    assert line.parked_on(worker) <= 20 + 8 * (2 * FETCHED_PER_SLOT + 1)
    for key in keys:
        locks(app).resume(key)
    assert sorted(line.starts(label, 160)) == sorted(sent)
    assert "Connection to broker lost" not in worker.logs()


@on_each_broker
def test_a_worker_that_has_scaled_down_to_no_process_fetches_a_few_calls(line, label):
    first = line.start()
    with held(label):
        sent = line.send(one, label, count=200)
        line.wait_until_all_wait(200, first)

        second = line.start(autoscale="2,0")

        wait_until(lambda: line.parked_on(second), "it has fetched")
        line.wait_until_all_wait(200, first, second)
        assert line.parked_on(second) == 2 * FETCHED_PER_SLOT
    assert sorted(line.starts(label, 200)) == sorted(sent)


@on_each_broker
@pytest.mark.parametrize(
    ("task", "is_mixed", "multiplier"),
    [
        pytest.param(one, False, 4, id="one flood after the other"),
        pytest.param(one, True, 4, id="at the same time", marks=pytest.mark.matrix),
        pytest.param(line_tasks.late, False, 1, id="late acks", marks=pytest.mark.matrix),
        pytest.param(six, False, 4, id="limits above the slots", marks=pytest.mark.matrix),
    ],
)
def test_floods_that_want_more_slots_than_there_are_let_a_later_call_pass(
    line, task, is_mixed, multiplier, label, history
):
    tenants = [0, 1, 2] * 400 if is_mixed else sorted([0, 1, 2] * 400)
    for tenant in tenants:
        line.send(task, label, tenant)
    worker = line.start(body_takes=0.2, worker_prefetch_multiplier=multiplier)

    assert line.state_of(line.send(one, f"{label}-other")[0]) == "SUCCESS"

    assert len(history.runs(label)) < len(tenants) / 3
    line.stop(worker)


@on_each_broker
def test_a_backlog_runs_at_full_speed_after_a_deploy_has_taken_the_lock_off_its_task(line, label):
    worker = line.start(returned_at_stop=0)
    with held(label):
        sent = line.send(one, label, count=MOST_HELD + 1000)
        sent += line.send(line_tasks.reject, label)
        line.wait_until_all_wait(len(sent), worker)
        line.stop(worker)

    # A window of eight calls for each look at the backlogs would take over four minutes.
    worker = line.start(has_lost_locks=True)

    line.starts(label, len(sent))
    line.runs_other_tasks()  # by now, a rejected call has come again if it ever does
    line.stop(worker)
    assert sorted(line.starts(label, len(sent))) == sorted(sent)


@pytest.mark.parametrize("line", ["redis", RABBITMQ[0]], indirect=True)
def test_each_copy_of_a_call_that_goes_to_two_queues_runs(line, label):
    """With Redis, both copies have one delivery tag, and so one entry among the unacknowledged."""
    first, second = queues = queues_of("topic", line.name)
    for queue in queues:
        line.start(broker_kind="topic", task_default_queue=queue.name)
    app = line.new_app(task_queues=queues)
    with held(label), app.producer_or_acquire() as producer:
        route = {"producer": producer, **route_of("topic", line.name)}
        sent = [one.apply_async((label,), ignore_result=True, **route).id for _ in range(200)]
        with line.broker() as broker:
            wait_until(lambda: not broker.length(first.name) + broker.length(second.name), "read")

    assert sorted(line.starts(label, 400)) == sorted(2 * sent)


@pytest.mark.matrix
@pytest.mark.skipif(celery.VERSION < (5, 6), reason="worker_eta_task_limit is new in Celery 5.6")
def test_other_tasks_run_although_more_calls_wait_than_worker_eta_task_limit_allows(
    line, label, app
):
    line.start(worker_eta_task_limit=40)
    locks(app).pause(one, DEADLINE)
    try:
        sent = [line.send(one, label, tenant)[0] for _ in range(6) for tenant in range(20)]

        line.runs_other_tasks()
    finally:
        locks(app).resume(one)
    assert sorted(line.starts(label, 120)) == sorted(sent)


# --- where there is no backlog ---


def goes_round_slowly(line, worker, label):
    with held(label):
        sent = line.send(one, label, count=80)
        line.runs_other_tasks()
        line.runs_other_tasks()

        assert line.parked_on(worker) == 20
        assert worker.logs().count("was requeued:") <= 20  # not through a slot

    started = line.starts(label, 80)
    assert started[:20] == sent[:20]
    assert sorted(started) == sorted(sent)
    assert worker.logs().count("Could not create a backlog") == 1


def test_on_a_broker_without_backlogs_the_surplus_goes_round_the_queue(line, label):
    options = {"ack_emulation": False}
    worker = line.start(most_parked=20, broker_transport_options=options)

    goes_round_slowly(line, worker, label)


@on_rabbitmq
def test_without_the_permission_for_a_backlog_the_surplus_goes_round_the_queue(
    line, label, troubled
):
    with troubled("its user may not make a backlog"):
        worker = line.start(most_parked=20)

        goes_round_slowly(line, worker, label)
    assert "ACCESS_REFUSED" in worker.logs()
    assert not re.search("The broker (failed|refused)", worker.logs())


@pytest.mark.matrix
@pytest.mark.parametrize("line", ["direct"], indirect=True)  # a quorum queue refuses only later
def test_calls_that_a_backlog_refuses_stay_in_the_worker(line, label, troubled):
    worker = line.start()
    with held(label), troubled("backlogs are full"):
        sent = line.send(one, label, count=100)
        worker.wait_for_log("Could not create a backlog")
        line.runs_other_tasks()

    assert {line.state_of(each) for each in sent} == {"SUCCESS"}
    line.wait_until_all_wait(0, worker)  # the backlog has taken some that it seemed to refuse
    assert sorted(line.starts(label, 100)) == sorted(sent)
    assert worker.logs().count("Could not create a backlog") == 1


@on_rabbitmq
def test_a_backlog_is_as_durable_as_its_queue(line, label, rabbitmq, troubled):
    worker = line.start()
    with held(label):
        line.send(one, label, count=MOST_HELD + 10)
        line.wait_until_all_wait(MOST_HELD + 10, worker)
        listed = rabbitmq.control("list_queues", "name", "type", "durable").splitlines()

    kinds = dict(each.split("\t", 1) for each in listed if each.startswith(line.name))
    (backlog,) = (name for name in kinds if ".singleton-backlog." in name)
    assert kinds[backlog] == kinds[line.name]
    line.starts(label, MOST_HELD + 10)


@pytest.mark.parametrize("line", RABBITMQ[1:], indirect=True)
def test_a_backlog_from_before_its_queue_became_a_quorum_queue_is_named(line, label):
    name = name_of(Backlog(line.name, one.lock(label).key))
    with line.app.connection() as connection:
        Queue(name)(connection).declare()
    worker = line.start(most_parked=20)

    goes_round_slowly(line, worker, label)

    assert f"Delete the queue {name} once it is empty" in worker.logs()


@on_rabbitmq
def test_a_worker_survives_the_deletion_of_a_backlog(line, label):
    worker = line.start()
    with held(label):
        line.send(one, label, count=MOST_HELD + 10)
        line.wait_until_all_wait(MOST_HELD + 10, worker)
        with line.broker() as broker, line.app.connection() as connection:
            (backlog,) = broker.counts([line.name])
            Queue(f"{line.name}.singleton-backlog.{backlog.digest}")(connection).delete()
        sent = line.send(one, label, count=20)
        line.runs_other_tasks()

    assert {line.state_of(each) for each in sent} == {"SUCCESS"}


# --- an added worker gets its share ---

#: What is called, and for which tenants: how the work can be spread over six slots.
WORK = {
    "one lock for six": (six, [0] * 45),
    "a lock for each tenant": (one, [n // 3 for n in range(60)]),
    "a lock for each call": (one, range(60)),
}


def most_left_to_a_busy_worker(work, after, slots, prefetch):
    """How many calls no other worker can run while the bodies in all slots of one do not end.

    Each term has its own limit in the worker. On RabbitMQ 4 all can be reached at once, because
    only the messages of the newest consumer tag count against the prefetch count.
    """
    running = slots
    # Each running body holds the lock that the other two calls of its tenant need.
    behind_running = 2 * slots if work == "a lock for each tenant" else 0
    # They were woken, and wait in the pool for a slot: see InPool.room_without_slot.
    woken = 2 * slots
    # The outage has given them an eta, so they go to the pool unless it is full: Intake.is_full.
    due = prefetch if after == "an outage" else 0
    # The worker requeues all other runs, but then prefetches some again: see Intake.has_surplus.
    return running + behind_running + woken + due + prefetch


@pytest.mark.table
@pytest.mark.parametrize("line", ["redis", "direct"], indirect=True)
@pytest.mark.parametrize("work", WORK)
@pytest.mark.parametrize("after", ["a pause", "an outage", "a deploy", "nothing"])
def test_an_added_worker_gets_the_runs_that_only_wait_for_a_slot(
    line, work, after, label, history, new_app
):
    # Given a worker that has read all calls while none could run, and whose two slots are taken
    task, tenants = WORK[work]
    with redis_or_skip() as store:
        settings = {"singleton_store_url": store.url(), "worker_prefetch_multiplier": 2}
        all_locks = locks(new_app(**settings))
        first = line.start(is_slow=True, **settings)
        if after in ("a pause", "a deploy"):
            all_locks.pause(one, DEADLINE)
        if after == "an outage":
            store.process.kill()
        sent = [line.send(task, label, tenant)[0] for tenant in tenants]

        def has_read_all():
            """If its slots are often full, it moves the last calls to a backlog without logging."""
            logs = first.logs()
            return sum(each in logs for each in sent) + line.in_backlogs() >= len(sent)

        if after != "nothing":
            wait_until(has_read_all, "it has read all")
        if after == "a deploy":
            line.stop(first)
            all_locks.resume(one)
            line.start(is_slow=True, **settings)
        elif after == "a pause":
            all_locks.resume(one)
        elif after == "an outage":
            store.restart()
        history.wait_for_starts(label, count=2)

        # When a worker is added, then it runs all but the few that the first one holds up
        line.start(slots=4, **settings)
        line.starts(label, len(sent) - most_left_to_a_busy_worker(work, after, slots=2, prefetch=4))

        open_gate(label)
        assert sorted(line.starts(label, len(sent))) == sorted(sent)


@pytest.mark.parametrize("line", ["redis", RABBITMQ[0]], indirect=True)
def test_an_added_worker_gets_the_runs_that_an_outage_has_given_an_eta(line, label, history):
    """In the outage above, the worker soon parks new runs, so too few get an eta to show this."""
    line.start(is_slow=True, worker_prefetch_multiplier=2)
    requeued = {"countdown": 2, "headers": {HEADER: Waiting().in_outage(time.time()).as_header()}}
    sent = [line.send(one, label, tenant, **requeued)[0] for tenant in range(40)]
    history.wait_for_starts(label, count=2)

    line.start(slots=4)

    most_left = most_left_to_a_busy_worker("a lock for each call", "an outage", slots=2, prefetch=4)
    line.starts(label, len(sent) - most_left)
    open_gate(label)
    assert sorted(line.starts(label, len(sent))) == sorted(sent)


# --- the order survives ---


@on_each_broker
@pytest.mark.parametrize("count", [pytest.param(120, marks=pytest.mark.matrix), 200])
def test_the_order_survives_a_warm_stop_and_the_queue_is_not_left_empty(line, count, label):
    worker = line.start(returned_at_stop=100)
    with held(label):
        sent = line.send(one, label, count=count)
        line.wait_until_all_wait(count, worker)

        line.stop(worker)

        if count == 120:  # its backlog is small, so that a rollback needs no further step
            wait_until(lambda: line.queued() == count, "all are in the queue")
        else:
            assert 0 < line.queued() <= MOST_HELD
        line.wait_until_all_wait(count, line.start())
    assert_in_order(line, sent, line.starts(label, count))


@on_each_broker
def test_the_order_survives_a_wait_beyond_the_brokers_timeout(line, label):
    options = {
        "visibility_timeout": 6,
        "unacked_restore_interval": 1,
        "unacked_restore_throttle": 1,
    }
    settings = {"broker_transport_options": options} if line.kind == "redis" else {}
    worker = line.start(ack_timeout=6, **settings)
    with held(label):
        sent = line.send(one, label, count=120)
        line.wait_until_all_wait(120, worker)
        in_slots = worker.logs().count("was requeued:")

        time.sleep(8)

        line.wait_until_all_wait(120, worker)
        assert worker.logs().count("was requeued:") == in_slots
    assert_in_order(line, sent, line.starts(label, 120))


@on_each_broker
def test_a_redelivered_call_returns_to_the_nearer_end_of_its_line(line, label):
    """The first call was parked on a worker that died. A late one was on its way to a worker."""
    # Like the package's own message ids, which begin with the time of the call in µs. The clock is
    # read once, or a pause before the last ids would move the middle past the late call.
    now = int(time.time() * 1e6)
    ids = [f"{now + n:014x}{uuid4().hex[:18]}" for n in range(300)]
    with held(label), line.app.connection() as connection:
        first, late = (line.send(one, label, message_id=ids.pop(n))[0] for n in (0, -10))
        take = partial(Queue(line.name)(connection).get, no_ack=False)
        taken = [wait_until(take, "the test has a call") for _ in range(2)]
        worker = line.start()
        sent = [line.send(one, label, message_id=each)[0] for each in ids]
        line.wait_until_all_wait(298, worker)

        for message in taken:
            message.requeue()

        line.wait_until_all_wait(300, worker)
        wait_until_first(first, label)

    started = line.starts(label, 300)
    assert sorted(started) == sorted([first, *sent, late])
    assert (started[0], started[-1]) == (first, late)


# --- brakes and priorities ---


@on_each_broker
def test_cancel_consumer_returns_what_was_parked(line, label, history):
    worker = line.start()
    with held(label):
        sent = line.send(one, label, count=100)
        line.wait_until_all_wait(100, worker)

        command(line.app, worker.hostname(), "cancel_consumer", queue=line.name)

        wait_until(lambda: line.queued() + line.in_backlogs() == 100, "the broker has all")
        assert line.parked_on(worker) == 0
    time.sleep(1)
    assert not history.runs(label)
    with held(label):
        command(line.app, worker.hostname(), "add_consumer", queue=line.name)
        line.wait_until_all_wait(100, worker)
    assert_in_order(line, sent, line.starts(label, 100))


@on_each_broker
def test_a_queue_that_its_last_worker_leaves_is_not_left_empty(line, label):
    worker = line.start(returned_at_stop=0)
    with held(label):
        line.send(one, label, count=LONGEST_LINE + 200)
        line.wait_until_all_wait(LONGEST_LINE + 200, worker)
        line.stop(worker)
        line.purge()  # so that the next worker has calls only from the backlog
        worker = line.start()
        wait_until(lambda: line.parked_on(worker) == 2 * FETCHED_PER_SLOT, "it has fetched")

        command(line.app, worker.hostname(), "cancel_consumer", queue=line.name)

        wait_until(line.queued, "an autoscaler sees that there is work")
        assert line.in_backlogs()


@on_each_broker
def test_new_calls_do_not_pass_the_backlog_of_a_queue_that_a_worker_is_given(line, label):
    worker = line.start(returned_at_stop=0)
    with held(label):
        sent = line.send(one, label, count=200)
        line.wait_until_all_wait(200, worker)
        line.stop(worker)
        sent += line.send(one, label, count=20)
        worker = line.start(task_default_queue=f"{line.name}-other")

    command(line.app, worker.hostname(), "add_consumer", queue=line.name)

    assert_in_order(line, sent, line.starts(label, 220))


@on_each_broker
def test_priorities_do_not_count_in_a_backlog_and_a_run_still_has_its_own(line, label):
    worker = line.start()
    with held(label):
        sent = line.send(line_tasks.urgent, label, count=200, priority=1)
        line.wait_until_all_wait(200, worker)
        sent += line.send(line_tasks.urgent, label, count=20, priority=9)
        line.wait_until_all_wait(220, worker)

    assert_in_order(line, sent, line.starts(label, 220))
    assert [line.app.AsyncResult(each).get(DEADLINE) for each in sent[199:201]] == [1, 9]


def test_the_log_says_once_that_priorities_do_not_count_in_a_line(line, label):
    worker = line.start()
    with held(label):
        sent = line.send(one, label, count=3)
        line.wait_until_all_wait(3, worker)
        assert "priority" not in worker.logs()

        sent += line.send(one, label, count=3, priority=6)
        line.wait_until_all_wait(6, worker)

    assert line.starts(label, 6) == sent
    assert worker.logs().count("has a priority, but has to wait") == 1
