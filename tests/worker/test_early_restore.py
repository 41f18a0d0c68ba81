"""With Redis as the broker, which messages of a dead worker come back early, and which do not."""

from __future__ import annotations

import json
import re
import time
from functools import partial

import celery
import pytest

from celery_singleton_lock import Locks
from support.apps.worker_app import (
    add,
    hold,
    open_gate,
    run_in_line,
    run_in_line_late,
    run_later,
    share,
    share_late,
)
from support.asking import command
from support.lapsing import LIST, let_entries_lapse
from support.tasks.rerun_tasks import debounced, update, update_lingering
from support.waiting import DEADLINE, wait_until
from support.worker.tiers import IN_CI, SLOW, for_each


@pytest.fixture
def kill_settings(kill_settings):
    """With kombu's visibility timeout of an hour, and room for messages that wait for a slot."""
    return {**kill_settings, "broker_transport_options": {}, "worker_prefetch_multiplier": 20}


@pytest.fixture
def client(broker_server):
    with broker_server.client() as client:
        yield client


def listed(client):
    """The task ids of the messages that have an entry; ``None`` for one that is acknowledged."""
    messages = (client.hget("unacked", tag) for tag in client.zrange(LIST, 0, -1))
    return {message and json.loads(message)[0]["headers"]["id"] for message in messages}


def unacknowledged(client):
    """The task id of each delivery that is not acknowledged yet."""
    return [json.loads(entry)[0]["headers"]["id"] for entry in client.hvals("unacked")]


@for_each("pool", prefork=IN_CI, threads=SLOW)
def test_every_kind_of_waiting_message_is_redelivered_soon_after_its_worker_is_killed(
    start_worker, kill_settings, sender, client, history, new_label, held_locks, pool
):
    def send(task, *args, **options):
        return sender.send_task(task.name, args, **options)

    # Given a worker with one slot, and runs that have found their locks held
    dead = start_worker(name="dead", pool=pool, concurrency=1, **kill_settings)
    holder = start_worker(
        name="holder", pool="threads", **kill_settings | {"task_default_queue": "other"}
    )
    command(sender, dead.hostname(), "rate_limit", task_name=run_later.name, rate_limit="100/s")
    shared, held, freed, busy, due, later, free = (new_label() for _ in range(7))
    send(share, shared, queue=holder.worker_queue)
    history.wait_for_starts(shared)
    with run_in_line.lock(held):
        with run_in_line.lock(freed):
            waiting = {
                "held back": send(run_in_line, held),
                "handed its lock, without a slot": send(run_in_line, freed),
                "the newest under rerun": send(update, held, 1),
                "with a rate_limit": send(run_later, held),
                "joined": send(share, shared),
            }
            for result in waiting.values():
                how = " to wait for the result" if result is waiting["joined"] else ":"
                dead.wait_for_log(f"[{result.id}] was requeued{how}")
            # and a body that fills the slot
            running = send(share_late, busy)
            history.wait_for_starts(busy)
        send(add, 1, 2, countdown=3600)
        waiting["due, without a slot"] = send(debounced, due, 1, countdown=0.1)
        waiting["without a slot"] = send(run_in_line, free)
        delayed = send(debounced, later, 1, countdown=1800)
        ids = {delayed.id, *(result.id for result in waiting.values())}
        restarts = {running.id} if pool == "prefork" else set()
        wait_until(lambda: listed(client) == ids | restarts, "these are listed, and no others")

        # When it is killed, and its entries lapse
        dead.kill()
        let_entries_lapse(client)
    open_gate(shared, held, due, later)
    heir = start_worker(name="heir", pool="threads", **kill_settings)

    # Then another worker has them all, and runs those that are due, once each
    for result in waiting.values():
        result.get(timeout=DEADLINE)
    heir.wait_for_log(f"[{delayed.id}] received")
    started = [run.task_id for run in history.runs(held, freed, due, later, free)]
    assert sorted(started) == sorted(ids - {delayed.id, waiting["joined"].id})
    assert (running.id in heir.logs()) == bool(restarts)
    # Celery stores a result before the lock is released, so a kill could come between the two.
    lock = share_late.lock(busy)
    wait_until(lambda: held_locks() == [lock.key], "only the dead worker has a lock")
    heir.kill()  # or the copy would start next
    Locks(share_late.app).force_release(lock.key, share_late.holder(busy))  # its holder is dead


