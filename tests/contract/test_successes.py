"""With a key or a window, a body that has returned is not run again, whatever fails after it."""

from __future__ import annotations

import time
from contextlib import contextmanager
from itertools import count
from unittest.mock import Mock, patch

import django
import pytest
from celery import Task, _state, chord, group
from celery.backends.cache import CacheBackend
from celery.exceptions import BackendStoreError, SoftTimeLimitExceeded
from django.db import ConnectionHandler
from kombu import Producer
from kombu.exceptions import EncodeError, OperationalError

from celery_singleton_lock import DuplicateTaskError, SingletonTask
from celery_singleton_lock.body import patience
from celery_singleton_lock.body.run import Run
from support import django_settings
from support.waiting import DEADLINE

pytestmark = [pytest.mark.quick, pytest.mark.by_version]

CALL = "gig", "Bob's"
KEYED = {"lock_idempotency_key": "order"}
REMEMBERING = {"key": KEYED, "window": {"lock_duplicate_window": 1000}}
ALWAYS = float("inf")
#: How many publishes fail in a short outage: more than Celery tries by itself.
OUTAGE = 10


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(patience, "PAUSE", 0.01)


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr(patience, "KEEPS_TRYING", 0.5)


@pytest.fixture
def new_office(box_office):
    """Its task notes its hooks. It also has the plain tasks ``ship`` and ``alert``."""

    def new_office(**options):
        hooks = []
        names = []

        class Committing(SingletonTask):
            def on_success(self, *_):
                hooks.append("on_success")

            def on_failure(self, *_):
                hooks.append("on_failure")

            def after_return(self, status, *args):
                hooks.append(status)
                super().after_return(status, *args)

        def plain(task, *args):
            names.append(task.name)
            return task.name

        office = box_office(base=Committing, **options)
        office.app.set_current()  # as in a worker: Celery sends a nested chord with the current app
        office.hooks = hooks
        office.plain_runs = names
        for name in ("ship", "alert"):
            made = office.app.task(plain, name=name, base=Task, bind=True, shared=False, lazy=False)
            setattr(office, name, made)
        return office

    return new_office


@pytest.fixture(params=REMEMBERING)
def office(request, new_office):
    return new_office(**REMEMBERING[request.param])


@contextmanager
def failing(owner, name, error, times, after=0):
    """So many calls of a method raise this error."""
    method = getattr(owner, name)
    calls = count()

    def fail(*args, **kwargs):
        if after <= next(calls) < after + times:
            raise error
        return method(*args, **kwargs)

    with patch.object(owner, name, fail):
        yield


def backend_down(office, times=ALWAYS):
    return failing(office.buy.backend, "set", ConnectionError("down"), times)


def broker_down(times=ALWAYS, after=0):
    return failing(Producer, "publish", OperationalError("down"), times, after)


def repeat(office):
    result = office.buy.delay(*CALL)
    office.run_all()
    return result


def assert_done_once(office):
    assert office.hooks == ["on_success", "SUCCESS"]
    repeat(office)
    assert office.ran == ["Bob's"]


# --- the result ---


def test_the_result_is_stored_after_a_short_outage_while_the_lock_is_held(office):
    first = office.buy.delay(*CALL)
    holders = []

    def pause(_):
        holders.append(office.buy.holder(*CALL).task_id)

    with backend_down(office, times=3), patch.object(patience, "time", wraps=time) as clock:
        clock.sleep = pause
        office.run()

    assert (first.result, holders) == ("Bob's", [first.id] * 3)
    assert_done_once(office)


def test_a_connection_of_django_that_the_database_has_dropped_is_opened_again(
    office, monkeypatch, tmp_path
):
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", django_settings.__name__)
    django.setup()
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(tmp_path / "results")}
    connections = ConnectionHandler({"default": database})
    monkeypatch.setattr("django.db.connections", connections)
    connections["default"].ensure_connection()
    office.script = [lambda task: connections["default"].connection.close()]
    first = office.buy.delay(*CALL)
    store = office.buy.backend.set

    def store_in_database(key, value):
        connections["default"].cursor().execute("SELECT 1")
        store(key, value)

    with patch.object(office.buy.backend, "set", store_in_database):
        office.run()

    connections.close_all()
    assert first.state == "SUCCESS"


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize(
    "write",
    [Mock(side_effect=ConnectionError), lambda *_: [time.sleep(0.01) for _ in count()]],
    ids=["down", "hangs"],
)
def test_a_repeat_of_a_run_whose_result_was_never_stored_is_skipped(office, write, caplog):
    first = office.buy.delay(*CALL)

    with patch.object(office.buy.backend, "set", write):
        office.run()

    assert_done_once(office)
    error = repeat(office).result
    assert (type(error), error.task_id) == (DuplicateTaskError, first.id)
    assert f"buy[{first.id}] has done its work, but could not store its result" in caplog.text


