"""What somebody on call asks, each in one command, of a fleet with real workers."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from functools import partial
from uuid import uuid4

import pytest

import fleet_app
import worker_app
from celery_singleton_lock.worker.brokers.redis_restore import RETURNS_AFTER
from lock_watch import not_expiring
from waiting import DEADLINE, wait_until

pytestmark = pytest.mark.matrix
SUPPORT = os.pathsep.join(worker_app.PYTHON_PATH)


@pytest.fixture
def own_settings(private_server):
    return {
        "broker_url": private_server.url(0),
        "result_backend": private_server.url(1),
        "singleton_store_url": private_server.url(2),
        "singleton_lock_ttl": 40.0,
        "broker_transport_options": {},
        "task_default_queue": "celery",
        "task_time_limit": 900,
        "worker_prefetch_multiplier": 1,
    }


@pytest.fixture
def start(launch_worker, own_settings):
    """Starts a worker of the shop; ``ready()`` waits for it."""
    return partial(launch_worker, app_module="fleet_app", **own_settings)


@pytest.fixture
def say(own_settings):
    """Runs ``celery singleton`` in a shell of its own; the exit code and what it says."""

    def say(*words, **changed):
        as_json = json.dumps({**own_settings, **changed})
        done = subprocess.run(
            [sys.executable, "-m", "celery", "-A", "fleet_app", "singleton", *words],
            env={**os.environ, "PYTHONPATH": SUPPORT, "WORKER_APP_SETTINGS": as_json},
            capture_output=True,
            text=True,
        )
        return done.returncode, done.stdout + done.stderr

    return say


@pytest.fixture
def send(new_app, own_settings):
    sender = new_app(**own_settings)

    def send(task, *args, **options):
        return sender.send_task(task.name, args, **options).id

    return send


def test_why_a_run_does_not_run_is_known_in_each_case(start, say, send, private_server):
    # Given two workers, one of which is about to die
    dead = start(name="dead", concurrency=1, task_default_queue="old")
    dead.ready()
    lost = send(fleet_app.bill, "lost", queue="old")
    wait_until(lambda: "has held" in say("why", lost)[1], "it runs")
    waiters = [send(fleet_app.bill, "lost", queue="old") for _ in range(3)]
    wait_until(lambda: "not using a worker process" in say("why", waiters[2])[1], "they wait")
    start(name="alive", concurrency=4, task_default_queue="celery,old").ready()

    # When there is a run for each reason not to run
    first = send(fleet_app.bill, "acme")
    wait_until(lambda: "has held" in say("why", first)[1], "it runs")
    report = send(fleet_app.report, "May")
    wait_until(lambda: "has held" in say("why", report)[1], "it runs")
    _, listed = say("holder", "report", "June")
    assert say("pause", listed.splitlines()[0], "--reason", "stock count")[0] == 0
    ids = {
        "waits behind another": send(fleet_app.bill, "acme"),
        "skipped": send(fleet_app.report, "May"),
        "waited too long": send(fleet_app.remind, "acme"),
        "paused": send(fleet_app.report, "June"),
        "to be retried": send(fleet_app.ask_again, "acme"),
        "not due yet": send(fleet_app.report, "July", countdown=500),
        "no worker": send(fleet_app.report, "August", queue="reports"),
        "expired": send(fleet_app.report, "September", countdown=1, expires=0.1),
        "never published": str(uuid4()),
    }
    reasons = {
        "waits behind another": rf"(?s)Position 1 of 1 in line.* held by task {first} on alive",
        "skipped": rf"skipped because its lock was held by task {report} on alive@\S+ \(pid \d+\)",
        "waited too long": rf"failed because its lock was held by task {first} on alive",
        "paused": r"The lock is paused by .*: stock count",
        "to be retried": r"is waiting on \S+ for its ETA",
        "not due yet": r"is waiting on \S+ for its ETA",
        "no worker": r"(?s)is waiting in the queue reports\n.* No worker consumes that queue",
        "expired": r"The task finished with state REVOKED",
        "never published": r"(?s)Task not found.* the queues .* never published",
    }
    # Then the reason is shown
    for kind, reason in reasons.items():
        wait_until(lambda k=kind, r=reason: re.search(r, say("why", ids[k])[1]), kind)

    # And a dead worker is said to be dead, and its message to come again
    dead.kill()
    with not_expiring(private_server.url(2), lost, ttl=40.0):
        wait_until(lambda: "appears to be dead" in say("why", lost)[1], "its worker is dead")
        assert re.search(r"fleet_app.bill:\w+ +dead ", say("list")[1])
    # By now, the dead worker's place may have lapsed or not.
    assert re.search(
        r"Waiting on dead@\w+ \(not using a worker process\)\n  That worker is not responding"
        r"|the broker will redeliver it in \d+s|Waiting on alive\S+ \(not using|has held",
        say("why", waiters[2])[1],
    )
    wait_until(
        lambda: "alive" in say("why", waiters[2])[1],
        "the other worker has it",
        timeout=DEADLINE + RETURNS_AFTER,
    )

    # And the other questions have an answer
    assert f"Held by task {first}" in say("holder", "bill", "acme")[1]
    listed = json.loads(say("list", "--json", "--state", "held")[1])
    assert {each["holder"]["task_id"]: each["is_alive"] for each in listed}[first] is True


@pytest.fixture
def wrong(private_server):
    """Settings of a worker that is wrong in one way → what is said of it."""
    return {
        "database": (
            {"singleton_store_url": private_server.url(5)},
            "store their locks in different",
        ),
        "prefix": ({"singleton_key_prefix": "other:"}, "store their locks in different"),
        "off": ({"singleton_enabled": False}, "singleton_enabled is False"),
        "endless": ({"task_time_limit": None}, "No time limit applies to"),
        "threads": ({}, "the threads pool does not enforce time_limit"),
        "hasty": ({"broker_transport_options": {"visibility_timeout": 700}}, "visibility_timeout"),
        "results": ({"result_backend": private_server.url(7)}, "store results in different places"),
        "locks": (
            {"task_annotations": {"fleet_app.bill": {"lock_args": "month"}}},
            "Runs of fleet_app.bill can overlap",
        ),
        "late": ({"task_acks_late": True}, "is lost if its process is killed"),
        "few": ({"worker_eta_task_limit": 9}, "no more than 9 messages may wait"),
        "idle": ({"singleton_lock_ttl": None, "lock_ttl": 9}, "Rename it to singleton_lock_ttl"),
        "older": ({"fleet_app_is_older": True}, "has not registered that task"),
    }


def test_doctor_names_each_worker_that_is_set_up_wrongly(start, say, send, wrong):
    # Given a good worker, which is all that there is to see
    start(name="good", concurrency=1).ready()
    code, said = say("doctor")
    assert (code, "No problems found" in said) == (0, True), said

    # When others are added that are wrong, and one queue has no worker
    for name, (changed, _) in wrong.items():
        start(name=name, pool="prefork" if name == "endless" else "threads", **changed)
    send(fleet_app.mail, "acme", queue="mails")
    routes = {"fleet_app.mail": {"queue": "mails"}}

    def found():
        found = json.loads(say("doctor", "--json", "--timeout", "5", task_routes=routes)[1])
        return found["concerns"] if len(found["setups"]) == 1 + len(wrong) else None

    concerns = wait_until(found, "all answer")

    # Then each of them is named, with the reason
    for name, (_, reason) in wrong.items():
        assert any(f"{name}@" in line and reason in line for line in concerns), (name, concerns)
    assert any("queue mails" in line and "1 message waiting" in line for line in concerns), concerns