@SLOW
@pytest.mark.by_version
@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent"])
def test_a_stopping_worker_requeues_waiting_calls_and_keeps_running_ones(
    start_worker, kill_settings, sender, client, history, new_label, pool
):
    # Given a run that has waited, and a delayed call
    worker = start_worker(pool=pool, **kill_settings)
    label, queue = new_label(), kill_settings["task_default_queue"]
    delayed = sender.send_task(debounced.name, (new_label(), 1), countdown=1800)
    with run_in_line.lock(label):
        running = sender.send_task(update.name, (label, 1))
        wait_until(lambda: listed(client) == {running.id, delayed.id}, "both are listed")

    # When its worker is told to stop just after its start
    history.wait_for_starts(label)
    if pool != "gevent":  # the other slot may still have the earlier delivery: see the next test
        wait_until(lambda: unacknowledged(client).count(running.id) == 1, "that one has ended")
    worker.kill("SIGTERM")

    # Then the delayed call is in the queue while the body goes on, and no entry is left to lapse
    wait_until(lambda: client.llen(queue) == 1, "the delayed call is requeued")
    renewed = {running.id} if pool == "prefork" else set()
    wait_until(lambda: listed(client) == renewed, "no other entry is left")
    # Celery 5.4 drops acknowledgements during a shutdown, also of the run's earlier delivery.
    may_drop_ack = pool == "gevent" and celery.VERSION < (5, 5)
    unacked = unacknowledged(client)
    assert unacked == [running.id] or (may_drop_ack and set(unacked) == {running.id})
    open_gate(label)
    assert running.get(timeout=DEADLINE) == 1
    worker.container.wait_for_exit()
    queued = [json.loads(message)["headers"]["id"] for message in client.lrange(queue, 0, -1)]
    if may_drop_ack:
        queued = [task_id for task_id in queued if task_id != running.id]
    assert queued == [delayed.id]
    assert not listed(client)


@SLOW
@pytest.mark.by_version
@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_a_requeued_delivery_that_ends_during_a_shutdown_does_not_come_again(
    start_worker, kill_settings, sender, client, history, label, pool
):
    # Given a run that has waited, and whose earlier delivery still has the other slot
    worker = start_worker(pool=pool, **kill_settings)
    with run_in_line.lock(label):
        running = sender.send_task(update_lingering.name, (label, 1))
        worker.wait_for_log(f"[{running.id}] was requeued")
    history.wait_for_starts(label)

    # When both end after the worker's loop, which is what sends acknowledgements
    worker.kill("SIGTERM")
    worker.wait_for_log("Warm shutdown")
    assert unacknowledged(client) == [running.id, running.id]
    open_gate(label)
    worker.container.wait_for_exit()

    # Then neither of them is left for another worker
    assert running.get(timeout=DEADLINE) == 1
    assert unacknowledged(client) == []
    assert client.llen(kill_settings["task_default_queue"]) == 0


@SLOW
@pytest.mark.by_version
def test_a_cold_shutdown_leaves_no_entry(start_worker, kill_settings, sender, client, label):
    worker = start_worker(**kill_settings)
    delayed = sender.send_task(debounced.name, (label, 1), countdown=1800)
    wait_until(lambda: listed(client) == {delayed.id}, "it is listed")

    worker.kill("SIGQUIT")
    worker.container.wait_for_exit()

    assert (client.llen(kill_settings["task_default_queue"]), listed(client)) == (1, set())


@SLOW
def test_entries_are_kept_while_a_body_blocks_the_main_loop(
    start_worker, kill_settings, sender, client, history, new_label
):
    start_worker(pool="solo", concurrency=1, **kill_settings)
    label = new_label()
    delayed = sender.send_task(debounced.name, (new_label(), 1), countdown=1800)
    sender.send_task(hold.name, (label,))
    history.wait_for_starts(label)

    wait_until(lambda: listed(client) == {delayed.id}, "only the delayed call is listed")


