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
import redis
from kombu import Queue

from celery_singleton_lock import locks
from celery_singleton_lock.locking.stores.base import Place
from celery_singleton_lock.messages.headers import HEADER, Waiting
from celery_singleton_lock.worker.backlog.fetcher import FETCHED_PER_SLOT
from celery_singleton_lock.worker.backlog.mover import POLL_INTERVAL
from celery_singleton_lock.worker.backlog.rabbitmq import backlog_queue_name
from celery_singleton_lock.worker.brokers.base import Backlog
from celery_singleton_lock.worker.waiting.overflow import LONGEST_LINE
from support.apps.worker_app import open_gate
from support.asking import command
from support.tasks import line_tasks
from support.tasks.line_tasks import one, six
from support.tasks.queue_kinds import queues_of, route_of
from support.waiting import DEADLINE, wait_until
from support.worker.long_lines import (
    most_passed,
    parked_on,
    runs_other_tasks,
    starts,
    wait_until_all_wait,
)
from support.worker.tiers import IN_CI, ORDER, QUICK, SLOW, for_each, row

on = partial(for_each, "fleet", indirect=True)
on_shared = partial(for_each, "shared_fleet", indirect=True)
on_each_broker = on(redis=SLOW, direct=SLOW, quorum=SLOW)
on_rabbitmq = on(direct=SLOW, quorum=SLOW)
#: How many runs of one lock a worker with two slots has at most: from the queue, from the backlog,
#: and some that it had sent to the pool before it knew that the lock was held.
MOST_HELD = LONGEST_LINE + 2 * FETCHED_PER_SLOT + 32


@pytest.fixture
def fleet(request, new_fleet):
    """A queue without workers."""
    return new_fleet(getattr(request, "param", "redis"), include=["support.tasks.line_tasks"])


@pytest.fixture(scope="module")
def shared_fleet(request, open_fleet):
    """A queue with one worker, for tests that change no setting and leave nothing in line."""
    with open_fleet(request.param, include=["support.tasks.line_tasks"]) as fleet:
        fleet.start()
        yield fleet


@contextmanager
def held(label, tenant=0):
    with one.lock(label, tenant):
        yield


def wait_until_first(task_id, label):
    """A worker reports a parked run to the store a moment later. Until then, others are ahead."""
    in_store = partial(locks(one.app).line, one.lock(label).key)
    wait_until(
        lambda: [waiter.task_id for waiter in in_store()[:1]] == [task_id], "it is the first"
    )


def assert_in_order(fleet, sent, started):
    """Each call has run once: on Redis in order, and on RabbitMQ nearly.

    There, a redelivered call has a new place, and calls may overtake when a consumer is replaced.
    That is a statistic, so the rows for RabbitMQ run nightly.
    """
    assert sorted(started) == sorted(sent)
    assert most_passed(sent, started) <= (0 if fleet.kind == "redis" else 50)


# --- the rest of a long line waits in the broker ---


def run_long_line(fleet, label, count, **settings):
    """Start a worker on so many calls that have to wait; return how they were sent, and started."""
    with held(label):
        sent = fleet.publish(one, label, count=count - 10)
        (worker,) = fleet.start(**settings)
        runs_other_tasks(fleet)
        wait_until_all_wait(fleet, len(sent))
        sent += fleet.publish(one, label, count=10)
        wait_until_all_wait(fleet, count)

        assert parked_on(fleet, worker) <= MOST_HELD

    started = starts(label, count)
    assert fleet.in_backlogs() == 0
    assert "WARNING" not in worker.logs().partition(" ready.")[2]
    return sent, started


@on(redis=QUICK, direct=IN_CI, quorum=IN_CI)
def test_a_long_line_waits_in_the_broker_and_each_call_runs_once(fleet, label):
    sent, started = run_long_line(fleet, label, MOST_HELD + 20)

    assert sorted(started) == sorted(sent)
    assert started == sent or fleet.kind != "redis"


