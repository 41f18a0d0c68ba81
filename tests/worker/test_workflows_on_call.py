"""What somebody on call learns of living and dead workflows, with real workers."""

from __future__ import annotations

import re
from uuid import uuid4

import pytest
from celery.bin.base import CLIContext
from click.testing import CliRunner

from asking import ask
from celery_singleton_lock.cli import singleton
from waiting import SHORT_TTL, wait_until

pytestmark = pytest.mark.matrix
APP = "on_call_workflows"


@pytest.fixture(params=["redis", "rabbitmq"])
def own_settings(request, private_server):
    is_redis = request.param == "redis"
    broker = private_server.url(0) if is_redis else request.getfixturevalue("rabbitmq").url
    queues = [f"{name}-{uuid4().hex[:8]}" for name in ("first", "later")]
    return {
        "broker_url": broker,
        "result_backend": private_server.url(1),
        "singleton_store_url": private_server.url(2),
        "singleton_lock_ttl": SHORT_TTL,
        "broker_transport_options": {},
        "task_default_queue": queues[0],
        "task_routes": {f"{APP}.load": {"queue": queues[1]}},
    }


@pytest.fixture
def shop(new_app, own_settings):
    """The app of the operator, which has imported no task."""
    return new_app(**own_settings)


@pytest.fixture
def says(shop):
    """Waits until a command says something."""

    def says(command, pattern):
        def matches():
            context = CLIContext(shop, no_color=True, workdir=None)
            said = CliRunner().invoke(singleton, command.split(), obj=context).output
            print(said)
            return re.search(pattern, said)

        wait_until(matches, f"{command} says {pattern}")

    return says


def test_living_and_dead_workflows_are_told_apart(launch_worker, own_settings, shop, says):
    worker = launch_worker(app_module=APP, concurrency=3, **own_settings)
    worker.ready()
    ask(shop, worker.hostname(), "ping")
    queue = own_settings["task_routes"][f"{APP}.load"]["queue"]

    def send(task, task_id, *args):
        shop.send_task(f"{APP}.{task}", args, task_id=task_id)

    # Steps that run, wait for a lock of their own, for their time, and in a queue that is purged
    send("nightly", "monday", "mon", *[{"args": ["acme"]}] * 2)
    send("nightly", "tuesday", "tue", {"countdown": 500, "args": ["other"]})
    send("nightly", "thursday", "thu", {})
    says("why thursday", f"Its steps may be waiting in the queue {queue}")
    with shop.connection_for_write() as connection:
        connection.default_channel.queue_purge(queue)
    says("why thu-0", "(?s)The task was published .* appears to be dead")
    says("release thursday --yes", "Released")
    send("nightly", "wednesday", "wed", {})
    says("list", r"workflow +monday .* 1 running, 1 queued")
    says("why mon-1", r"a step in the workflow of task monday, (?s:.*) 1 running \(\S+ on worker")
    says("release tuesday --yes", "(?s)A step is waiting on worker.* its remaining steps will fail")
    send("nightly", "again", "mon")
    says("why again", r"(?s)in line, .* held by the workflow of task monday")

    # Steps that come after their workflow was released or interrupted
    says("why wednesday", "0 running, 1 queued")
    says("release wednesday --yes --force", "Released")
    send("render", "oldest", False)
    says("why oldest", "Its first task started on worker")
    send("render", "older", True)
    says("why oldest", "The task was interrupted by the newer task older")
    says("why older", f"Its steps may be waiting in the queue {queue}")
    send("render", "newest", True)
    says("why newest", "(?s)The task's workflow has held .* 1 queued")
    with shop.connection_for_write() as connection:
        shop.control.add_consumer(queue, connection=connection)
    says("why wed-0", r"The task failed because its workflow \S+\[wednesday\] has lost the lock")
    says("why older-0", "The task was dropped because a newer call has interrupted its workflow")

    # The worker is killed. The broker still has the message of a step that had not started
    worker.kill()
    says(
        "why tuesday", "the step is redelivered within|Its steps may be waiting in the queue first"
    )
