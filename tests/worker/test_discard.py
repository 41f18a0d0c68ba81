"""An operator sees a long line with its backlog, and discards or requeues it."""

from __future__ import annotations

import json
import math
from collections import Counter
from contextlib import ExitStack, closing
from uuid import uuid4

import pytest
from celery import chord, group
from celery.bin.base import CLIContext
from celery.exceptions import ChordError, TaskRevokedError
from click.testing import CliRunner

from asking import command
from celery_singleton_lock import ConfigurationError, StoreError, locks, prometheus
from celery_singleton_lock.cli import discarding, singleton
from celery_singleton_lock.discarding import Discard
from celery_singleton_lock.worker.backlog import broker_of, survey
from celery_singleton_lock.worker.waiting.overflow import LONGEST_LINE
from discard_app import add_tasks
from fault_proxy import FaultProxy
from long_lines import most_passed
from one_queue import needs_quorum_queues
from released import LAST_OF_0_1, unpack
from waiting import DEADLINE, wait_until
from worker_app import open_gate

#: Calls that wait: more than a worker parks, and than one step moves.
MANY = 280
#: Seconds in which a worker answers, even on a busy machine.
ANSWERS_IN = 5.0
#: For commands while no worker runs, and while one does.
QUICK, PATIENT = ("--timeout", "0.3"), ("--timeout", str(ANSWERS_IN))
only_redis = pytest.mark.parametrize("fleet", ["redis"], indirect=True)


class Fleet:
    """One queue, its workers, and an app that is both their caller and the operator's."""

    def __init__(self, settings, new_app, start_worker):
        self.settings, self._start_worker = settings, start_worker
        self.app = add_tasks(new_app(**settings))
        self.app.set_current()
        self.queue, self.locks = settings["task_default_queue"], locks(self.app)
        self.is_redis = settings["broker_url"].startswith("redis")
        self.export, self.read, self.write, self.after = (
            self.app.tasks[f"long.{name}"] for name in ("export", "read", "write", "after")
        )

    def start(self, **options):
        options = {"pool": "threads", "concurrency": 3, "include": None, **self.settings, **options}
        return self._start_worker(app_module="discard_app", **options)

    def run(self, *words, answer=None):
        context = CLIContext(self.app, no_color=True, workdir=None, quiet=False)
        result = CliRunner().invoke(singleton, words, obj=context, input=answer)
        if not isinstance(result.exception, (SystemExit, type(None))):
            raise result.exception
        return result.exit_code, result.output

    def wait_for_line(self, key, count):
        wait_until(lambda: self.locks.status(key).waiting == count, f"{count} wait")

    def only_backlog(self, label):
        """The results of calls that wait in a backlog, with no worker and nothing in the store."""
        key = self.export.lock(label).key
        self.locks.pause(key, 600)
        worker = self.start()
        results = [self.export.delay(label, n) for n in range(MANY)]
        self.wait_for_line(key, MANY)
        # Otherwise, the worker would move so small a backlog to its queue when it stops.
        command(self.app, worker.hostname(), "cancel_consumer", queue=self.queue)
        wait_until(lambda: self.queued() >= LONGEST_LINE, "the parked calls are in their queue")
        worker.container.kill("SIGTERM")
        worker.container.wait_for_exit()
        wait_until(lambda: self.queued() + self.in_backlog() == MANY, "all are in the broker")
        self.locks.resume(key)
        self.wait_for_line(key, self.in_backlog())
        # Not always the first calls: one that was requeued from a slot may have been overtaken.
        with self.app.connection() as connection:
            get = connection.default_channel.basic_get
            in_queue = {get(self.queue).headers["id"] for _ in range(self.queued())}
        wait_until(lambda: self.queued() == len(in_queue), "they are back in the queue")
        return [each for each in results if each.id not in in_queue]

    def in_backlog(self):
        return sum(survey.waiting_in_backlogs(self.app).values())

    def queued(self):
        with (
            self.app.connection() as connection,
            closing(broker_of(self.app, connection)) as broker,
        ):
            return broker.length(self.queue)

    def states(self, results):
        return Counter(self.app.backend.get_state(each.id) for each in results)

    def gauge(self, name):
        samples = (s for each in prometheus._Watch(self.app).collect() for s in each.samples)
        return sum(each.value for each in samples if each.name == f"celery_singleton_{name}")


