"""``celery singleton`` beside real workers that cannot be asked: each command on each broker."""

from __future__ import annotations

import json
import re
import shlex
import socket
import time
from contextlib import closing
from functools import partial
from uuid import uuid4

import pytest
from amqp.exceptions import NotFound
from celery import Celery
from celery.bin.base import CLIContext
from click.testing import CliRunner

from celery_singleton_lock import ConfigurationError, locks
from celery_singleton_lock.cli import singleton
from celery_singleton_lock.worker.backlog.survey import waiting_in_backlogs
from celery_singleton_lock.worker.waiting.overflow import LONGEST_LINE
from celery_singleton_lock.worker.waiting.report import REPORTED
from waiting import DEADLINE, SHORT_TTL, wait_until
from worker_app import open_gate
from workflow_app import add_tasks

pytestmark = [
    pytest.mark.filterwarnings("ignore:The ``noload`` loader"),  # kombu's, with SQLAlchemy 2.1
]

OFF = {"worker_enable_remote_control": False}
#: More calls than the store lists for one worker.
WAITING = REPORTED + 2
#: When one lock of a killed worker first looks dead, another may have only a fifth of its ttl left.
#: That has to last for several commands on a busy machine.
LONGER_TTL = 5 * SHORT_TTL
#: What must not be said about a healthy fleet.
DOUBT = re.compile(r"silent|(is|be|,) dead|respond|unreachable|No worker|is lost")

#: A command, its exit code, and a part of its text. Then a part of its JSON, if it has any.
COMMANDS = [
    ("list", 0, "held", '"is_alive": true'),
    ("list --args --task flow.locked --worker {worker} -Q more", 0, "held", '"arguments": null'),
    ("list --state workflow", 0, "0 running, 1 queued", '"is_alive": null'),
    ("list --state dead", 0, "No locks match", "[]"),
    ("holder flow.locked {label}", 0, "Held by task holder", '"is_alive": true'),
    ("holder flow.locked {label} --waiting", 0, "2 more on worker@", '"behind": 2'),
    ("holder flow.locked other", 1, "The lock is free", '"holder": null'),
    ("holder flow.wait first-{label}", 0, "Its first task started", '"is_alive": true'),
    ("holder flow.wait running-{label}", 0, "1 running", '"is_alive": true'),
    ("why holder", 0, "The task has held", '"is_alive": true'),
    ("why hold", 0, "The task has held", '"state": "held"'),
    ("why {waiter}", 0, f"Position 1 of {WAITING}", '"is_in_doubt": false'),
    ("why flow.locked", 0, f"{WAITING} tasks are waiting", '"state": "locks"'),
    ("why running-{label}", 0, "It is a step in", '"step_of"'),
    ("why delayed-{label}", 0, "may be waiting in the broker or on a worker", '"step_of"'),
    ("why nobody", 1, "never published", '"state": "unknown"'),
    ("doctor", 0, "Locks are stored in", '"concerns": []'),
    ("discard flow.locked {label} --yes", 1, f"({WAITING} on worker@", '"discarded": 0'),
    ("discard flow.three --yes", 0, "Discarded 0", '"without_remote_control": {}'),
    ("requeue", 0, "Requeued 0", None),
    ("pause flow.locked", 0, "but no worker was checked", None),
    ("resume flow.locked", 0, "Resumed all", None),
    ("pause {key}", 0, "still held by task holder", None),
    ("resume {key}", 0, "Resumed", None),
    ("limit flow.three 2 --for 1m", 0, "but no worker was checked", None),
    ("limit flow.three --reset", 0, "Removed the override", None),
    ("release holder --yes", 1, "is renewing the lock", None),
    ("release of-first --yes", 1, "--force", None),
    ("release of-running --yes", 1, "--force", None),
    ("release of-delayed --yes", 1, "--force", None),
]


def on_sqs(request, name, suffix="", predefined=False):
    sqs = request.getfixturevalue("sqs")
    queue = sqs.create(name + suffix)
    settings, before = sqs.settings(queue, predefined), sqs.queues()
    # Only the requests of the commands are counted.
    own = {"broker_url": settings["broker_url"]}
    yield {**settings, "broker_url": sqs.caller_url}, own
    assert (sqs.queues(), {*sqs.requests(queue)} - {"GetQueueAttributes"}) == (before, set())