@pytest.mark.by_version
@pytest.mark.parametrize(
    ("fleet", "pool"),
    [
        *(row(SLOW, "redis", p) for p in ("prefork", "threads", "solo", "gevent", "eventlet")),
        *(row(ORDER, "direct", p) for p in ("prefork", "solo", "gevent", "eventlet")),
        row(ORDER, "quorum", "prefork"),
    ],
    indirect=["fleet"],
)
def test_a_long_line_runs_in_order_on_each_pool(fleet, pool, label):
    # With heartbeats, Celery 5.7 reads ten messages a second on gevent and eventlet.
    sent, started = run_long_line(fleet, label, 260, pool=pool, broker_heartbeat=0)

    assert_in_order(fleet, sent, started)


@pytest.mark.by_version
@for_each("pool", gevent=ORDER, eventlet=ORDER)
def test_a_call_does_not_go_to_its_backlog_while_later_ones_are_being_fetched(fleet, pool, label):
    """With these pools, the worker could read its queue while it waits for Redis' answer."""
    (worker,) = fleet.start(pool=pool, broker_heartbeat=0, first_fetch_takes=4)
    with held(label):
        sent = fleet.publish(one, label, count=LONGEST_LINE)
        wait_until_all_wait(fleet, len(sent))
        sent += fleet.publish(one, label, count=20)
        worker.wait_for_log("The answer is late")

        # A call that was requeued comes back to the front, and makes the parked line too long.
        requeued = Waiting().at_conflict(Place(1, 0)).as_header()
        sent[:0] = fleet.publish(one, label, headers={HEADER: requeued})
        wait_until_all_wait(fleet, len(sent))
        wait_until_first(sent[0], label)

    assert_in_order(fleet, sent, starts(label, len(sent)))


@on(redis=SLOW, direct=ORDER, quorum=ORDER)
def test_a_line_that_grows_slowly_does_not_pile_up_in_the_worker(fleet, label):
    """Its backlog is empty at each look, because the worker has fetched the few calls."""
    (worker,) = fleet.start()
    window = 2 * FETCHED_PER_SLOT
    with held(label):
        sent = fleet.publish(one, label, count=LONGEST_LINE)
        wait_until_all_wait(fleet, len(sent))
        for _ in range(3):
            sent += fleet.publish(one, label, count=window - 2)
            wait_until_all_wait(fleet, len(sent))
            time.sleep(1.25 * POLL_INTERVAL)

        assert parked_on(fleet, worker) <= LONGEST_LINE + window

    assert_in_order(fleet, sent, starts(label, len(sent)))


@on(redis=ORDER, direct=ORDER, quorum=ORDER)
def test_two_workers_that_read_one_long_line_keep_its_order(fleet, label):
    fleet.start(2)
    with held(label):
        sent = fleet.publish(one, label, count=300)
        wait_until_all_wait(fleet, 300)

    started = starts(label, 300)

    assert sorted(started) == sorted(sent)
    assert most_passed(sent, started) <= 50


@on(redis=ORDER)
def test_the_first_calls_of_a_burst_keep_their_turn_although_two_workers_race(fleet, label):
    fleet.start(2)
    fleet.publish(one, f"{label}-warm-up", count=20)
    starts(f"{label}-warm-up", 20)
    sent = fleet.publish(one, label, count=1000, queue=(queue := uuid4().hex))

    fleet.app.control.add_consumer(queue, destination=[w.hostname() for w in fleet.workers])

    assert set(sent[:10]) <= set(starts(label, len(sent))[: 10 + 8])


@on(redis=ORDER, direct=ORDER, quorum=ORDER)
def test_another_worker_finds_a_backlog_and_takes_its_share(fleet, label, history):
    """Here the lock is the limit: the first worker has a slot for each run."""
    fleet.start()
    with held(label):
        fleet.publish(one, label, count=400)
        wait_until_all_wait(fleet, 400)
        (second,) = fleet.start(concurrency=4, pool="threads")
        wait_until(lambda: parked_on(fleet, second) == 4 * FETCHED_PER_SLOT, "it has fetched")

    starts(label, 400)

    pids = [run.pid for run in history.runs(label)[LONGEST_LINE:]]
    assert pids.count(second.container.process.pid) / len(pids) >= 0.8 * 4 / 6