def test_the_caller_learns_at_once_of_a_result_that_cannot_be_serialised(office):
    office.script = [lambda task: object()]
    first = office.buy.apply_async(CALL, link_error=office.alert.si())

    with patch.object(patience, "time", wraps=time) as clock:
        office.run_all()

    assert not clock.sleep.called
    assert isinstance(first.result, EncodeError)
    assert "has done its work" in str(first.result)
    assert office.plain_runs == []
    assert_done_once(office)


@pytest.mark.usefixtures("impatient")
def test_the_caller_learns_of_a_result_that_the_backend_refuses(office):
    office.script = [lambda task: "seat 7" * 1000]
    first = office.buy.delay(*CALL)
    store = office.buy.backend.set

    def store_small(key, value):
        if len(value) > 1000:
            raise ValueError("too large")
        store(key, value)

    with patch.object(office.buy.backend, "set", store_small):
        office.run()

    assert isinstance(first.result, BackendStoreError)
    assert_done_once(office)


def test_an_eager_run_whose_result_cannot_be_stored_has_succeeded_too(new_office):
    office = new_office(conf={"task_store_eager_result": True}, **KEYED)
    office.script = [lambda task: object()]

    assert office.buy.apply(CALL).successful()
    assert_done_once(office)


@pytest.mark.filterwarnings("ignore:Exception raised outside body")
def test_without_a_window_a_result_is_tried_once_as_for_a_plain_task(new_office):
    office = new_office()
    first = office.buy.delay(*CALL)

    with backend_down(office, times=1):
        office.run()

    assert first.state == "FAILURE"


@pytest.mark.filterwarnings("ignore:Exception raised outside body")
def test_an_error_in_on_success_does_not_undo_the_success(box_office):
    office = box_office(on_success=Mock(side_effect=OperationalError), **KEYED)

    assert [repeat(office).result for _ in range(2)] == ["Bob's"] * 2
    assert office.ran == ["Bob's"]


def test_a_coroutine_that_nobody_awaits_has_done_no_work(office):
    async def work(): ...

    coroutine = work()
    office.script = [lambda task: coroutine]

    assert [repeat(office).state for _ in range(2)] == ["FAILURE", "SUCCESS"]
    coroutine.close()


@pytest.mark.parametrize("set_by", ["app", "decorator", "assignment"])
def test_only_celerys_tracer_sees_a_stand_in_and_the_backend_is_not_changed(box_office, set_by):
    office = box_office(**KEYED)
    backend = office.app.backend if set_by == "app" else CacheBackend(office.app, backend="memory")
    seen = []
    options = {"backend": backend} if set_by == "decorator" else {}
    task = office.define("pay", on_success=lambda t, *_: seen.append(t.backend), **options, **KEYED)
    if set_by == "assignment":
        task.backend = backend
    office.script = [lambda task: seen.append(task.backend)]
    result = task.delay(*CALL)

    with failing(backend, "set", ConnectionError, times=2):
        before = dict(vars(backend))
        office.run()
        assert {name: vars(backend)[name] for name in before} == before

    assert (result.state, seen) == ("SUCCESS", [backend, backend])


@pytest.mark.parametrize(
    ("options", "of_call", "has_run_for", "seconds"),
    [
        ({}, {}, 5000, 30),
        ({"time_limit": 600}, {}, 0, 30),
        ({"time_limit": 600}, {}, 580, 15),
        ({"time_limit": 600}, {}, 596, 3),
        ({"conf": {"task_time_limit": 600}}, {}, 580, 15),
        ({"time_limit": 6000}, {"time_limit": 600}, 580, 15),
        ({"time_limit": 6000, "soft_time_limit": 600}, {}, 580, 15),
        ({"time_limit": 600, "soft_time_limit": 500}, {}, 580, 15),
    ],
)
def test_it_stops_trying_in_time_for_its_hooks(box_office, options, of_call, has_run_for, seconds):
    office = box_office(**options, **KEYED)
    found = []

    def body(task):
        run = Run.of(task)
        with patch.object(patience.time, "monotonic", return_value=run.began_at + has_run_for):
            found.append(patience.deadline(run) - run.began_at - has_run_for)

    office.script = [body]
    office.buy.apply_async(CALL, **of_call)
    office.run()

    assert found == [pytest.approx(seconds)]