@pytest.fixture(
    params=[
        "redis",
        pytest.param("direct", marks=pytest.mark.matrix),
        pytest.param("quorum", marks=[pytest.mark.matrix, needs_quorum_queues]),
    ]
)
def fleet(request, new_app, start_worker, monkeypatch):
    # Otherwise, what a command prints would depend on how busy the machine is.
    monkeypatch.setattr(discarding, "PROGRESS_EVERY", math.inf)
    name = uuid4().hex
    settings = {"task_default_queue": name, "singleton_key_prefix": f"{name}:"}
    settings |= {"control_exchange": name, "accept_content": ["json"]}
    if request.param == "redis":
        settings["broker_url"] = request.getfixturevalue("settings")["broker_url"]
        settings["broker_transport_options"] = {"global_keyprefix": f"{name}:"}
    else:
        settings["broker_url"] = request.getfixturevalue("rabbitmq").url
        settings |= {"broker_kind": request.param, "broker_name": name}
    return Fleet(settings, new_app, start_worker)


@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_discard_ends_what_waits_for_a_lock_and_nothing_else(fleet, history, new_label, pool):
    # Given two locks with running bodies, of which one has a long line
    worker, label, other = fleet.start(pool=pool, concurrency=5), new_label(), new_label()
    key = fleet.export.lock(label).key
    kept = [fleet.export.delay(each) for each in (label, label, other, other)]
    history.wait_for_starts(label, other, count=4)
    kept.append(fleet.export.delay(other))
    waiting = [fleet.export.delay(label, n) for n in range(MANY)]
    fleet.wait_for_line(key, MANY)
    assert fleet.in_backlog()
    assert (fleet.gauge("waiting"), fleet.gauge("runnable")) == (MANY + 1, 4)

    # When nobody answers the question, nothing happens
    code, said = fleet.run("discard", key, *PATIENT, answer="")
    assert (code, fleet.states(waiting)) == (1, {"PENDING": MANY})
    assert f": {MANY} (" in said
    assert f"on {worker.hostname()}" in said

    # When the operator agrees, those calls are revoked
    code, said = fleet.run("discard", key, *PATIENT, answer="y\n")
    assert (code, said.splitlines()[-1]) == (0, f"Discarded {MANY}")
    assert fleet.states(waiting) == {"REVOKED": MANY}

    # Then the others end well, the lock works, and no discarded call comes back
    open_gate(label, other)
    kept.append(fleet.export.delay(label))
    assert [each.get(DEADLINE) for each in kept] == [each.id for each in kept]
    worker.container.kill("SIGTERM")
    worker.container.wait_for_exit()
    assert (fleet.queued(), fleet.in_backlog(), len(history.runs(label))) == (0, 0, 3)


def test_each_call_runs_or_is_revoked_if_the_line_moves_meanwhile(fleet, history, label):
    fleet.start()
    key = fleet.export.lock(label).key
    fleet.locks.pause(key, 600)
    results = [fleet.export.delay(label, n) for n in range(MANY)]
    fleet.wait_for_line(key, MANY)
    assert fleet.gauge("runnable") == 0
    open_gate(label)

    with (
        fleet.app.connection() as broker,
        closing(Discard(fleet.app, broker, key, ANSWERS_IN)) as discard,
    ):
        fleet.locks.resume(key)
        count = sum(discard.run())

    wait_until(lambda: "PENDING" not in fleet.states(results), "all have ended")
    assert count
    assert fleet.states(results) == Counter(REVOKED=count, SUCCESS=MANY - count)
    assert len(history.runs(label)) == MANY - count


