"""What the replica behind one address does, crossed with who asks for a lock, in real time."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from typing import NamedTuple

import pytest
from celery import Celery

from celery_singleton_lock import StoreError
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.body import direct
from support.started.managed_redis import ManagedRedis
from support.tasks import replica_tasks
from support.waiting import wait_until
from support.worker.operator_commands import run_command

#: Seconds beyond the manual's: three WAITs, the pause until the next try, and a busy machine.
SLACK = 3.0


@pytest.fixture
def managed():
    with closing(ManagedRedis()) as managed:
        yield managed


@pytest.fixture
def fleet(new_fleet, managed):
    fleet = new_fleet(singleton_store_url=managed.url(), include=[replica_tasks.__name__])
    replica_tasks.define(fleet.app)
    return fleet


# --- who asks: each returns when its work started ---


def result_of(result):
    """Without ``get()``, whose connection threads cannot share."""
    wait_until(result.ready, "it has ended")
    return result.result


def on_worker(task, label):
    return result_of(task.delay(label))


def with_repeat(task, label):
    first, *repeats = (task.delay(label) for _ in range(3))
    assert all(result_of(repeat) == result_of(first) for repeat in repeats)
    return result_of(first)


def in_block(task, label):
    with task.lock(label):
        return time.monotonic()


def by_acquire(task, label):
    lease = wait_until(task.lock(label).acquire, "no other has the lock")
    started_at = time.monotonic()
    lease.release()
    return started_at


#: → the task whose lock it asks for, and how.
ASKERS = {
    "a task": ("task", on_worker),
    "a rate": ("rate", on_worker),
    "an order": ("order", with_repeat),
    "a with block": ("rate", in_block),
    "acquire()": ("rate", by_acquire),
    "a direct call": ("rate", lambda task, label: task(label)),
}


# --- what the replica does ---


def busy(managed, later):
    managed.hang()
    later(2, managed.recover)


def lagging(managed, later):
    managed.link.lag = 0.7


def far_behind(managed, later):
    client = managed.primary.client()
    managed.link.lag = 5.0
    for tenth in range(150):
        later(tenth / 10, lambda: client.incr("other writes"))
    time.sleep(6)


def promoted(managed, later):
    managed.promote()
    later(3, managed.move_address)


def promoted_twice(managed, later):
    managed.fail_over()
    promoted(managed, later)


def cut_off_and_promoted(managed, later):
    managed.link.is_cut = True
    promoted(managed, later)


class Row(NamedTuple):
    """What a replica does, and for how many seconds the manual lets new locks wait then."""

    happen: Callable
    wait: float
    is_promoted: bool = False


ROWS = {
    "busy": Row(busy, 2),
    "lagging": Row(lagging, 0),
    "far behind": Row(far_behind, 0),
    "loading": Row(lambda managed, _: managed.load(seconds=60), 0),
    "leaving": Row(lambda managed, _: managed.leave(), 6),
    "hanging": Row(lambda managed, _: managed.hang(), 30),
    "promoted once": Row(promoted, 6, is_promoted=True),
    "promoted twice": Row(promoted_twice, 6, is_promoted=True),
    "cut off and promoted": Row(cut_off_and_promoted, 6, is_promoted=True),
}


@contextmanager
def timers():
    """Yields a function that has something done after so many seconds."""
    started = []

    def later(seconds, action):
        started.append(threading.Timer(seconds, action))
        started[-1].start()

    yield later
    for timer in started:
        timer.cancel()
        timer.join()


@contextmanager
def rivals_on(server):
    """Holds the lock of each asker on that server, as a process does that has found it first."""
    app = Celery(set_as_current=False, changes={"singleton_store_url": server.url()})
    replica_tasks.define(app)
    with closing(AppLocks.of(app).store), ExitStack() as held:
        for asker, (name, _) in ASKERS.items():
            held.enter_context(app.tasks[name].lock(asker))
        yield


def ask(app, asker, label):
    """When the work has started, or when the caller has given up; and whether it has started."""
    name, how = ASKERS[asker]
    try:
        return how(app.tasks[name], label), True
    except StoreError:
        return time.monotonic(), False


@pytest.mark.nightly(part="failovers")
@pytest.mark.parametrize("replica", ROWS)
def test_no_start_is_wasted_nothing_overlaps_and_nobody_waits_for_too_long(
    fleet, managed, monkeypatch, replica
):
    monkeypatch.setattr(direct, "is_in_test_runner", lambda: False)
    row, app = ROWS[replica], fleet.app
    fleet.start()
    assert all(ask(app, asker, f"before {asker}")[1] for asker in ASKERS)

    with timers() as later, ThreadPoolExecutor(len(ASKERS)) as threads, ExitStack() as rivals:
        row.happen(managed, later)
        if row.is_promoted:
            rivals.enter_context(rivals_on(managed.replica))
        began_at = free_at = time.monotonic()
        asking = {asker: threads.submit(ask, app, asker, asker) for asker in ASKERS}
        plain_waits = []
        while not all(one.done() for one in asking.values()):
            sent_at = time.monotonic()
            plain_waits.append(on_worker(app.tasks["plain"], "") - sent_at)
            if row.is_promoted and free_at == began_at and sent_at > began_at + 5:
                free_at = time.monotonic()
                rivals.close()

    cells = {asker: one.result() for asker, one in asking.items()}
    waits = {asker: round(at - began_at, 1) for asker, (at, _) in cells.items()}
    print(f"{replica}: {waits}, plain tasks at most {max(plain_waits):.1f}")
    assert max(plain_waits) < SLACK
    for asker, (at, has_started) in cells.items():
        gives_up = replica == "hanging" and asker == "acquire()"  # its timeout is 0
        assert has_started != gives_up, asker
        assert waits[asker] < (6 if gives_up else row.wait) + SLACK, asker
        assert at > free_at > began_at or not row.is_promoted, asker
        if ASKERS[asker][0] == "rate":
            (limits,) = AppLocks.of(app).store.limits([app.tasks["rate"].lock(asker).key])
            assert sum(rate.used for rate in limits.rates) == has_started + row.is_promoted, asker


def test_a_starting_worker_and_doctor_name_the_setting_if_confirmations_are_slow(fleet, managed):
    managed.link.lag = 0.3

    fleet.start()
    code, said = run_command(fleet.app, "doctor")

    assert "set singleton_store_confirm to 0" in fleet.logs()
    assert (code, said.count("singleton_store_confirm")) == (1, 1)
