"""From the publish of a delayed call, through the main process, to its run."""

from __future__ import annotations

import math
import time
from contextvars import ContextVar
from datetime import timedelta
from uuid import uuid4

import pytest
from celery import Celery, chain, group
from celery.app.trace import build_tracer
from celery.beat import ScheduleEntry, Scheduler

from celery_singleton_lock import ConfigurationError, SingletonTask, locks
from celery_singleton_lock.app.locks import AppLocks
from support.unit.messages import LATER, Hands
from support.waiting import DEADLINE

tenant = ContextVar("tenant", default="public")

LATE = {"acks_late": True, "reject_on_worker_lost": True, "shared": False}


class Index:
    """A debounced task, and a worker that runs a call only when it is told to."""

    def __init__(self, app, lock_args, **options):
        self.ran, self.hands = [], Hands(app)
        self.then = lambda task: None
        options = options or {"on_conflict": "debounce"}

        @app.task(base=SingletonTask, bind=True, lock_args=lock_args, **LATE, **options)
        def index(task, number):
            self.ran.append(number)
            self.then(task)

        self.task = index

    def publish(self, number, **options):
        self.task.apply_async((number,), **{"countdown": 60, **options})

    def receive(self):
        request = self.hands.request(self.hands.receive())
        self.finish_background_jobs()
        return request

    def call(self, number, **options):
        self.publish(number, **options)
        return self.receive()

    def finish_background_jobs(self):
        assert AppLocks.of(self.task.app).background.run(int).wait(DEADLINE)

    def run(self, *requests):
        trace = build_tracer(self.task.name, self.task, app=self.task.app)
        for request in requests:
            trace(
                request.id,
                request.args,
                request.kwargs,
                {**request.request_dict, **request._payload[2]},
            )
        return self.ran


@pytest.fixture
def app():
    app = Celery("shop", broker="memory://", backend="cache+memory://", set_as_current=False)
    app.conf.update(singleton_store_url="memory://", task_default_queue=uuid4().hex)
    yield app
    app.close()


@pytest.fixture
def task_options():
    """The options of ``index``, if a test has none of its own."""
    return {}


@pytest.fixture(params=[(), lambda number: tenant.get()], ids=["by name", "by a callable"])
def index(request, app, task_options):
    index = Index(app, request.param, **task_options)
    yield index
    index.hands.close()


@pytest.mark.parametrize("options", [{}, {"countdown": None, "eta": LATER}])
def test_only_the_newest_call_runs(index, options):
    calls = [index.call(number, **options) for number in range(5)]

    assert index.run(*calls) == [4]
    assert index.task.AsyncResult(calls[0].id).result.holder.task_id == calls[-1].id


@pytest.mark.parametrize(
    "newer", [{"expires": 600}, {"countdown": 600}, {"countdown": None}, {"retries": 1}]
)
def test_a_call_is_not_superseded_by_one_that_may_not_run_soon(index, newer):
    assert index.run(index.call(1), index.call(2, **newer)) == [1, 2]


@pytest.mark.parametrize("older", [{"countdown": None}, {"countdown": 0}, {"retries": 1}])
def test_a_call_that_its_caller_has_not_delayed_runs(index, older):
    assert index.run(index.call(1, **older), index.call(2)) == [1, 2]


def test_no_call_is_lost_if_the_publish_of_a_newer_one_fails(index, monkeypatch):
    def fail(*args, **kwargs):
        raise ConnectionError

    first = index.call(1)
    monkeypatch.setattr(index.task.app, "send_task", fail)
    with pytest.raises(ConnectionError):
        index.publish(2)

    assert index.run(first) == [1]


def test_only_the_newest_of_the_calls_held_up_by_a_pause_runs(index):
    locks(index.task.app).pause(index.task, 600)
    held_up = []
    for number in range(4):  # each is due before the next one comes
        assert index.run(index.call(number, countdown=0.5)) == []
        held_up.append(index.receive())

    locks(index.task.app).resume(index.task)

    assert index.run(*held_up) == [3]


def test_a_call_runs_if_the_newer_one_is_revoked(index):
    first, second = index.call(1), index.call(2)

    second.give_up()
    index.finish_background_jobs()

    assert index.run(first) == [1]