def on_sqlalchemy(request, _):
    folder = request.getfixturevalue("tmp_path")
    # The commands get a database that would come into being if they connected.
    yield tuple({"broker_url": f"sqla+sqlite:///{folder}/{each}"} for each in ("used", "unused"))
    assert not (folder / "unused").exists()


def on_filesystem(request, _):
    folder = request.getfixturevalue("tmp_path")
    options = dict.fromkeys(("data_folder_in", "data_folder_out", "control_folder"), str(folder))
    yield {"broker_url": "filesystem://localhost", "broker_transport_options": options, **OFF}, {}
    assert not list(folder.glob("*pidbox*"))


def on_redis(request, _):
    server = request.getfixturevalue("broker_server")
    with server.client() as client, closing(client.pubsub()) as listener:
        listener.psubscribe("*pidbox*")
        assert listener.get_message(timeout=DEADLINE)["type"] == "psubscribe"
        yield {"broker_url": server.url(), **OFF}, {}
        assert (listener.get_message(), client.keys("*pidbox*")) == (None, [])


def on_rabbitmq(request, name):
    settings = {"broker_url": request.getfixturevalue("rabbitmq").url, "control_exchange": name}
    yield {**settings, **OFF}, {}
    with request.getfixturevalue("new_app")(**settings).connection() as connection:
        with pytest.raises(NotFound):
            connection.channel().exchange_declare(f"{name}.pidbox", "fanout", passive=True)
        with pytest.raises(NotFound):
            connection.channel().queue_declare(f"spare-{name}", passive=True)


#: Each yields the settings of workers and callers, and what differs for the commands. Afterwards,
#: it checks that the commands have left no trace in the broker.
BROKERS = {
    "redis": on_redis,
    "rabbitmq": on_rabbitmq,
    "sqs": on_sqs,
    "sqs fifo predefined": partial(on_sqs, suffix=".fifo", predefined=True),
    "sqlalchemy": on_sqlalchemy,
    "filesystem": on_filesystem,
}


class Fleet:
    """One queue, with an app for its callers and one for the commands."""

    def __init__(self, name, settings, of_commands, new_app, start_worker):
        self.label, self._start_worker = name, start_worker
        self.settings = {
            "task_default_queue": name,
            "singleton_key_prefix": f"{name}:",
            "singleton_lock_ttl": SHORT_TTL,
            "task_time_limit": 10 * DEADLINE,
            "task_reject_on_worker_lost": True,
            "task_routes": {"flow.three": {"queue": f"spare-{name}"}},  # nobody declares it
            "include": [],
            **settings,
        }
        self.caller = add_tasks(new_app(**self.settings))
        self._new_app = partial(new_app, **self.settings | of_commands)
        self.app = self.new_app()
        self.key = self.app.tasks["flow.locked"].lock(name).key

    def use_ttl(self, seconds):
        """For the commands, and for workers that start from now on."""
        self.settings["singleton_lock_ttl"] = seconds
        self.app = self.new_app(singleton_lock_ttl=seconds)

    def new_app(self, **settings):
        """An app for the commands, without the tasks that share a lock name with those in use."""
        app = add_tasks(self._new_app(**settings))
        for name in {*app.tasks} - {"flow.locked", "flow.wait", "flow.three", "flow.plain"}:
            app.tasks.unregister(name)
        return app

    def start(self):
        return self._start_worker(app_module="workflow_app", concurrency=4, **self.settings)

    def send(self, task, *args, **options):
        if self.settings["task_default_queue"].endswith(".fifo"):
            options["MessageGroupId"] = uuid4().hex
        return self.caller.tasks[task].apply_async(args, **options)

    def fill_line(self, history, count):
        self.send("flow.locked", self.label, self.label, task_id="holder")
        history.wait_for_starts(self.label)
        results = [self.send("flow.locked", self.label) for _ in range(count)]
        wait_until(lambda: locks(self.app).status(self.key).waiting == count, "all are in line")
        return results

    def run(self, command, app=None):
        context = CLIContext(app or self.app, no_color=True, workdir=None, quiet=False)
        result = CliRunner().invoke(singleton, shlex.split(command), obj=context)
        if not isinstance(result.exception, (SystemExit, type(None))):
            raise result.exception
        return result.exit_code, result.output