@on(redis=IN_CI, direct=IN_CI)
def test_a_revoked_call_does_not_run_after_all_workers_have_restarted(fleet, label):
    (first,) = fleet.start()
    with held(label):
        sent = fleet.publish(one, label, count=MOST_HELD + 20)
        (in_queue,) = fleet.publish(one, label, queue=(unread := uuid4().hex))
        wait_until_all_wait(fleet, len(sent))
        revoke(fleet, [sent.pop(), in_queue], first)
        fleet.stop(first)
        fleet.start(task_default_queue=f"{fleet.queue},{unread}", broker_kind=None)
        fleet.wait_for_log(f"Discarding revoked task: line_tasks.one[{in_queue}]")

    fleet.wait_for_log("Discarding revoked task", count=2)
    assert sorted(starts(label, len(sent))) == sorted(sent)


@on(redis=IN_CI, direct=SLOW)
def test_a_worker_drops_a_call_from_a_backlog_whose_revoke_only_another_worker_has_received(
    fleet, label
):
    (other,) = fleet.start(task_default_queue=uuid4().hex, broker_kind=None)
    (worker,) = fleet.start(name="second", patched={"worker.revoke_record.READ_INTERVAL": 0})
    with held(label):
        sent = fleet.publish(one, label, count=MOST_HELD + 20)
        wait_until_all_wait(fleet, len(sent))
        revoke(fleet, [revoked := sent.pop()], other)

    wait_until(lambda: f"revoked task: line_tasks.one[{revoked}]" in worker.logs(), "it is dropped")
    assert sorted(starts(label, len(sent))) == sorted(sent)


def revoke(fleet, task_ids, worker):
    """Revoke calls on one worker, and wait until that has recorded them."""
    fleet.app.control.revoke(task_ids, destination=[worker.hostname()])
    with redis.Redis.from_url(fleet.settings["singleton_store_url"].partition("?")[0]) as client:
        wait_until(lambda: client.zscore("singleton:{0}:revoked", task_ids[-1]), "it is recorded")


@on_shared(redis=IN_CI, direct=SLOW, quorum=SLOW)
def test_revoke_expiry_retry_replace_and_reject_work_on_calls_in_a_backlog(
    shared_fleet, new_log, label
):
    fleet, (worker,) = shared_fleet, shared_fleet.workers
    new_log(worker)
    with held(label):
        fleet.publish(one, label, count=MOST_HELD + 10)
        (revoked,) = fleet.publish(one, label)
        (expired,) = fleet.publish(one, label, expires=3)
        retried, replaced, rejected = (
            fleet.publish(task, label)[0]
            for task in (line_tasks.retry, line_tasks.replace, line_tasks.reject)
        )
        (packed,) = fleet.publish(one, label, compression="zlib")
        (by_callable,) = fleet.publish(line_tasks.by_callable, label)
        (last,) = fleet.publish(line_tasks.late, label)
        runs_other_tasks(fleet)
        command(fleet.app, worker.hostname(), "revoke", task_id=revoked)
        time.sleep(3)

    succeeding = retried, replaced, packed, by_callable, last
    assert [fleet.final_state(task_id) for task_id in succeeding] == ["SUCCESS"] * 5
    assert [fleet.final_state(task_id) for task_id in (revoked, expired)] == ["REVOKED"] * 2
    runs_other_tasks(fleet)
    wait_until_all_wait(fleet, 0)
    started = starts(label, MOST_HELD + 17)
    counts = [started.count(task_id) for task_id in (revoked, expired, retried, rejected)]
    assert counts == [0, 0, 2, 1]


@ORDER
def test_thousands_of_expired_calls_do_not_hold_up_the_call_behind_them(fleet, label, app):
    """If each fetch had to wait for the worker's next timer, this would take minutes."""
    fleet.start(concurrency=1)
    open_gate(label)
    locks(app).pause(key := one.lock(label, 0).key, 10 * DEADLINE)
    expires_at = datetime.now(timezone.utc) + timedelta(seconds=15)
    fleet.publish(one, label, count=3000, expires=expires_at)
    (last,) = fleet.publish(one, label)
    wait_until(lambda: datetime.now(timezone.utc) > expires_at, "the calls have expired")

    locks(app).resume(key)

    assert fleet.final_state(last) == "SUCCESS"


@on_shared(redis=IN_CI)
def test_calls_in_a_backlog_give_up_after_their_lock_wait_timeout(shared_fleet, new_log, label):
    fleet, (worker,) = shared_fleet, shared_fleet.workers
    new_log(worker)
    with held(label):
        sent = fleet.publish(line_tasks.impatient, label, count=MOST_HELD + 20)

        assert {fleet.final_state(task_id) for task_id in sent} == {"FAILURE"}


