"""How workers keep the list of their waiting messages in a real Redis broker."""

from __future__ import annotations

import threading
import time
from contextlib import suppress
from unittest.mock import Mock

import pytest

from celery_singleton_lock.worker.brokers import redis_list
from celery_singleton_lock.worker.brokers.redis_list import WaitingList
from support.contract.restoring_workers import QUEUE, listed, request_for
from support.lapsing import LIST, let_entries_lapse
from support.waiting import DEADLINE, wait_until

WITHOUT_THREAD = pytest.mark.usefixtures("without_thread")


def test_the_entry_of_a_message_is_renewed_until_the_worker_forgets_it(client, new_worker):
    worker = new_worker()
    worker.deliver(1)
    (first,) = wait_until(lambda: listed(client).values(), "it is listed")
    wait_until(lambda: next(iter(listed(client).values())) > first, "it is renewed")

    worker.waiting.forget(worker.fetched[0])

    wait_until(lambda: listed(client) == {}, "its entry is removed")


def test_the_thread_finds_the_entries_of_a_dead_worker(client, new_worker):
    dead, other = new_worker(), new_worker()
    dead.deliver(3)
    wait_until(lambda: len(listed(client)) == 3, "all are listed")
    dead.waiting.close()
    wait_until(lambda: not dead.waiting._thread.is_alive(), "its thread has ended")

    let_entries_lapse(client)

    wait_until(lambda: other.loop() or client.llen(QUEUE) == 3, "all have come back")


def test_an_urgent_message_is_listed_by_the_thread_before_its_next_look(
    client, new_worker, monkeypatch
):
    writers = []
    write = WaitingList.write

    def write_and_note(*args):
        write(*args)
        writers.append(threading.current_thread())

    monkeypatch.setattr(WaitingList, "write", write_and_note)
    monkeypatch.setattr(redis_list, "POLL_INTERVAL", 2 * DEADLINE)
    worker = new_worker()
    wait_until(lambda: writers, "the first look has ended")

    worker.waiting.note_received(request_for("7"), is_urgent=True)

    wait_until(lambda: list(listed(client)) == ["7"], "it is listed")
    assert threading.current_thread() not in writers


def test_a_new_worker_does_not_search_for_dead_ones_in_its_first_look(new_worker, monkeypatch):
    looks = []
    monkeypatch.setattr(WaitingList, "write", lambda _, renews_all=False: looks.append(renews_all))
    monkeypatch.setattr(redis_list, "POLL_INTERVAL", DEADLINE)

    new_worker()

    assert wait_until(lambda: looks, "it has looked") == [False]


@WITHOUT_THREAD
@pytest.mark.parametrize("count", [0, 20])
def test_a_worker_renews_its_entries_and_checks_for_dead_workers_in_one_round_trip(
    client, new_worker, count
):
    worker = new_worker()
    worker.deliver(count)
    worker.look()
    for request in worker.fetched[::2]:
        worker.waiting.forget(request)
    before = client.info("stats")["total_reads_processed"]

    worker.sweep()

    assert client.info("stats")["total_reads_processed"] - before == 1 + 1  # INFO itself
    assert listed(client).keys() == {each.message.delivery_tag for each in worker.fetched[1::2]}


@WITHOUT_THREAD
def test_the_end_of_a_run_leaves_the_entry_of_a_later_delivery(client, new_worker):
    worker = new_worker()
    earlier, later = request_for("7"), request_for("7")
    worker.waiting.note_received(later)

    worker.waiting.forget(earlier)
    worker.look()

    assert list(listed(client)) == ["7"]


@WITHOUT_THREAD
def test_thousands_of_entries_come_and_go_in_the_stored_format(client, new_worker):
    worker = new_worker()
    for numbers in (range(10_000), range(9000, 11_500)):
        for request in worker.waiting.requests():
            worker.waiting.forget(request)
        for number in numbers:
            worker.waiting.note_received(request_for(str(number)))
        client.script_flush()  # as a restart does
        began, _ = client.time()

        worker.look()

        entries = listed(client)
        assert entries.keys() == set(map(str, numbers))
        assert began <= min(entries.values()) <= max(entries.values()) < client.time()[0] + 1
        assert client.ttl(LIST) > 0


@WITHOUT_THREAD
def test_a_run_that_starts_before_the_next_poll_costs_the_broker_nothing(client, new_worker):
    worker = new_worker()
    worker.deliver(1)
    worker.waiting.forget(worker.fetched[0])
    before = client.info("stats")["total_reads_processed"]

    worker.waiting.write()

    assert client.info("stats")["total_reads_processed"] - before == 1  # INFO itself


@WITHOUT_THREAD
@pytest.mark.parametrize("is_answer_lost", [False, True])
@pytest.mark.parametrize("moment", ["during a look", "after it", "after a lost connection"])
def test_a_run_that_has_started_leaves_no_entry(
    client, new_worker, monkeypatch, moment, is_answer_lost
):
    worker = new_worker()
    worker.deliver(1)
    waiting, (request,), update = worker.waiting, worker.fetched, worker.waiting._update

    def update_with_accidents(*tags):
        if moment == "during a look":
            waiting.forget(request)
        update(*tags)
        if is_answer_lost:
            raise ConnectionError

    with monkeypatch.context() as patch, suppress(ConnectionError):
        patch.setattr(waiting, "_update", update_with_accidents)
        waiting.write()
    if moment == "after a lost connection":
        worker.early.disconnect()
    if moment != "during a look":
        waiting.forget(request)
    waiting.write()

    assert listed(client) == {}


@WITHOUT_THREAD
def test_a_renewal_that_fails_just_before_the_connection_is_lost_removes_no_entry(
    client, new_worker, monkeypatch
):
    worker = new_worker()
    worker.deliver(1)
    worker.look()
    with monkeypatch.context() as patch, suppress(ConnectionError):
        patch.setattr(worker.waiting, "_update", Mock(side_effect=ConnectionError))
        worker.look()

    worker.early.disconnect()
    worker.waiting.write()

    assert len(listed(client)) == 1


@WITHOUT_THREAD
def test_after_an_outage_of_the_broker_living_workers_get_time_to_renew_their_entries(
    client, new_worker
):
    late, first = new_worker(), new_worker()
    late.deliver(1)
    late.look()
    first.waiting._renewed_at = time.monotonic() - 100 * DEADLINE
    let_entries_lapse(client)

    first.sweep()
    assert client.llen(QUEUE) == 0

    first.sweep()
    assert client.llen(QUEUE) == 1


@WITHOUT_THREAD
def test_the_entries_of_a_living_worker_do_not_lapse_while_redis_is_full(client, new_worker):
    living, other = new_worker(), new_worker()
    living.deliver(1)
    living.look()
    let_entries_lapse(client)

    client.config_set("maxmemory", 1)
    living.look()
    client.config_set("maxmemory", 0)
    other.sweep()

    assert client.llen(QUEUE) == 0