@pytest.mark.parametrize("index", [lambda number: tenant.get()], indirect=True)
def test_a_call_is_not_superseded_by_a_call_of_another_tenant(index):
    first = index.call(1)
    before = tenant.set("acme")
    index.publish(2)
    tenant.reset(before)  # the main process knows no tenant
    index.receive()

    assert index.run(first) == [1]


# --- lock_debounce ---

with_lock_debounce = pytest.mark.parametrize("task_options", [{"lock_debounce": 600}])


def assert_countdown(index, seconds, publish):
    """Assert that the next message is due so many seconds after a moment within ``publish()``."""
    before = time.time()
    publish()
    after, eta = time.time(), index.receive().eta

    assert before - 0.001 <= eta.timestamp() - seconds <= after + 0.001


def by_beat(task):
    entry = ScheduleEntry("tick", task.name, schedule=60, args=(1,), app=task.app)
    Scheduler(task.app, lazy=True).apply_async(entry, advance=False)


WAYS = {
    "delay": lambda task: task.delay(1),
    "None": lambda task: task.apply_async((1,), countdown=None, eta=None),
    "signature": lambda task: task.s(1).delay(),
    "signature by name": lambda task: task.app.signature(task.name, (1,)).delay(),
    "chain": lambda task: chain(task.si(1), task.si(2)).delay(),
    "group": lambda task: group([task.s(1)], app=task.app).delay(),
    "beat": by_beat,
}


@with_lock_debounce
@pytest.mark.parametrize("way", WAYS)
def test_lock_debounce_is_the_default_countdown(index, way, caplog):
    assert_countdown(index, 600, lambda: WAYS[way](index.task))
    assert not_debounced(caplog) == []


@with_lock_debounce
def test_a_burst_of_plain_calls_has_one_run(index):
    assert index.run(*[index.call(number, countdown=None) for number in range(5)]) == [4]


@with_lock_debounce
def test_an_explicit_countdown_or_eta_wins_over_lock_debounce(index):
    assert_countdown(index, 7, lambda: index.publish(1, countdown=7))
    assert index.call(2, countdown=None, eta=LATER).eta == LATER
    assert index.call(3, countdown=0).eta is None


@with_lock_debounce
def test_chain_steps_and_replacements_get_the_debounce_countdown_too(index):
    chain(index.task.si(1), index.task.si(2)).delay()
    first = index.receive()
    assert_countdown(index, 600, lambda: index.run(first))

    index.then = lambda task: task.replace(task.s(4))
    replaced = index.call(3, countdown=0)
    assert_countdown(index, 600, lambda: index.run(replaced))


@pytest.mark.parametrize("task_options", [{"lock_debounce": 600}, {}])
def test_a_retry_gets_no_countdown_and_no_warning(index, caplog):
    index.task.default_retry_delay = None
    index.then = lambda task: task.retry()

    index.run(index.call(1, countdown=0))

    retry = index.receive()
    assert (retry.request_dict["retries"], retry.eta) == (1, None)
    assert not_debounced(caplog) == []


@with_lock_debounce
def test_a_requeued_run_gets_no_new_countdown_and_no_warning(index, caplog):
    locks(index.task.app).pause(index.task, 600)
    index.run(index.call(1, countdown=0))

    assert index.receive().eta.timestamp() < time.time() + 60
    assert not_debounced(caplog) == []


@with_lock_debounce
def test_an_eager_call_runs_at_once(index):
    index.task.app.conf.task_always_eager = True

    assert [index.task.delay(number).state for number in (1, 2)] == ["SUCCESS"] * 2


@with_lock_debounce
def test_the_countdown_does_not_let_a_call_expire(index, caplog):
    later = index.task.app.now() + timedelta(hours=1)
    assert_countdown(index, 150, lambda: index.publish(1, countdown=None, expires=300))
    assert_countdown(index, 600, lambda: index.publish(2, countdown=None, expires=later))

    (line,) = not_debounced(caplog)
    assert line.endswith("Remove expires")


@pytest.mark.parametrize(
    ("task_options", "ran"),
    [
        ({"lock_debounce": 600}, [2]),
        ({"on_conflict": "debounce", "lock_debounce_max_wait": 1500}, [2]),
        ({"on_conflict": "debounce", "lock_debounce_max_wait": timedelta(seconds=700)}, [1, 2]),
    ],
)
def test_a_call_is_superseded_only_by_one_that_starts_within_the_max_wait(index, ran):
    assert index.run(index.call(1, countdown=600), index.call(2, countdown=600)) == ran


