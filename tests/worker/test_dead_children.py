"""R3 and R4 where the child cannot help itself: killed, stopped, or deaf in a C call."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from types import SimpleNamespace

import psutil
import pytest
from celery import states
from celery.exceptions import WorkerLostError

from celery_singleton_lock import locks
from celery_singleton_lock.worker import dead_child
from celery_singleton_lock.worker.dead_child import is_process_gone
from support.apps.worker_app import (
    hold,
    hold_beyond_ttl,
    hold_for_tenant,
    hold_in_line,
    hold_in_region,
    hold_with_own_request,
    ignore_the_end_beyond_ttl,
    open_gate,
    retry_much_later,
    retry_too_late,
    run_or_fail,
    stop_the_gil,
)
from support.asking import ask, command
from support.tasks.held_messages import pass_on
from support.waiting import DEADLINE, wait_until
from support.worker.lock_watch import executes, wait_for_renewal
from support.worker.tiers import QUICK
from timeline import overlaps


@pytest.fixture
def lock_is_gone(held_locks):
    def lock_is_gone():
        wait_until(lambda: not held_locks(), "the lock is gone")

    return lock_is_gone


@pytest.mark.parametrize("platform", ["Linux", "macOS before Python 3.13"])
def test_a_child_process_counts_as_gone_only_after_it_has_exited(monkeypatch, platform):
    if platform != "Linux":
        monkeypatch.delattr(os, "waitid")
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as child:
        assert not is_process_gone(child.pid)
        child.kill()
        if platform == "Linux":
            wait_until(lambda: is_process_gone(child.pid), "the child is gone")
            assert child.poll() == -signal.SIGKILL, "it was left to be reaped"
    assert is_process_gone(child.pid)


def test_on_windows_no_signal_is_sent_to_find_that_out(monkeypatch):
    monkeypatch.delattr(os, "waitid")
    monkeypatch.delattr(os, "kill")
    monkeypatch.setattr(signal, "CTRL_C_EVENT", 0, raising=False)
    monkeypatch.setattr(dead_child, "active_children", lambda: [SimpleNamespace(pid=7)])

    assert [is_process_gone(pid) for pid in (7, 8)] == [False, True]


def test_a_process_that_a_fork_server_has_started_is_not_taken_for_dead():
    assert not is_process_gone(os.getpid())  # no child of this process either


# The main process could not derive the keys of the last two by itself.
@pytest.mark.by_version
@pytest.mark.parametrize("task", [pytest.param(hold, marks=QUICK), hold_for_tenant, hold_in_region])
def test_the_lock_of_a_killed_child_is_free_as_soon_as_celery_notices(
    worker, history, label, lock_is_gone, held_locks, task
):
    queue = worker.worker_queue
    result = task.apply_async((label,), queue=queue, headers={"tenant": "acme"})
    (run,) = history.wait_for_starts(label)
    assert len(held_locks()) == 1

    os.kill(run.pid, signal.SIGKILL)

    lock_is_gone()
    with pytest.raises(WorkerLostError):
        result.get(timeout=DEADLINE)


def test_a_lock_args_callable_can_read_the_headers_of_the_request(worker, history, label):
    for name in ("acme", "globex"):
        hold_for_tenant.apply_async((label,), queue=worker.worker_queue, headers={"tenant": name})

    history.wait_for_starts(label, count=2)


def test_a_lock_kept_for_a_retry_is_freed_when_the_retry_expires(
    worker, history, label, held_locks, lock_is_gone
):
    result = retry_too_late.apply_async((label,), queue=worker.worker_queue)
    history.wait_for_ends(label)
    assert held_locks(), "it is kept, for its ttl more than the delay of the retry"

    pass_on(label, worker)

    lock_is_gone()
    wait_until(lambda: result.state == states.REVOKED, "it is revoked")


def test_a_lock_kept_for_a_retry_is_freed_as_soon_as_the_retry_is_revoked(
    start_worker, app, history, label, held_locks, lock_is_gone
):
    worker = start_worker()  # the message stays with it until it is due
    result = retry_much_later.apply_async((label,), queue=worker.worker_queue)
    history.wait_for_ends(label)
    received = f"[{result.id}] received"
    wait_until(lambda: worker.logs().count(received) == 2, "the retry is there")
    assert held_locks()

    command(app, worker.hostname(), "revoke", task_id=result.id)

    lock_is_gone()


@pytest.mark.parametrize("is_handed_over", [True, False])
def test_a_waiting_run_that_is_killed_is_handed_no_lock(
    worker, app, history, label, lock_is_gone, is_handed_over
):
    # Given a run that stands in line in its slot
    ask(app, worker.hostname(), "ping")  # a revoke is lost if the worker does not listen yet
    lease = hold_in_line.lock(label).acquire()
    waiting = hold_in_line.apply_async((label,), queue=worker.worker_queue)
    lines, key = locks(app), hold_in_line.lock(label).key
    wait_until(lambda: lines.status(key).waiting, "the lock's line knows it")

    # When it is killed before the lock is free, or at that moment
    if is_handed_over:
        lease.release()
    waiting.revoke(terminate=True, signal="SIGKILL")
    wait_until(lambda: waiting.state in states.READY_STATES, "Celery knows")
    lease.release()

    # Then the next one need not wait for the time that a place lives
    lock_is_gone()
    assert run_or_fail.apply_async((label,), queue=worker.worker_queue).get(timeout=DEADLINE)


@pytest.mark.by_version
def test_a_run_that_the_pool_starts_again_has_another_fencing_token(
    tmp_path, start_worker, app, history, new_label, lock_is_gone
):
    # Given a worker whose second process is stopped with a run that it has not read
    order = tmp_path / "order"
    worker = start_worker(
        pool="prefork",
        concurrency=2,
        include=["support.tasks.started_again"],
        started_again=str(order),
    )

    def sent():
        """What the worker has sent to its processes."""
        return ask(app, worker.hostname(), "stats")["pool"]["writes"]

    wait_until(lambda: sent()["inqueues"]["total"] == 2, "both processes are up")
    children = psutil.Process(worker.container.process.pid).children()
    first, second = sorted(children, key=lambda child: child.pid)
    second.suspend()
    labels = [new_label(), new_label()]
    for label in labels:
        hold.apply_async((label,), queue=worker.worker_queue)
    (running,) = history.wait_for_starts(*labels)
    (label,) = {*labels} - {running.label}
    wait_until(lambda: sent()["total"] == 2, "the other run was sent to it")

    # When that one begins and dies while the pool deals with the death of the first
    order.write_text(label)
    first.kill()

    # Then the same delivery runs again, and what its first run writes late can be distinguished
    killed, again = history.wait_for_starts(label, count=2)
    assert killed.pid == second.pid
    assert again.fencing_token > killed.fencing_token
    open_gate(*labels)
    lock_is_gone()


@pytest.mark.by_version
def test_a_task_may_have_a_request_class_of_its_own(
    worker, history, label, lock_is_gone, held_locks
):
    result = hold_with_own_request.apply_async((label,), queue=worker.worker_queue)
    (run,) = history.wait_for_starts(label)
    worker.wait_for_log(f"{result.id} was accepted")

    os.kill(run.pid, signal.SIGKILL)

    worker.wait_for_log(f"{result.id} failed")
    lock_is_gone()


def test_a_body_that_survives_its_revocation_keeps_its_lock(
    start_worker, app, history, label, lock_server, held_locks, lock_is_gone
):
    # Given a body that swallows the SystemExit of SIGTERM. Not on a shared worker, because billiard
    # would report a later crash of that process as REVOKED.
    worker = start_worker()
    ignore_the_end_beyond_ttl.apply_async((label,), queue=worker.worker_queue)
    (run,) = history.wait_for_starts(label)
    wait_until(lambda: history.effects(label), "the body can swallow it")
    command(app, worker.hostname(), "revoke", task_id=run.task_id, terminate=True)
    wait_until(lambda: not ask(app, worker.hostname(), "active"), "Celery takes the run for ended")

    # Then its lock is renewed as before
    (key,) = held_locks()
    with lock_server.client() as client:
        wait_for_renewal(client, key)
    assert executes(run.pid)

    open_gate(label)
    history.wait_for_ends(label)
    lock_is_gone()


def test_a_c_call_that_holds_the_gil_for_longer_than_the_ttl_keeps_the_lock(
    worker, new_log, history, label, lock_is_gone
):
    log = new_log(worker)
    # When the body holds the GIL for more than its ttl, and duplicates come
    first = stop_the_gil.apply_async((label,), queue=worker.worker_queue)
    history.wait_for_starts(label)
    others = []
    while not first.ready():
        others.append(run_or_fail.apply_async((label,), queue=worker.worker_queue))
        wait_until(others[-1].ready, "the duplicate is refused, or runs")
        time.sleep(0.2)

    assert first.get(timeout=DEADLINE) > 1.2 * stop_the_gil.lock_ttl
    runs = history.runs(label)
    assert overlaps(runs) == 0
    assert runs[0].end - runs[0].start > 1.2 * stop_the_gil.lock_ttl
    # Only one that came after the first had ended may have run.
    assert [result.state for result in others[:-1]] == ["FAILURE"] * (len(others) - 1)
    lock_is_gone()
    assert "lost its lease" not in log()


def test_a_stopped_child_keeps_its_lock(
    worker, lock_server, history, label, held_locks, lock_is_gone
):
    hold_beyond_ttl.apply_async((label,), queue=worker.worker_queue)
    (run,) = history.wait_for_starts(label)

    os.kill(run.pid, signal.SIGSTOP)
    try:
        duplicate = hold_beyond_ttl.apply_async((label,), queue=worker.worker_queue)
        wait_until(duplicate.ready, "the duplicate is refused")
        (key,) = held_locks()
        with lock_server.client() as client:
            wait_for_renewal(client, key)
    finally:
        os.kill(run.pid, signal.SIGCONT)

    assert duplicate.state == "REVOKED"
    open_gate(label)
    history.wait_for_ends(label)
    lock_is_gone()