@pytest.fixture
def fleet(request, new_app, start_worker):
    name = f"unasked-{uuid4().hex[:12]}"
    for settings, of_commands in BROKERS[getattr(request, "param", "redis")](request, name):
        yield Fleet(name, settings, of_commands, new_app, start_worker)
        open_gate(name)


@pytest.mark.parametrize(
    "fleet",
    [pytest.param(each, marks=[pytest.mark.matrix] * (each != "redis")) for each in BROKERS],
    indirect=True,
)
def test_each_command_tells_the_living_from_the_dead_by_their_renewals(fleet, history):
    # Given a run with a line behind it, and workflows whose first run or step runs, or whose step
    # waits for its countdown
    fleet.use_ttl(LONGER_TTL)
    worker, label = fleet.start(), fleet.label
    fleet.fill_line(history, WAITING)
    fleet.send("flow.wait", f"first-{label}", None, label, task_id="of-first")
    for kind, options in ("running", {}), ("delayed", {"countdown": 5 * DEADLINE}):
        name = f"{kind}-{label}"
        step = fleet.caller.signature("flow.plain", (name, label), task_id=name, **options)
        before = fleet.caller.signature("flow.plain", (f"before-{name}",))
        steps = before | step.set(immutable=True) | before.clone().set(immutable=True)
        fleet.send("flow.wait", name, steps, task_id=f"of-{kind}")
    history.wait_for_starts(f"first-{label}-first", f"running-{label}", count=2)
    history.wait_for_ends(f"before-delayed-{label}")
    wait_until(lambda: "0 running, 1 queued" in fleet.run("list")[1], "the last step is queued")
    names = {
        "label": label,
        "worker": worker.hostname(),
        "key": fleet.key,
        "waiter": locks(fleet.app).line(fleet.key)[0].task_id,
    }
    time.sleep(LONGER_TTL / 2)  # by now, whatever is not renewed looks dead

    # Then no command doubts them, and each says what it has not checked
    for command, code, in_text, in_json in COMMANDS:
        ended, text = fleet.run(command.format(**names))
        assert (ended, in_text in text, DOUBT.search(text)) == (code, True, None), (command, text)
        if in_json:
            assert "remote control" in text, (command, text)
            ended, text = fleet.run(f"{command.format(**names)} --json")
            assert (ended, in_json in text) == (code, True), (command, text)
            assert text == "[]\n" or '"not_checked": [' in text, (command, text)
    with pytest.raises(ConfigurationError, match="remote control"):
        locks(fleet.app).discard(fleet.key)

    # When the worker is killed, the commands find that out, and release what it had
    worker.kill()
    wait_until(lambda: "dead" in fleet.run("list --task flow.locked")[1], "the holder is dead")
    (code, text), why = fleet.run("doctor"), fleet.run("why holder --json")[1]
    assert (code, "stopped renewing" in text, json.loads(why)["is_alive"]) == (1, True, False)
    dead = "list --state dead --task flow.wait --json"
    wait_until(lambda: "of-running" in fleet.run(dead)[1], "the workflow is dead")
    assert fleet.run("release of-running --yes")[0] == 0


def test_release_watches_the_renewals_and_does_not_trust_its_own_ttl(fleet, history):
    worker, label = fleet.start(), fleet.label
    fleet.fill_line(history, 0)
    fleet.send("flow.wait", f"first-{label}", None, label, task_id="of-first")
    step = fleet.caller.signature("flow.plain", (f"step-{label}", label), immutable=True)
    fleet.send("flow.wait", f"running-{label}", step, task_id="of-running")
    history.wait_for_starts(f"first-{label}-first", f"step-{label}", count=2)

    for holder, factor, said in (
        ("holder", 10, "renewing the lock, so the task is still running"),
        ("of-first", 10, "It is renewing its lock"),
        ("of-running", 0.1, "its remaining steps will fail"),
    ):
        mistaken = fleet.new_app(singleton_lock_ttl=max(1, factor * SHORT_TTL))
        time.sleep(0.5)  # longer than the shortest of these ttls allows between two renewals
        code, text = fleet.run(f"release {holder} --yes", mistaken)
        assert (code, said in text) == (1, True), text

    worker.kill()
    code, text = fleet.run("release holder --yes")
    assert (code, "Released" in text) == (0, True), text


