"""What somebody on call asks, each in one command, of a fleet with real workers."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from uuid import uuid4

import pytest
from celery.bin.base import CLIContext
from click.testing import CliRunner

from celery_singleton_lock.cli import singleton
from celery_singleton_lock.worker.brokers.redis_list import RETURNS_AFTER
from support.asking import ask
from support.patience import patient
from support.waiting import DEADLINE, SHORT_TTL, wait_until
from support.worker.lock_watch import not_expiring
from support.worker_environment import ENVIRONMENT_VARIABLE, PYTHON_PATH

slow = pytest.mark.nightly(part="slow")


@pytest.fixture
def new_shop(new_fleet, private_server):
    """Makes fleets of ``shop_app``. Their runs never end, so they have a Redis of their own."""

    def new_shop(kind="redis", **settings):
        return new_fleet(
            kind,
            app_module="support.apps.shop_app",
            result_backend=private_server.url(1),
            singleton_store_url=patient(private_server.url(2)),
            **settings,
        )

    return new_shop


@pytest.fixture
def shop(new_shop):
    return new_shop(singleton_lock_ttl=40.0, task_time_limit=900, worker_prefetch_multiplier=1)


def send(shop, task, *args, **options):
    return shop.app.send_task(f"shop_app.{task}", args, **options).id


def says(shop, command, pattern, timeout=DEADLINE):
    """Wait until a command says this to an operator whose app has imported no task."""

    def matches():
        context = CLIContext(shop.app, no_color=True, workdir=None)
        said = CliRunner().invoke(singleton, command.split(), obj=context).output
        print(said)
        return re.search(pattern, said)

    wait_until(matches, f"{command} says {pattern}", timeout)


def in_a_shell(shop, *words, **changed):
    """Run ``celery -A shop_app singleton``, and return its exit code and what it says."""
    own = {
        "PYTHONPATH": os.pathsep.join([*PYTHON_PATH, os.environ.get("PYTHONPATH", "")]),
        ENVIRONMENT_VARIABLE: json.dumps(shop.settings | changed),
    }
    command = [sys.executable, "-m", "celery", "-A", "support.apps.shop_app", "singleton", *words]
    done = subprocess.run(command, env=os.environ | own, capture_output=True, text=True)
    return done.returncode, done.stdout + done.stderr


def test_why_explains_each_reason_that_a_task_is_not_running(shop):
    # Given two locks that are held, and one that is paused
    shop.start(name="alive", concurrency=4)
    first, report = send(shop, "bill", "acme"), send(shop, "report", "May")
    for holder_id in (first, report):
        says(shop, f"why {holder_id}", "has held")
    _, listed = in_a_shell(shop, "holder", "report", "June")
    shop.locks.pause(listed.splitlines()[0], 600, "stock count")

    # When there is a run for each reason not to run
    reasons = {
        send(shop, "bill", "acme"): rf"(?s)Position 1 of 1 in line.* by task {first} on alive",
        send(shop, "report", "May"): rf"skipped because .* task {report} on alive@\S+ \(pid \d+\)",
        send(shop, "remind", "acme"): rf"failed because its lock was held by task {first} on alive",
        send(shop, "report", "June"): r"The lock is paused by .*: stock count",
        send(shop, "ask_again", "acme"): r"is waiting on \S+ for its ETA",
        send(shop, "report", "July", countdown=500): r"is waiting on \S+ for its ETA",
        send(shop, "report", "August", queue="reports"): (
            r"(?s)is waiting in the queue reports\n.* No worker consumes that queue"
        ),
        send(shop, "report", "September", countdown=1, expires=0.1): "finished with state REVOKED",
        str(uuid4()): r"(?s)Task not found.* the queues .* never published",
    }

    # Then the reason is shown
    for task_id, reason in reasons.items():
        says(shop, f"why {task_id}", reason)


@slow
def test_why_reports_a_dead_worker_and_the_redelivery_of_its_messages(shop, private_server):
    # Given a worker with a run and three that wait for it, and a worker with another run
    (dead,) = shop.start(name="dead", concurrency=1)
    lost = send(shop, "bill", "lost")
    says(shop, f"why {lost}", "has held")
    *_, waiter = [send(shop, "bill", "lost") for _ in range(3)]
    says(shop, f"why {waiter}", "not using a worker process")
    shop.start(name="alive", concurrency=4, task_default_queue=f"{shop.queue},other")
    living = send(shop, "bill", "acme", queue="other")
    says(shop, f"why {living}", "has held")

    dead.kill()

    with not_expiring(private_server.url(2), lost, ttl=40.0):
        wait_until(lambda: "appears to be dead" in in_a_shell(shop, "why", lost)[1], "it is dead")
        assert re.search(r"shop_app.bill:\w+ +dead ", in_a_shell(shop, "list")[1])
    # By now, the dead worker's place may have lapsed or not.
    either = (
        r"Waiting on dead@\w+ \(not using a worker process\)\n  That worker is not responding"
        r"|the broker will redeliver it in \d+s|Waiting on alive\S+ \(not using|has held"
    )
    says(shop, f"why {waiter}", either, timeout=0)
    says(shop, f"why {waiter}", "alive", timeout=DEADLINE + RETURNS_AFTER)
    assert f"Held by task {living}" in in_a_shell(shop, "holder", "bill", "acme")[1]
    listed = json.loads(in_a_shell(shop, "list", "--json", "--state=held", "--timeout=5")[1])
    assert {status["holder"]["task_id"]: status["is_alive"] for status in listed}[living] is True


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
            {"task_annotations": {"shop_app.bill": {"lock_args": "month"}}},
            "Runs of shop_app.bill can overlap",
        ),
        "late": ({"task_acks_late": True}, "is lost if its process is killed"),
        "idle": ({"singleton_lock_ttl": None, "lock_ttl": 9}, "Rename it to singleton_lock_ttl"),
        "older": ({"shop_app_is_older": True}, "has not registered that task"),
    }


@slow
def test_doctor_names_each_worker_that_is_set_up_wrongly(shop, wrong):
    # Given a good worker, which is all that there is to see
    shop.start(name="good", concurrency=1)
    code, said = in_a_shell(shop, "doctor", "--timeout=5")
    assert (code, "No problems found" in said) == (0, True), said

    # When others are added that are wrong, and one queue has no worker
    for name, (changed, _) in wrong.items():
        shop.start(name=name, pool="prefork" if name == "endless" else "threads", **changed)
    send(shop, "mail", "acme", queue="mails")
    routes = {"shop_app.mail": {"queue": "mails"}}

    def found():
        found = json.loads(
            in_a_shell(shop, "doctor", "--json", "--timeout=5", task_routes=routes)[1]
        )
        return found if len(found["setups"]) == 1 + len(wrong) else None

    report = wait_until(found, "all answer")
    concerns = report["concerns"]

    # Then each of them is named, with the reason
    for name, (_, reason) in wrong.items():
        lines = report["notes"] if name == "threads" else concerns
        assert any(f"{name}@" in line and reason in line for line in lines), (name, lines)
    assert any("queue mails" in line and "1 message waiting" in line for line in concerns), concerns


@pytest.mark.parametrize("kind", ["redis", pytest.param("direct", marks=slow)])
def test_commands_distinguish_live_and_dead_workflows(new_shop, kind):
    queue = f"later-{uuid4().hex[:8]}"
    routes = {"on_call_workflows.load": {"queue": queue}}
    shop = new_shop(kind, singleton_lock_ttl=SHORT_TTL, task_routes=routes)
    (worker,) = shop.start(concurrency=3, include=["support.tasks.on_call_workflows"])
    ask(shop.app, worker.hostname(), "ping")

    def start(task, task_id, *args):
        shop.app.send_task(f"on_call_workflows.{task}", args, task_id=task_id)

    # Steps that run, wait for a lock of their own, for their time, and in a queue that is purged
    start("nightly", "monday", "mon", *[{"args": ["acme"]}] * 2)
    start("nightly", "tuesday", "tue", {"countdown": 500, "args": ["other"]})
    start("nightly", "thursday", "thu", {})
    says(shop, "why thursday", f"Its steps may be waiting in the queue {queue}")
    with shop.app.connection_for_write() as connection:
        connection.default_channel.queue_purge(queue)
    says(shop, "why thu-0", "(?s)The task was published .* appears to be dead")
    says(shop, "release thursday --yes", "Released")
    start("nightly", "wednesday", "wed", {})
    says(shop, "list", r"workflow +monday .* 1 running, 1 queued")
    says(
        shop,
        "why mon-1",
        r"a step in the workflow of task monday, (?s:.*) 1 running \(\S+ on worker",
    )
    says(
        shop,
        "release tuesday --yes",
        "(?s)A step is waiting on worker.* its remaining steps will fail",
    )
    start("nightly", "again", "mon")
    says(shop, "why again", r"(?s)in line, .* held by the workflow of task monday")

    # Steps that come after their workflow was released or interrupted
    says(shop, "why wednesday", "0 running, 1 queued")
    says(shop, "release wednesday --yes --force", "Released")
    start("render", "oldest", False)
    says(shop, "why oldest", "Its first task started on worker")
    start("render", "older", True)
    says(shop, "why oldest", "The task was interrupted by the newer task older")
    says(shop, "why older", f"Its steps may be waiting in the queue {queue}")
    start("render", "newest", True)
    says(shop, "why newest", "(?s)The task's workflow has held .* 1 queued")
    with shop.app.connection_for_write() as connection:
        shop.app.control.add_consumer(queue, connection=connection)
    says(
        shop,
        "why wed-0",
        r"The task failed because its workflow \S+\[wednesday\] has lost the lock",
    )
    says(
        shop,
        "why older-0",
        "The task was dropped because a newer call has interrupted its workflow",
    )

    # The worker is killed. The broker still has the message of a step that had not started
    worker.kill()
    says(
        shop,
        "why tuesday",
        f"the step is redelivered within|may be waiting in the queue {shop.queue}",
    )