def test_canvases_end_and_reservations_are_freed(fleet, history, label):
    def send_canvases():
        read, after = fleet.read.si(label), fleet.after.si()
        return [
            (read.clone() | after.clone() | after.clone()).delay(),
            (read.clone() | group(after.clone(), after.clone())).delay(),
            chord([read.clone(), after.clone()], after.clone() | after.clone()).delay(),
        ]

    # Given canvases that are parked, and others in the backlog
    fleet.start()
    holder = fleet.read.delay(label)
    history.wait_for_starts(label)
    results = [fleet.write.delay(label), *send_canvases()]
    plain = [fleet.read.delay(label) for _ in range(100)]
    results += send_canvases()
    fleet.wait_for_line(fleet.read.lock(label).key, len(results) + len(plain))

    # When one of two tasks with that lock name is named, nothing happens
    with pytest.raises(ConfigurationError, match=r"pass their lock name: long\.disk"):
        fleet.locks.discard(fleet.read)
    code, said = fleet.run("discard", "read", "--yes")
    assert (code, "long.read, long.write" in said) == (1, True)

    # When the lock name is given, no caller waits, and the next call is no duplicate
    assert fleet.locks.discard("long.disk", timeout=ANSWERS_IN) == len(results) + len(plain)
    for result in results:
        with pytest.raises((TaskRevokedError, ChordError)):
            result.get(DEADLINE)
    wait_until(lambda: not fleet.write.delay(label).is_duplicate, "the reservation is freed")
    assert not holder.ready()


def test_a_reservation_of_a_call_in_a_backlog_is_freed(fleet, history, label):
    fleet.start()
    fleet.read.delay(label)
    history.wait_for_starts(label)
    for _ in range(100):
        fleet.read.delay(label)
    reserved = fleet.write.delay(label)
    fleet.wait_for_line(fleet.read.lock(label).key, 101)
    assert fleet.write.delay(label).is_duplicate
    if fleet.is_redis:
        assert "in a backlog" in fleet.run("why", reserved.id)[1]

    fleet.locks.discard("long.disk", timeout=ANSWERS_IN)

    assert not fleet.write.delay(label).is_duplicate


def test_a_backlog_is_seen_and_discarded_without_a_worker(fleet, label):
    results = fleet.only_backlog(label)
    key, count = fleet.export.lock(label).key, len(results)

    assert [(each.key, each.waiting) for each in fleet.locks] == [(key, count)]
    assert (fleet.gauge("waiting"), fleet.gauge("runnable")) == (count, 2)
    assert [each["waiting"] for each in json.loads(fleet.run("list", "--json")[1])] == [count]
    assert f"{count} tasks are waiting" in fleet.run("holder", "export", f'"{label}"', *QUICK)[1]
    assert f"{count} tasks are waiting" in fleet.run("why", "export", *QUICK)[1]
    said = fleet.run("why", results[100].id, *QUICK)[1]
    if fleet.is_redis:
        assert f"in a backlog of the queue {fleet.queue}\n  100 calls ahead of it" in said
    else:
        assert "may also be waiting in a backlog" in said
    fleet.locks.pause(fleet.export, 600)
    assert (fleet.gauge("waiting"), fleet.gauge("runnable")) == (count, 0)

    code, said = fleet.run("discard", "export", "--yes", "--json", *QUICK)

    answer = json.loads(said)
    assert (code, answer["discarded"]) == (0, count)
    assert answer["left"]["in_queues"] == {fleet.queue: MANY - count}
    assert fleet.states(results) == {"REVOKED": count}
    assert fleet.in_backlog() == 0


def test_a_discard_that_cannot_go_on_leaves_the_other_calls_in_line(fleet, label, monkeypatch):
    results = fleet.only_backlog(label)
    backend = type(fleet.app.backend)
    errors, mark = (
        {results[10].id: OSError, results[20].id: KeyboardInterrupt},
        backend.mark_as_revoked,
    )

    def mark_or_fail(self, task_id, *args):
        if task_id in errors:
            raise errors.pop(task_id)
        mark(self, task_id, *args)

    monkeypatch.setattr(backend, "mark_as_revoked", mark_or_fail)
    for accepted, error, ended in [
        (["text/plain"], ConfigurationError, 0),
        (["json"], StoreError, 10),
        (["json"], KeyboardInterrupt, 20),
    ]:
        fleet.app.conf.accept_content = accepted
        with pytest.raises(error):
            fleet.locks.discard(fleet.export, timeout=0.1)
        fleet.wait_for_line(fleet.export.lock(label).key, len(results) - ended)
        assert fleet.states(results)["REVOKED"] == ended

    assert fleet.locks.discard(fleet.export, timeout=0.1) == len(results) - 20