@SLOW
def test_a_pause_does_not_count_against_the_timeout_of_calls_in_a_backlog(fleet, label, app):
    (worker,) = fleet.start(returned_at_stop=0)
    key = one.lock(label).key
    locks(app).pause(key, DEADLINE)
    sent = fleet.publish(line_tasks.patient, label, count=MOST_HELD + 40)
    wait_until_all_wait(fleet, len(sent))
    time.sleep(line_tasks.PATIENCE)
    fleet.stop(worker)  # a deploy, so that no worker has seen all of the pause
    fleet.start()
    wait_until_all_wait(fleet, len(sent))
    time.sleep(2)  # it reports its runs, and learns of the pause

    locks(app).resume(key)

    assert {fleet.final_state(task_id) for task_id in sent} == {"SUCCESS"}


@on(redis=IN_CI, direct=SLOW, quorum=SLOW)
def test_a_full_worker_moves_short_lines_to_backlogs_too(fleet, label, app):
    (worker,) = fleet.start(most_parked=20)
    keys = [one.lock(label, tenant).key for tenant in range(8)]
    for key in keys:
        locks(app).pause(key, DEADLINE)
    sent = [fleet.publish(one, label, tenant)[0] for _ in range(20) for tenant in range(8)]
    runs_other_tasks(fleet)
    wait_until_all_wait(fleet, 160)

    assert parked_on(fleet, worker) <= 20 + 8 * (2 * FETCHED_PER_SLOT + 1)
    for key in keys:
        locks(app).resume(key)
    assert sorted(starts(label, 160)) == sorted(sent)
    assert "Connection to broker lost" not in worker.logs()


@on_each_broker
def test_a_worker_that_has_scaled_down_to_no_process_fetches_a_few_calls(fleet, label):
    fleet.start()
    with held(label):
        sent = fleet.publish(one, label, count=200)
        wait_until_all_wait(fleet, 200)

        (second,) = fleet.start(autoscale="2,0")

        wait_until(lambda: parked_on(fleet, second), "it has fetched")
        wait_until_all_wait(fleet, 200)
        assert parked_on(fleet, second) == 2 * FETCHED_PER_SLOT
    assert sorted(starts(label, 200)) == sorted(sent)


@ORDER
@pytest.mark.parametrize(
    ("fleet", "task", "is_mixed", "multiplier"),
    [
        pytest.param("redis", one, False, 4, id="one flood after the other"),
        pytest.param("quorum", one, True, 4, id="at the same time"),
        pytest.param("direct", line_tasks.late, False, 1, id="late acks"),
        pytest.param("redis", six, False, 4, id="limits above the slots"),
    ],
    indirect=["fleet"],
)
def test_floods_that_need_more_slots_than_there_are_do_not_starve_a_later_call(
    fleet, task, is_mixed, multiplier, label, history
):
    tenants = [0, 1, 2] * 400 if is_mixed else sorted([0, 1, 2] * 400)
    for tenant in tenants:
        fleet.publish(task, label, tenant)
    (worker,) = fleet.start(body_takes=0.2, worker_prefetch_multiplier=multiplier)

    assert fleet.final_state(fleet.publish(one, f"{label}-other")[0]) == "SUCCESS"

    assert len(history.runs(label)) < len(tenants) / 3
    fleet.stop(worker)


@on_each_broker
def test_a_backlog_drains_after_a_deploy_has_removed_the_lock_from_its_task(fleet, label):
    (worker,) = fleet.start(returned_at_stop=0)
    with held(label):
        sent = fleet.publish(one, label, count=MOST_HELD + 1000)
        sent += fleet.publish(line_tasks.reject, label)
        wait_until_all_wait(fleet, len(sent))
        fleet.stop(worker)

    # A window of eight calls for each look at the backlogs would take over four minutes.
    (worker,) = fleet.start(has_lost_locks=True)

    starts(label, len(sent))
    runs_other_tasks(fleet)  # by now, a rejected call has come again if it ever does
    fleet.stop(worker)
    assert sorted(starts(label, len(sent))) == sorted(sent)


