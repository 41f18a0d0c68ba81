"""What ``base=SingletonTask`` promises, shown on two real workers and a real Redis.

The workers import this file as their app. pytest-celery's ``celery_setup`` has them, and each has a
queue of its own, so a test can choose who gets a call. ``conftest.py`` starts them without Docker.
"""

import time
from itertools import cycle

import pytest
from celery import Celery
from celery.beat import Scheduler

from celery_singleton_lock import DuplicateTaskError, SingletonTask

pytestmark = pytest.mark.quick

#: Seconds until a test gives up waiting. Only a fault takes that long.
TIMEOUT = 120

app = Celery("shop", set_as_current=False)  # its Redis is in the environment: CELERY_BROKER_URL


def redis():
    """The result backend's client, which is also the shop's database."""
    return app.backend.client


def work_on(name):
    """Say that the work has started, and go on until the test calls ``finish``."""
    redis().rpush(f"started:{name}", 1)
    while not redis().exists(f"finish:{name}"):
        time.sleep(0.02)
    return f"{name} is done"


def wait_for_start(name):
    assert redis().blpop(f"started:{name}", TIMEOUT), f"{name} has not started"


def finish(name):
    redis().set(f"finish:{name}", 1)


@app.task(base=SingletonTask, name="report", shared=False)
def report(month):
    return work_on(month)


# A lock that was not released would outlast the test.
@app.task(base=SingletonTask, name="divide", shared=False, lock_ttl=3600)
def divide(x, y):
    return x / y


@app.task(base=SingletonTask, name="backup", shared=False, on_conflict="wait", lock_ttl=5)
def backup(database):
    return work_on(database)


@app.task(base=SingletonTask, name="buy", shared=False, on_conflict="wait", lock_args="concert")
def buy(concert, buyer):
    """Without a lock, several buyers would read the same number, and all get that ticket."""
    left = int(redis().get(f"tickets:{concert}"))
    if not left:
        return "sold out"
    time.sleep(0.05)  # the payment
    redis().set(f"tickets:{concert}", left - 1)
    return f"ticket {left}"


def call(worker, task, *args):
    return task.apply_async(args, queue=worker.worker_queue)


def test_a_duplicate_is_skipped(celery_setup):
    one, other = celery_setup.worker_cluster
    first = call(one, report, "May")
    wait_for_start("May")

    with pytest.raises(DuplicateTaskError) as skipped:
        call(other, report, "May").get(TIMEOUT)

    assert skipped.value.holder.task_id == first.id
    finish("May")
    assert first.get(TIMEOUT) == "May is done"
    assert call(other, report, "May").get(TIMEOUT) == "May is done"  # the lock is free again


def test_calls_with_different_arguments_overlap(celery_setup):
    one, other = celery_setup.worker_cluster
    june, july = call(one, report, "June"), call(other, report, "July")

    wait_for_start("June")
    wait_for_start("July")

    finish("June")
    finish("July")
    assert [june.get(TIMEOUT), july.get(TIMEOUT)] == ["June is done", "July is done"]


def test_a_failure_releases_the_lock(celery_setup):
    for worker in celery_setup.worker_cluster:
        with pytest.raises(ZeroDivisionError):  # the second call runs too, and is not skipped
            call(worker, divide, 1, 0).get(TIMEOUT)


def test_the_lock_of_a_killed_worker_expires(celery_setup):
    doomed, survivor = celery_setup.worker_cluster
    first = call(doomed, backup, "orders")
    wait_for_start("orders")

    doomed.kill("SIGKILL")  # with its pool, so nobody is left to release or renew the lock
    finish("orders")
    second = call(survivor, backup, "orders")
    doomed.restart()

    assert second.get(TIMEOUT) == "orders is done"
    assert not first.ready()


def test_fifty_buyers_get_ten_tickets(celery_setup):
    redis().set("tickets:opera", 10)
    workers = cycle(celery_setup.worker_cluster)

    orders = [call(next(workers), buy, "opera", buyer) for buyer in range(50)]

    answers = [order.get(TIMEOUT) for order in orders]
    tickets = [answer for answer in answers if answer != "sold out"]
    assert sorted(tickets) == sorted(f"ticket {number}" for number in range(1, 11))


def test_a_periodic_task_does_not_overlap(celery_setup):
    beat = Scheduler(app)
    options = {"queue": celery_setup.worker.worker_queue}
    entry = beat.add(name="monthly", task="report", schedule=1, args=["August"], options=options)
    first = beat.apply_async(entry)  # what beat does each time that the entry is due
    wait_for_start("August")

    for _ in range(3):
        with pytest.raises(DuplicateTaskError):
            beat.apply_async(entry).get(TIMEOUT)

    finish("August")
    assert first.get(TIMEOUT) == "August is done"
    assert beat.apply_async(entry).get(TIMEOUT) == "August is done"