def test_requeue_moves_a_backlog_to_its_queue_in_order(fleet, label):
    results = fleet.only_backlog(label)

    assert fleet.run("requeue", *QUICK) == (0, f"Requeued {len(results)}\n")

    assert fleet.in_backlog() == 0
    with fleet.app.connection() as connection:
        get = connection.default_channel.basic_get
        ids = [get(fleet.queue, no_ack=True).headers["id"] for _ in range(MANY)]
    sent, requeued = [each.id for each in results], ids[-len(results) :]
    assert sorted(requeued) == sorted(sent)
    assert most_passed(sent, requeued) <= (0 if fleet.is_redis else 50)  # as they went in
    assert fleet.queued() == 0


@only_redis
def test_a_long_command_says_how_far_it_has_got(fleet, label, monkeypatch):
    count = len(fleet.only_backlog(label))
    monkeypatch.setattr(discarding, "PROGRESS_EVERY", 0)
    monkeypatch.setattr(discarding, "MOVED_AT_ONCE", 100)

    said = fleet.run("requeue", *QUICK)[1].splitlines()

    assert said == [f"Requeued 100 of {count}", f"Requeued 200 of {count}", f"Requeued {count}"]


def test_the_backlog_of_a_queue_that_the_settings_lack_is_found_by_its_name(fleet, new_app, label):
    results = fleet.only_backlog(label)
    fleet.app = new_app(**{**fleet.settings, "task_default_queue": "other"})

    said = fleet.run("list", "--json", "--queues", fleet.queue)[1]

    assert [each["waiting"] for each in json.loads(said)] == [len(results)]


def test_requeue_ends_and_names_a_worker_that_moves_the_calls_back(fleet, label):
    worker, key = fleet.start(), fleet.export.lock(label).key
    fleet.locks.pause(key, 600)
    for _ in range(100):
        fleet.export.delay(label)
    fleet.wait_for_line(key, 100)

    code, said = fleet.run("requeue", *PATIENT)

    assert code == 1
    assert f"still running: {worker.hostname()}\n" in said
    fleet.wait_for_line(key, 100)


@only_redis
def test_a_worker_keeps_a_call_whose_result_it_cannot_store(fleet, label):
    key = fleet.export.lock(label).key
    with ExitStack() as stack:
        proxy = FaultProxy(fleet.app.connection().port)
        stack.callback(proxy.stop)
        fleet.start(result_backend=proxy.url(1))
        fleet.locks.pause(key, 600)
        results = [fleet.export.delay(label) for _ in range(3)]
        fleet.wait_for_line(key, 3)
        proxy.answer("ERR full")

        code, said = fleet.run("discard", key, "--yes", *PATIENT)
        assert (code, "could not discard a call" in said) == (69, True)

        proxy.heal()
        open_gate(label)
        fleet.locks.resume(key)
        assert [each.get(DEADLINE) for each in results] == [each.id for each in results]


@only_redis
def test_discard_names_a_worker_of_an_earlier_release(fleet, history, label, tmp_path):
    worker = fleet.start(release=unpack(LAST_OF_0_1, tmp_path))
    results = [fleet.read.delay(label) for _ in range(3)]
    fleet.wait_for_line(fleet.read.lock(label).key, 2)

    code, said = fleet.run("discard", "long.disk", "--yes", *PATIENT)

    assert code == 1
    assert f"{worker.hostname()}, which runs an earlier release" in said
    assert fleet.states(results) == {"PENDING": 3}


@pytest.mark.parametrize("fault", ["refuse", "freeze"])
def test_locks_are_listed_while_the_broker_is_down(fleet, new_app, monkeypatch, caplog, fault):
    monkeypatch.setattr(survey, "ANSWERS_IN", 0.2)
    key = fleet.export.lock("paused").key
    fleet.locks.pause(key, 60)
    port = int(fleet.app.connection().port)
    with ExitStack() as stack:
        proxy = FaultProxy(port)
        stack.callback(proxy.stop)
        url = fleet.settings["broker_url"].replace(f":{port}", f":{proxy.port}")
        getattr(proxy, fault)()
        cut_off = locks(new_app(**{**fleet.settings, "broker_url": url}))

        assert [each.key for each in cut_off] == [key]
        assert cut_off.status(key).pause

    assert caplog.text.count("calls waiting in backlogs are not counted") == 1