@SLOW
@pytest.mark.by_version
def test_a_worker_lists_its_messages_again_after_a_lost_connection(
    start_worker, kill_settings, sender, client, label
):
    worker = start_worker(**kill_settings)
    with run_in_line.lock(label):
        waiting = sender.send_task(run_in_line_late.name, (label,))
        wait_until(lambda: listed(client) == {waiting.id}, "it is listed")

        client.client_kill_filter(_type="normal")
        wait_until(lambda: worker.logs().count("Connected to") > 1, "it is connected again")

        delayed = sender.send_task(debounced.name, (label, 1), countdown=1800)
        wait_until(lambda: delayed.id in listed(client), "a new message is listed")
        let_entries_lapse(client)  # in case kombu could not requeue the first message

    assert waiting.get(timeout=DEADLINE) == label
    wait_until(lambda: listed(client) == {delayed.id}, "its entry is gone")


@pytest.mark.parametrize("rejects", [True, False])
def test_a_running_call_stays_listed_only_with_reject_on_worker_lost(
    start_worker, kill_settings, sender, client, history, new_label, rejects
):
    settings = {"task_acks_late": True, "task_reject_on_worker_lost": rejects}
    first, again = new_label(), new_label()
    redelivered = sender.send_task(hold.name, (again,))
    with sender.connection() as connection:
        connection.default_channel.basic_get(kill_settings["task_default_queue"]).requeue()
    running = sender.send_task(hold.name, (first,))
    start_worker(**kill_settings | settings)
    history.wait_for_starts(first)
    history.wait_for_starts(again)

    # Once a later message is listed, the worker has had a look since these two started.
    delayed = sender.send_task(debounced.name, (new_label(), 1), countdown=1800)
    expected = {delayed.id, running.id, redelivered.id} if rejects else {delayed.id}
    wait_until(lambda: listed(client) == expected, "these are listed, and no others")

    open_gate(first, again)
    wait_until(lambda: listed(client) == {delayed.id}, "the end of a run removes its entry")
    wait_until(lambda: not hold.holder(first) and not hold.holder(again), "both have ended")


@SLOW
def test_a_running_call_returns_within_its_ttl_until_two_workers_have_died_with_it(
    start_worker, kill_settings, sender, client, history, label
):
    settings = kill_settings | {"task_acks_late": True, "task_reject_on_worker_lost": True}
    settings["singleton_lock_ttl"] = 10
    sender.send_task(hold.name, (label,))
    worker = start_worker(**settings)
    history.wait_for_starts(label)

    for starts in 2, 3:
        heir = start_worker(**settings)
        wait_until(lambda: listed(client), "it is listed")
        worker.kill()
        killed_at = time.monotonic()
        assert history.wait_for_starts(label, count=starts)[-1].start - killed_at < 13
        worker = heir

    wait_until(lambda: not listed(client), "it is left to the visibility timeout")
    open_gate(label)


@pytest.mark.by_version
@for_each("pool", prefork=IN_CI, threads=SLOW, gevent=SLOW)
def test_a_worker_with_waiting_calls_survives_a_restart_of_its_broker(
    start_worker, kill_settings, sender, broker_server, client, label, pool
):
    worker = start_worker(pool=pool, **kill_settings)
    with run_in_line.lock(label):
        calls = [sender.send_task(run_in_line_late.name, (label,)) for _ in range(3)]
        status = partial(Locks(run_in_line.app).status, run_in_line.lock(label).key)
        wait_until(lambda: status().waiting == 3 == client.hlen("unacked"), "all are parked")
        client.save()

        broker_server.kill()
        wait_until(lambda: re.search("Cannot connect|Unrecoverable", worker.logs()), "it notices")
        broker_server.restart()

    assert "Unrecoverable" not in worker.logs()
    assert [call.get(timeout=DEADLINE) for call in calls] == [label] * 3