@on(redis=SLOW, direct=SLOW)
def test_each_copy_of_a_call_that_goes_to_two_queues_runs(fleet, label):
    """With Redis, both copies have one delivery tag, and so one entry among the unacknowledged."""
    first, second = queues = queues_of("topic", fleet.queue)
    for queue in queues:
        fleet.start(broker_kind="topic", task_default_queue=queue.name)
    with held(label):
        route = {"queue": None, **route_of("topic", fleet.queue)}
        sent = fleet.publish(one, label, count=200, ignore_result=True, **route)
        with fleet.broker() as broker:
            wait_until(lambda: not broker.length(first.name) + broker.length(second.name), "read")

    assert sorted(starts(label, 400)) == sorted(2 * sent)


@SLOW
@pytest.mark.skipif(celery.VERSION < (5, 6), reason="worker_eta_task_limit is new in Celery 5.6")
def test_other_tasks_run_although_more_calls_wait_than_worker_eta_task_limit_allows(
    fleet, label, app
):
    fleet.start(worker_eta_task_limit=40)
    locks(app).pause(one, DEADLINE)
    try:
        sent = [fleet.publish(one, label, tenant)[0] for _ in range(6) for tenant in range(20)]

        runs_other_tasks(fleet)
    finally:
        locks(app).resume(one)
    assert sorted(starts(label, 120)) == sorted(sent)


# --- where there is no backlog ---


def goes_round_slowly(fleet, worker, label):
    with held(label):
        sent = fleet.publish(one, label, count=80)
        runs_other_tasks(fleet)
        runs_other_tasks(fleet)

        assert parked_on(fleet, worker) == 20
        assert worker.logs().count("was requeued:") <= 20  # not through a slot

    started = starts(label, 80)
    assert started[:20] == sent[:20]
    assert sorted(started) == sorted(sent)
    assert worker.logs().count("Could not create a backlog") == 1


def test_on_a_broker_without_backlogs_surplus_calls_cycle_through_the_queue(fleet, label):
    options = {"ack_emulation": False}
    (worker,) = fleet.start(most_parked=20, broker_transport_options=options)

    goes_round_slowly(fleet, worker, label)


@on_rabbitmq
def test_without_the_permission_for_a_backlog_surplus_calls_cycle_through_the_queue(
    fleet, label, troubled
):
    with troubled("its user may not make a backlog"):
        (worker,) = fleet.start(most_parked=20)

        goes_round_slowly(fleet, worker, label)
    assert "ACCESS_REFUSED" in worker.logs()
    assert not re.search("The broker (failed|refused)", worker.logs())


@on(direct=SLOW)  # a quorum queue refuses only later
def test_calls_that_a_backlog_refuses_stay_in_the_worker(fleet, label, troubled):
    (worker,) = fleet.start()
    with held(label), troubled("backlogs are full"):
        sent = fleet.publish(one, label, count=100)
        worker.wait_for_log("Could not create a backlog")
        runs_other_tasks(fleet)

    assert {fleet.final_state(task_id) for task_id in sent} == {"SUCCESS"}
    wait_until_all_wait(fleet, 0)  # the backlog has taken some that it seemed to refuse
    assert sorted(starts(label, 100)) == sorted(sent)
    assert worker.logs().count("Could not create a backlog") == 1


@on_rabbitmq
def test_a_backlog_is_as_durable_as_its_queue(fleet, label, rabbitmq, troubled):
    fleet.start()
    with held(label):
        fleet.publish(one, label, count=MOST_HELD + 10)
        wait_until_all_wait(fleet, MOST_HELD + 10)
        listed = rabbitmq.control("list_queues", "name", "type", "durable").splitlines()

    kinds = dict(line.split("\t", 1) for line in listed if line.startswith(fleet.queue))
    (backlog,) = (name for name in kinds if ".singleton-backlog." in name)
    assert kinds[backlog] == kinds[fleet.queue]
    starts(label, MOST_HELD + 10)


@on(quorum=SLOW)
def test_a_worker_warns_of_a_classic_backlog_left_behind_by_a_switch_to_quorum_queues(fleet, label):
    name = backlog_queue_name(Backlog(fleet.queue, one.lock(label).key))
    with fleet.app.connection() as connection:
        Queue(name)(connection).declare()
    (worker,) = fleet.start(most_parked=20)

    goes_round_slowly(fleet, worker, label)

    assert f"Delete the queue {name} once it is empty" in worker.logs()