def test_a_soft_time_limit_while_the_result_is_stored_does_not_fail_the_run(office):
    first = office.buy.delay(*CALL)

    with failing(office.buy.backend, "set", SoftTimeLimitExceeded, times=1):
        office.run()

    assert first.state == "SUCCESS"
    assert_done_once(office)


@pytest.mark.parametrize("server", ["results", "broker"])
def test_a_chord_gets_the_result_after_a_short_outage(office, server):
    result = chord([office.buy.s(*CALL), office.alert.s()], office.ship.s()).delay()
    order = office.take()
    office.run()

    with backend_down(office, times=3) if server == "results" else broker_down(OUTAGE):
        office.run(order)
    office.run_all()

    assert result.result == "ship"
    assert_done_once(office)


# --- the next steps ---


def as_links(office, count):
    links = [office.ship.s() for _ in range(count)]
    results = [link.freeze() for link in links]
    office.buy.apply_async(CALL, link=links, link_error=office.alert.si())
    return results


def as_chain(office, *steps):
    canvas = office.buy.s(*CALL).set(link_error=office.alert.si())
    for step in steps:
        canvas |= step
    return [canvas.delay()]


#: How to send an order with its next steps, and how many of those there are.
FOLLOWED = {
    "link": (lambda office: as_links(office, 1), 1),
    "links": (lambda office: as_links(office, 2), 2),
    "chain": (lambda office: as_chain(office, office.ship.s(), office.ship.s()), 2),
    "chord": (
        lambda office: as_chain(office, group(office.ship.s(), office.ship.s()), office.ship.s()),
        3,
    ),
}


@pytest.mark.parametrize("after", [0, 1], ids=["at once", "after one message"])
@pytest.mark.parametrize("canvas", FOLLOWED)
def test_each_next_step_is_sent_once_after_a_short_outage_of_the_broker(office, canvas, after):
    send, steps = FOLLOWED[canvas]
    results = send(office)

    with broker_down(OUTAGE, after):
        office.run()
    office.run_all()

    assert {result.result for result in results} == {"ship"}
    assert office.plain_runs == ["ship"] * steps
    assert_done_once(office)


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("canvas", FOLLOWED)
def test_the_next_steps_fail_if_the_broker_stays_down_but_the_run_does_not(office, canvas):
    results = FOLLOWED[canvas][0](office)

    with broker_down():
        first = office.run()

    assert office.buy.AsyncResult(first.id).result == "Bob's"
    assert {result.state for result in results} == {"FAILURE"}
    assert_done_once(office)


@pytest.mark.parametrize("canvas", FOLLOWED)
def test_the_errback_is_called_if_the_next_step_cannot_be_given_the_result(office, canvas):
    office.script = [lambda task: object()]
    results = FOLLOWED[canvas][0](office)

    office.run_all()

    assert {type(result.result) for result in results} == {EncodeError}
    assert office.plain_runs == ["alert"]
    assert_done_once(office)


def test_the_next_step_fails_once_the_result_backend_is_back_too(office):
    (result,) = as_chain(office, office.ship.s())

    with failing(Producer, "publish", KeyError, ALWAYS), backend_down(office, times=3):
        office.run()

    assert result.state == "FAILURE"


@pytest.mark.parametrize("shape", ["task", "tasks", "group", "group and task", "chain"])
def test_links_are_sent_as_those_of_a_plain_task_and_hooks_see_them(box_office, monkeypatch, shape):
    seen = []
    office = box_office(on_success=lambda t, *_: seen.append(t.request.callbacks), **KEYED)
    monkeypatch.setattr(_state._tls, "current_app", office.app)  # as in a worker
    plain = office.define("plain", base=Task, on_success=type(office.buy).on_success)
    step = plain.s("step")
    both = group(step, step).set(countdown=60)
    links = {"task": [step], "tasks": [step, step], "group": [both], "chain": [step | step]}

    def send(task):
        task.apply_async(CALL, link=links.get(shape, [both, step]), priority=3)
        run = office.run()
        messages = [office.take() for _ in range(office.queued())]
        return [
            (m.payload[0], bool(m.headers["eta"]), bool(m.headers["group"]))
            for m in messages
            if m.headers["parent_id"] == m.headers["root_id"] == run.id
        ]

    assert send(office.buy) == send(plain) != []
    assert [link["task"] for link in seen[0]] == [link["task"] for link in seen[1]]