def test_why_reads_a_redis_queue_and_does_not_guess_who_consumes_it(fleet):
    code, text = fleet.run(f"why {fleet.send('flow.locked', fleet.label).id}")

    assert (code, "is waiting in the queue" in text, DOUBT.search(text)) == (0, True, None)


@pytest.mark.matrix
@pytest.mark.parametrize("fleet", ["redis", "rabbitmq"], indirect=True)
def test_discard_ends_the_calls_in_a_backlog_and_names_those_that_stay(fleet, history):
    fleet.start()
    results = fleet.fill_line(history, 3 * LONGEST_LINE)
    wait_until(lambda: waiting_in_backlogs(fleet.app), "the line has a backlog")

    code, text = fleet.run("discard flow.locked --yes")
    open_gate(fleet.label)

    wait_until(lambda: all(each.ready() for each in results), "each has run, or was discarded")
    count = sum(each.state == "REVOKED" for each in results)
    assert (code, f"Discarded {count}\n" in text, "Cannot discard" in text) == (1, True, True), text
    assert 0 < count < len(results)


@pytest.mark.matrix
@pytest.mark.parametrize("trouble", ["none", "denied", "invalid queue"])
def test_doctor_reads_the_redrive_policy_or_says_why_it_could_not(sqs, new_app, trouble):
    name = sqs.create(f"unasked-{uuid4().hex[:12]}", max_receives=1)
    # kombu refuses to connect if a FIFO queue has the name of a standard one.
    invalid = {"predefined_queues": {name: {"url": sqs.url(f"{name}.fifo")}}}
    settings = sqs.settings(name, **invalid if trouble == "invalid queue" else {})
    fleet = Fleet(name, settings, {}, new_app, None)

    with sqs.denying("GetQueueAttributes" if trouble == "denied" else "", name):
        code, text = fleet.run("doctor --json")
        others = [fleet.run(each)[0] for each in ("discard flow.locked --yes", "requeue", "list")]

    where, said = {
        "none": ("concerns", "maxReceiveCount of 1"),
        "denied": ("not_checked", "the permission sqs:GetQueueAttributes"),
        "invalid queue": ("not_checked", "SQS failed"),
    }[trouble]
    assert (code, others) == (where == "concerns", [0, 0, 0])
    assert said in json.loads(text)[where][-1]


@pytest.mark.matrix
@pytest.mark.parametrize("predefined", [False, True])
def test_doctor_does_not_wait_for_an_sqs_that_is_silent(sqs, new_app, predefined):
    name = sqs.create(f"unasked-{uuid4().hex[:12]}")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"sqs://a:b@127.0.0.1:{silent.getsockname()[1]}"
        fleet = Fleet(name, sqs.settings(name, predefined), {"broker_url": url}, new_app, None)
        began = time.monotonic()

        code, text = fleet.run("doctor --json")

    assert time.monotonic() - began < 60, "boto3 waits a minute for each of several tries"
    assert (code, "timeout" in json.loads(text)["not_checked"][-1]) == (0, True)


@pytest.mark.matrix
def test_why_creates_no_queue_to_look_for_an_rpc_result(sqs, settings, new_app):
    name, before = f"unasked-{uuid4().hex[:12]}", sqs.queues()
    changes = {**settings, **sqs.settings(name), "result_backend": "rpc://", "include": []}
    with Celery(set_as_current=False, changes=changes) as app:
        code, _ = Fleet(name, {}, {}, new_app, None).run("why nobody", app)

    assert (code, sqs.queues()) == (1, before)
