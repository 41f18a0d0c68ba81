"""Locks in a Redis that looks like one server, and has shards behind its address."""

from __future__ import annotations

from contextlib import closing

import pytest

from celery_singleton_lock.locking.keys import probe_key
from celery_singleton_lock.locking.stores import store_from_url
from support.apps.worker_app import hold_in_line, open_gate, run_in_line
from support.patience import patient
from support.servers import hidden_shards
from support.waiting import DEADLINE, wait_until


@pytest.mark.nightly(part="failovers")
def test_runs_that_wait_for_several_locks_start_when_these_are_free(
    start_worker, history, new_label
):
    labels = [new_label() for _ in range(4)]
    with hidden_shards() as server:
        url = patient(f"{server.url()}?protocol=2")
        worker = start_worker(pool="prefork", concurrency=4, singleton_store_url=url)
        queue = worker.worker_queue
        for label in labels:
            hold_in_line.apply_async((label,), queue=queue)
        history.wait_for_starts(*labels, count=4)
        results = [run_in_line.apply_async((label,), queue=queue) for label in labels * 2]
        wait_until(lambda: worker.logs().count("is waiting in line for") == 8, "all are parked")

        open_gate(*labels)

        assert [result.get(timeout=DEADLINE) for result in results] == labels * 2
        assert "refused" not in worker.logs()


def test_one_server_uses_one_wakeup_list_for_all_locks_of_a_worker(lock_server):
    with closing(store_from_url(patient(lock_server.url()), "the test")) as store:
        store.check(probe_key("singleton:"))

        assert len({store.box_of("here", f"singleton:{{{n}}}:1:report") for n in range(64)}) == 1