@on_rabbitmq
def test_a_worker_survives_the_deletion_of_a_backlog(fleet, label):
    fleet.start()
    with held(label):
        fleet.publish(one, label, count=MOST_HELD + 10)
        wait_until_all_wait(fleet, MOST_HELD + 10)
        with fleet.broker() as broker, fleet.app.connection() as connection:
            (backlog,) = broker.counts([fleet.queue])
            Queue(f"{fleet.queue}.singleton-backlog.{backlog.digest}")(connection).delete()
        sent = fleet.publish(one, label, count=20)
        runs_other_tasks(fleet)

    assert {fleet.final_state(task_id) for task_id in sent} == {"SUCCESS"}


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
    # They were woken, and wait in the pool for a slot: see WorkerLines._room_without_slot.
    woken = 2 * slots
    # The outage has given them an eta, so they go to the pool unless it is full.
    due = prefetch if after == "an outage" else 0
    # The worker requeues all other runs, but then prefetches some again: see Overflow.share.
    return running + behind_running + woken + due + prefetch


@ORDER
@pytest.mark.parametrize(
    ("kind", "work", "after"),
    [  # each value at least once; the simulated fleet combines brokers and work
        ("redis", "one lock for six", "a pause"),
        ("redis", "a lock for each call", "an outage"),
        ("direct", "a lock for each tenant", "a deploy"),
        ("direct", "one lock for six", "nothing"),
    ],
)
def test_an_added_worker_gets_the_runs_that_only_wait_for_a_slot(
    new_fleet, kind, work, after, label, history
):
    # Given a worker that has read all calls while none could run, and whose two slots are taken
    task, tenants = WORK[work]
    fleet = new_fleet(
        kind,
        own_lock_server=True,
        include=["support.tasks.line_tasks"],
        worker_prefetch_multiplier=2,
    )
    (first,) = fleet.start(is_slow=True)
    if after in ("a pause", "a deploy"):
        fleet.locks.pause(one, DEADLINE)
    if after == "an outage":
        fleet.lock_server.process.kill()
    sent = [fleet.publish(task, label, tenant)[0] for tenant in tenants]

    def has_read_all():
        """If its slots are often full, it moves the last calls to a backlog without logging."""
        logs = first.logs()
        return sum(task_id in logs for task_id in sent) + fleet.in_backlogs() >= len(sent)

    if after != "nothing":
        wait_until(has_read_all, "it has read all")
    if after == "a deploy":
        fleet.stop(first)
        fleet.locks.resume(one)
        fleet.start(is_slow=True)
    elif after == "a pause":
        fleet.locks.resume(one)
    elif after == "an outage":
        fleet.lock_server.restart()
    history.wait_for_starts(label, count=2)

    # When a worker is added, then it runs all but the few that the first one holds up
    fleet.start(concurrency=4)
    starts(label, len(sent) - most_left_to_a_busy_worker(work, after, slots=2, prefetch=4))

    open_gate(label)
    assert sorted(starts(label, len(sent))) == sorted(sent)


@on(redis=ORDER, direct=ORDER)
def test_an_added_worker_gets_the_runs_that_an_outage_has_given_an_eta(fleet, label, history):
    """In the outage above, the worker soon parks new runs, so too few get an eta to show this."""
    fleet.start(is_slow=True, worker_prefetch_multiplier=2)
    requeued = {"countdown": 2, "headers": {HEADER: Waiting().in_outage(time.time()).as_header()}}
    sent = [fleet.publish(one, label, tenant, **requeued)[0] for tenant in range(40)]
    history.wait_for_starts(label, count=2)

    fleet.start(concurrency=4)

    most_left = most_left_to_a_busy_worker("a lock for each call", "an outage", slots=2, prefetch=4)
    starts(label, len(sent) - most_left)
    open_gate(label)
    assert sorted(starts(label, len(sent))) == sorted(sent)


# --- the order survives ---