def test_a_step_that_needs_no_result_runs_although_that_cannot_be_stored(office):
    office.script = [lambda task: object()]
    (result,) = as_chain(office, office.ship.si(), office.ship.si())

    office.run()
    assert result.state == "PENDING"
    office.run_all()

    assert office.plain_runs == ["ship"] * 2
    assert_done_once(office)


# --- replace() ---

#: The replacement that has this task in it, beside the plain task ``ship``.
REPLACEMENTS = {
    "task": lambda it, ship: it,
    "chain": lambda it, ship: ship.si() | it,
    "group": lambda it, ship: group(each for each in (ship.si(), it)),
    "header": lambda it, ship: chord([it], ship.si()),
    "callback": lambda it, ship: chord([ship.si()], it),
    "nested": lambda it, ship: ship.si() | group(ship.si(), ship.si() | it) | ship.si(),
}


def send_three_times(office, replacement):
    results = []
    for _ in range(3):
        office.script = [lambda task: task.replace(replacement())]
        results.append(repeat(office))
    return results


@pytest.mark.parametrize("shape", REPLACEMENTS)
def test_replace_is_the_success_of_a_keyed_task(new_office, shape):
    office = new_office(**KEYED)

    first, *repeats = send_three_times(
        office, lambda: REPLACEMENTS[shape](office.alert.si(), office.ship)
    )

    assert (office.ran, office.plain_runs.count("alert")) == (["Bob's"], 1)
    assert first.state == "SUCCESS"
    assert [each.get(timeout=DEADLINE) for each in repeats] == [first.result] * 2


@pytest.mark.parametrize("shape", REPLACEMENTS)
def test_a_keyed_task_in_the_replacement_decides_instead(new_office, shape):
    office = new_office(**KEYED)
    pay = office.define("pay", **KEYED)

    send_three_times(office, lambda: REPLACEMENTS[shape](pay.si("gig", "payment"), office.ship))

    assert (office.ran.count("Bob's"), office.ran.count("payment")) == (3, 1)


@pytest.mark.parametrize("is_eager", [False, True])
def test_the_work_is_not_repeated_if_the_replacement_fails(new_office, is_eager):
    office = new_office(**KEYED)

    @office.app.task(shared=False, lazy=False)
    def ship():
        raise ConnectionError

    office.script = [lambda task: task.replace(ship.si())]

    first = office.buy.apply(CALL) if is_eager else repeat(office)

    assert first.state == "FAILURE"
    assert isinstance(repeat(office).result, DuplicateTaskError)
    assert office.ran == ["Bob's"]


def test_neither_a_repeat_nor_a_copy_disturbs_a_replacement_that_is_still_queued(new_office):
    office = new_office(acks_late=True, **KEYED)
    office.script = [lambda task: task.replace(office.ship.si())]
    first = office.buy.delay(*CALL)
    message = office.run().message
    replacement = office.take()

    office.redeliver(message)
    repeat(office)
    assert first.state == "PENDING"
    office.run(replacement)

    assert (office.ran, first.result) == (["Bob's"], "ship")


@pytest.mark.parametrize("has_key", [False, True])
def test_replace_waits_out_a_short_outage_of_the_broker(new_office, has_key):
    office = new_office(**KEYED)
    replacement = office.define("pay", **KEYED).si("gig", "ship") if has_key else office.ship.si()
    office.script = [lambda task: task.replace(replacement)]
    first = office.buy.delay(*CALL)

    with broker_down(OUTAGE):
        office.run()
    office.run_all()

    assert first.result == "ship"


@pytest.mark.usefixtures("impatient")
def test_a_repeat_runs_if_the_replacement_was_never_sent(new_office):
    office = new_office(**KEYED)
    office.script = [lambda task: task.replace(office.ship.si())]
    first = office.buy.delay(*CALL)

    with broker_down():
        office.run()

    assert (first.state, repeat(office).result) == ("FAILURE", "Bob's")