# --- calls that are not debounced ---


def not_debounced(caplog):
    return [line for line in caplog.messages if "is not debounced" in line]


def test_a_call_without_a_countdown_is_logged_once_for_each_task(index, caplog):
    other = bound(index.task.app, on_conflict="debounce")
    index.call(1, countdown=0), index.call(2), index.call(3, countdown=None, eta=LATER)
    assert not_debounced(caplog) == []

    for _ in range(2):
        index.call(4, countdown=None)
    other.delay(7, "text")

    assert [line.split()[4] for line in not_debounced(caplog)] == [index.task.name, other.name]
    assert "lock_debounce=5" in not_debounced(caplog)[0]


@pytest.mark.parametrize("task_options", [{"lock_debounce": 600}, {}])
@pytest.mark.parametrize("countdown", [None, 60])
def test_the_worker_logs_once_that_send_task_debounces_nothing(index, countdown, caplog):
    for number in (1, 2):
        index.task.app.send_task(index.task.name, (number,), countdown=countdown)

    assert index.run(index.receive(), index.receive()) == [1, 2]
    (line,) = not_debounced(caplog)
    assert "send_task" in line


# --- when the task is bound ---


def save(doc_id, text):
    """Has one argument that names the document, and one that changes."""


def tick():
    """Has no parameters."""


def take_any(*args, **kwargs):
    """Has no parameter that ``lock_args`` could name."""


def bound(app, body=save, **options):
    return app.task(base=SingletonTask, lazy=False, name=uuid4().hex, **{**LATE, **options})(body)


def test_lock_debounce_overrides_the_apps_conflict_policy(app):
    app.conf.singleton_on_conflict = "fail"

    assert bound(app, lock_args="doc_id", lock_debounce=5).on_conflict == "debounce"


@pytest.mark.parametrize(
    "other",
    [
        *({"on_conflict": policy} for policy in ("skip", "fail", "wait", "join", "rerun", print)),
        *({"lock_scope": scope} for scope in ("one_in_total", "one_queued_one_running")),
        *({"lock_limit": limit} for limit in (2, save)),
        {"lock_rate": "5/s", "lock_limit": math.inf},
        {"lock_rate": "5/s"},
    ],
    ids=lambda other: next(iter(other)),
)
def test_the_error_for_an_option_that_contradicts_lock_debounce_names_what_the_user_wrote(
    app, other
):
    with pytest.raises(ConfigurationError, match=r"lock_debounce=5 cannot .*Remove one") as caught:
        bound(app, lock_args="doc_id", lock_debounce=5, **other)

    assert next(iter(other)) in str(caught.value)
    assert ("on_conflict" in str(caught.value)) == ("on_conflict" in other)


def test_options_that_agree_with_lock_debounce_are_accepted(app):
    same = {"on_conflict": "debounce", "lock_scope": "one_running", "lock_limit": 1}

    assert bound(app, lock_args=(), lock_debounce=5, lock_min_hold_from_start=9, **same)
    assert bound(app, tick, lock_debounce=timedelta(minutes=1)).lock_debounce == 60


@pytest.mark.parametrize(("body", "lock_args"), [(save, ("doc_id",)), (take_any, ())])
def test_lock_debounce_requires_lock_args_and_the_error_suggests_a_working_line(
    app, body, lock_args
):
    with pytest.raises(ConfigurationError, match="needs lock_args") as caught:
        bound(app, body, lock_debounce=2.5)

    task = bound(app, body, **eval(f"dict({str(caught.value).splitlines()[2]})"))
    assert (task.lock_debounce, task.lock_args) == (2.5, lock_args)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"lock_debounce": 0}, "lock_debounce .* greater than 0"),
        ({"lock_debounce": "soon"}, "lock_debounce .* number of seconds"),
        ({"lock_debounce": 5, "lock_debounce_max_wait": 0}, "max_wait .* greater than 0"),
        ({"lock_debounce": 5, "lock_debounce_max_wait": 3}, "set lock_debounce_max_wait=20"),
        ({"lock_debounce": 5, "lock_debounce_max_wait": 9.9}, "at least twice"),
        ({"on_conflict": "rerun", "lock_debounce_max_wait": 60}, "Add lock_debounce"),
    ],
)
def test_invalid_debounce_times_are_refused(app, options, text):
    with pytest.raises(ConfigurationError, match=text):
        bound(app, lock_args="doc_id", **options)