@pytest.mark.parametrize(
    ("fleet", "count"),
    [
        row(IN_CI, "redis", 120),
        row(SLOW, "redis", 200),
        *(row(ORDER, kind, count) for kind in ("direct", "quorum") for count in (120, 200)),
    ],
    indirect=["fleet"],
)
def test_the_order_survives_a_warm_stop_and_the_queue_is_not_left_empty(fleet, count, label):
    unhurried = {"worker.backlog.stopping.STOPS_WITHIN": DEADLINE}
    (worker,) = fleet.start(returned_at_stop=100, patched=unhurried)
    with held(label):
        sent = fleet.publish(one, label, count=count)
        wait_until_all_wait(fleet, count)

        fleet.stop(worker)

        if count == 120:  # its backlog is small, so that an uninstall needs no further step
            wait_until(lambda: fleet.queued() == count, "all are in the queue")
        else:
            assert 0 < fleet.queued() <= MOST_HELD
        said = re.findall(r"(\d+) waiting calls remain in backlogs.*run: (.*)", worker.logs())
        left = (str(count - fleet.queued()), "celery -A support.apps.worker_app singleton requeue")
        assert said == [left] * (count > 120)
        fleet.start()
        wait_until_all_wait(fleet, count)
    assert_in_order(fleet, sent, starts(label, count))


@on(redis=ORDER, direct=ORDER, quorum=ORDER)
def test_the_order_survives_a_wait_beyond_the_brokers_timeout(fleet, label):
    options = {
        "visibility_timeout": 6,
        "unacked_restore_interval": 1,
        "unacked_restore_throttle": 1,
    }
    settings = {"broker_transport_options": options} if fleet.kind == "redis" else {}
    (worker,) = fleet.start(ack_timeout=6, **settings)
    with held(label):
        sent = fleet.publish(one, label, count=120)
        wait_until_all_wait(fleet, 120)
        in_slots = worker.logs().count("was requeued:")

        time.sleep(8)

        wait_until_all_wait(fleet, 120)
        assert worker.logs().count("was requeued:") == in_slots
    assert_in_order(fleet, sent, starts(label, 120))


@on(redis=IN_CI, direct=SLOW, quorum=SLOW)
def test_a_redelivered_call_returns_to_the_nearer_end_of_its_line(fleet, label):
    """The first call was parked on a worker that died. A late one was on its way to a worker."""
    # Like the package's own message ids, which begin with the time of the call in µs. The clock is
    # read once, or a pause before the last ids would move the middle past the late call.
    now = int(time.time() * 1e6)
    ids = [f"{now + n:014x}{uuid4().hex[:18]}" for n in range(300)]
    with held(label), fleet.app.connection() as connection:
        first, late = (fleet.publish(one, label, message_id=ids.pop(n))[0] for n in (0, -10))
        take = partial(Queue(fleet.queue)(connection).get, no_ack=False)
        taken = [wait_until(take, "the test has a call") for _ in range(2)]
        fleet.start()
        sent = [fleet.publish(one, label, message_id=task_id)[0] for task_id in ids]
        wait_until_all_wait(fleet, 298)

        for message in taken:
            message.requeue()

        wait_until_all_wait(fleet, 300)
        wait_until_first(first, label)

    started = starts(label, 300)
    assert sorted(started) == sorted([first, *sent, late])
    assert (started[0], started[-1]) == (first, late)


@pytest.mark.by_version
@on(redis=IN_CI, direct=SLOW, quorum=SLOW)
def test_a_call_that_arrives_during_a_cold_shutdown_is_not_lost(fleet, label):
    (worker,) = fleet.start(quits_on=(task_id := uuid4().hex))
    with held(label):
        sent = fleet.publish(one, label, count=3)
        wait_until_all_wait(fleet, 3)

        sent += fleet.publish(one, label, task_id=task_id)

        worker.container.wait_for_exit()
    assert "Traceback" not in worker.logs()
    fleet.start()
    assert sorted(starts(label, 4)) == sorted(sent)


# --- brakes and priorities ---


@on_shared(redis=IN_CI, direct=ORDER, quorum=ORDER)
def test_cancel_consumer_returns_parked_calls_to_the_broker(shared_fleet, new_log, label, history):
    fleet, (worker,) = shared_fleet, shared_fleet.workers
    new_log(worker)
    with held(label):
        sent = fleet.publish(one, label, count=100)
        wait_until_all_wait(fleet, 100)

        command(fleet.app, worker.hostname(), "cancel_consumer", queue=fleet.queue)

        wait_until(lambda: fleet.queued() + fleet.in_backlogs() == 100, "the broker has all")
        assert parked_on(fleet, worker) == 0
    time.sleep(1)
    assert not history.runs(label)
    with held(label):
        command(fleet.app, worker.hostname(), "add_consumer", queue=fleet.queue)
        wait_until_all_wait(fleet, 100)
    assert_in_order(fleet, sent, starts(label, 100))


@on(redis=IN_CI, direct=SLOW, quorum=SLOW)
def test_a_backlog_is_requeued_when_its_last_worker_stops_consuming_the_queue(fleet, label):
    (worker,) = fleet.start(returned_at_stop=0)
    with held(label):
        fleet.publish(one, label, count=LONGEST_LINE + 200)
        wait_until_all_wait(fleet, LONGEST_LINE + 200)
        fleet.stop(worker)
        fleet.purge()  # so that the next worker has calls only from the backlog
        (worker,) = fleet.start()
        wait_until(lambda: parked_on(fleet, worker) == 2 * FETCHED_PER_SLOT, "it has fetched")

        command(fleet.app, worker.hostname(), "cancel_consumer", queue=fleet.queue)

        wait_until(fleet.queued, "an autoscaler sees that there is work")
        assert fleet.in_backlogs()


@on(redis=IN_CI, direct=ORDER, quorum=ORDER)
def test_new_calls_do_not_pass_an_existing_backlog_after_add_consumer(fleet, label):
    (worker,) = fleet.start(returned_at_stop=0)
    with held(label):
        sent = fleet.publish(one, label, count=200)
        wait_until_all_wait(fleet, 200)
        fleet.stop(worker)
        sent += fleet.publish(one, label, count=20)
        (worker,) = fleet.start(task_default_queue=f"{fleet.queue}-other")

    command(fleet.app, worker.hostname(), "add_consumer", queue=fleet.queue)

    assert_in_order(fleet, sent, starts(label, 220))


@on_shared(redis=IN_CI, direct=ORDER, quorum=ORDER)
def test_a_backlog_ignores_priorities_but_each_call_keeps_its_priority(
    shared_fleet, new_log, label
):
    fleet, (worker,) = shared_fleet, shared_fleet.workers
    new_log(worker)
    with held(label):
        sent = fleet.publish(line_tasks.urgent, label, count=100, priority=1)
        wait_until_all_wait(fleet, 100)
        sent += fleet.publish(line_tasks.urgent, label, count=20, priority=9)
        wait_until_all_wait(fleet, 120)

    assert_in_order(fleet, sent, starts(label, 120))
    assert [fleet.app.AsyncResult(task_id).get(DEADLINE) for task_id in sent[99:101]] == [1, 9]


@on_shared(redis=IN_CI, direct=SLOW)
def test_each_tenant_in_a_header_has_its_own_backlog(shared_fleet, label):
    fleet, task, count = shared_fleet, line_tasks.by_header, MOST_HELD + 20
    tenants = {name: task.lock(label).with_headers({"tenant": name}) for name in (None, "acme")}
    with tenants[None], tenants["acme"]:
        for number, name in enumerate(tenants, 1):
            fleet.publish(task, label, count=count, headers={"tenant": name})
            wait_until_all_wait(fleet, number * count)
        (free,) = fleet.publish(task, label, headers={"tenant": "globex"})

        assert fleet.final_state(free) == "SUCCESS"
        with fleet.broker() as broker:
            keys = {backlog.key for backlog, n in broker.counts([fleet.queue]).items() if n}
        assert keys == {lock.key for lock in tenants.values()}

    assert len(set(starts(label, 2 * count + 1))) == 2 * count + 1


@on_shared(redis=IN_CI)
def test_a_worker_logs_once_that_a_line_ignores_priorities(shared_fleet, new_log, label):
    fleet, (worker,) = shared_fleet, shared_fleet.workers
    log, task = new_log(worker), line_tasks.by_arrival
    with task.lock(label):
        sent = fleet.publish(task, label, count=3)
        wait_until_all_wait(fleet, 3)
        assert "priority" not in log()

        sent += fleet.publish(task, label, count=3, priority=6)
        wait_until_all_wait(fleet, 6)

    assert starts(label, 6) == sent
    assert log().count("has a priority, but has to wait") == 1
    assert 'set lock_order="priority"' in log()
