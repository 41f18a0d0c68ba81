"""Which call stops which, from the publish through the main process to the body."""

from __future__ import annotations

import logging
import signal
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import Context, ContextVar, copy_context
from itertools import product
from threading import Event, Lock, Thread
from uuid import uuid4

import pytest
from celery import Celery, _state, chord, states
from celery.app.trace import build_tracer
from celery.signals import before_task_publish
from celery.worker import state as worker_state

from celery_singleton_lock import (
    ConfigurationError,
    DuplicateTaskError,
    LeaseLostError,
    SingletonTask,
    StoreError,
    locks,
    outside_workflow,
)
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.features import interrupt
from celery_singleton_lock.features.workflow.request import StepRequest
from celery_singleton_lock.features.workflow.wrapping import wrap
from celery_singleton_lock.inspection.why import answers
from celery_singleton_lock.messages.headers import GENERATION
from celery_singleton_lock.testing import fresh_locks, held, lose, store_away
from support.unit.messages import Hands
from support.waiting import DEADLINE, wait_until

pytestmark = pytest.mark.by_version

tenant = ContextVar("tenant", default="public")

OPTIONS = {
    "base": SingletonTask,
    "on_conflict": "interrupt",
    "lock_args": (),
    "acks_late": True,
    "reject_on_worker_lost": True,
    "shared": False,
}


class Render:
    """A task whose body is a function of the test, and a worker that does only what it is told."""

    def __init__(self, app, name="render", **options):
        self.app, self.ran, self.hands, self.bodies = app, [], Hands(app), {}

        @app.task(name=name, bind=True, **{**OPTIONS, **options})
        def render(task, number):
            self.ran.append(number)
            return self.bodies.pop(number, int)()

        self.task = app.tasks[name]
        if self.task.lock_scope == "workflow":
            type(self.task).Request = StepRequest  # as a worker does

    def call(self, number, **options):
        self.publish(number, **options)
        return self.receive()

    def publish(self, number, **options):
        """As another caller does, even from within a body."""
        elsewhere = Context()
        elsewhere.run(tenant.set, tenant.get())
        elsewhere.run(self.task.apply_async, (number,), **options)

    def receive(self, message=None):
        request = self.hands.request(message or self.hands.receive())
        self.finish_background_jobs()
        return request

    def redeliver(self, request):
        request.message.delivery_info["redelivered"] = True
        return self.receive(request.message)

    def finish_background_jobs(self):
        assert AppLocks.of(self.app).background.run(int).wait(DEADLINE)

    def run(self, request, body=None):
        """Returns what the caller sees."""
        self.bodies.update({request.args[0]: body} if body else {})
        trace = build_tracer(self.task.name, self.task, app=self.app)
        trace(request.id, request.args, {}, {**request.request_dict, **request._payload[2]})
        return self.task.AsyncResult(request.id)

    def look(self):
        """Do what the watching thread does each second. In a body, this may raise."""
        thread = AppLocks.of(self.app).part(interrupt._watching_thread)
        key = self.task.lock(0).key
        answer, is_answered = Future(), Event()
        answer.set_running_or_notify_cancel()

        has_started = Lock()  # no error is raised within Thread.start()
        has_started.acquire()

        def ask():
            has_started.acquire()
            try:
                answer.set_result(thread.ask_now(key))
            except StoreError as error:
                answer.set_exception(error)
            is_answered.set()

        Thread(target=ask).start()
        has_started.release()
        assert is_answered.wait(DEADLINE)  # a body that waits for a future is not interrupted
        assert answer.result()

    def meanwhile(self, event):
        """A body during which this happens."""
        return lambda: (event(), self.look(), "finished")[-1]


@pytest.fixture(autouse=True)
def as_in_a_child(monkeypatch):
    """Celery has a handler for soft time limits there. No test may leave another one behind."""
    monkeypatch.setattr(interrupt, "POLL_INTERVAL", DEADLINE)
    before = signal.signal(signal.SIGUSR1, handler := lambda *_: pytest.fail("a soft time limit"))
    yield
    assert signal.signal(signal.SIGUSR1, before) is handler


@pytest.fixture
def app():
    app = Celery("shop", broker="memory://", backend="cache+memory://", set_as_current=False)
    app.conf.update(singleton_store_url="memory://", task_default_queue=uuid4().hex)
    yield app
    app.close()


@pytest.fixture
def options():
    return {}


@pytest.fixture
def render(app, options):
    render = Render(app, **options)
    yield render
    render.hands.close()


def in_us(seconds):
    return {"headers": {GENERATION: round((time.time() + seconds) * 1_000_000)}}


def spin():
    wait_until(lambda: False, "the body is interrupted")


@pytest.mark.parametrize(
    "options",
    [{}, {"lock_args": lambda number: tenant.get()}, {"on_lease_lost": "abort"}],
    ids=["by name", "by a callable", "beside abort"],
)
@pytest.mark.parametrize("ahead_by", [0, 3600], ids=["on time", "the first caller is ahead"])
def test_the_newest_call_stops_the_running_one_and_skips_those_in_between(render, ahead_by):
    calls = []
    body = render.meanwhile(lambda: calls.extend([render.call(2), render.call(3)]))

    first = render.run(render.call(1, **in_us(ahead_by)), body)
    second, third = map(render.run, calls)

    assert render.ran == [1, 3]
    assert [result.state for result in (first, second, third)] == ["REVOKED", "REVOKED", "SUCCESS"]
    assert first.result.holder.task_id == second.result.holder.task_id == third.id
    said = [answers.ended(result.state, result.result).text for result in (first, second)]
    assert said == [
        f"The task was interrupted by the newer task {third.id}",
        f"The task was skipped because the newer task {third.id} replaced it",
    ]


def test_a_worker_whose_clock_is_a_little_behind_does_not_swap_calls(render):
    older = render.call(1)
    AppLocks.of(render.app).shared.status.clock_ahead = -0.5
    newest = render.call(2)

    assert [render.run(call).state for call in (older, newest)] == ["REVOKED", "SUCCESS"]


def revoked_on_arrival(render):
    worker_state.revoked.add(task_id := uuid4().hex)
    render.call(2, task_id=task_id)


def revoked_later(render):
    render.call(2).give_up()
    render.finish_background_jobs()


def of_another_tenant(render):
    before = tenant.set("acme")
    render.task.delay(2)
    tenant.reset(before)  # the main process knows no tenant
    render.receive()


@pytest.mark.parametrize("options", [{"lock_args": lambda number: tenant.get()}], ids=[""])
@pytest.mark.parametrize(
    "event",
    [
        pytest.param(lambda render: render.run(render.call(2, expires=600)), id="may expire"),
        pytest.param(lambda render: render.call(2, retries=1, **in_us(-60)), id="older retry"),
        pytest.param(
            lambda render: render.redeliver(render.call(2, **in_us(-60))), id="older copy"
        ),
        revoked_on_arrival,
        revoked_later,
        of_another_tenant,
    ],
)
def test_expiring_older_revoked_and_other_tenants_calls_do_not_interrupt(render, event):
    assert render.run(render.call(1), render.meanwhile(lambda: event(render))).result == "finished"


def test_a_redelivered_copy_of_a_send_task_call_does_not_stop_its_own_run(render):
    """It looks newer each time. A body that outlasts the visibility timeout would never finish."""
    render.app.send_task("render", (1,))
    first = render.receive()

    assert render.run(first, render.meanwhile(lambda: render.redeliver(first))).result == "finished"


@pytest.mark.parametrize("options", [{}, {"lock_scope": "workflow"}], ids=["task", "workflow"])
@pytest.mark.parametrize("whole_task", [False, True], ids=["one lock", "the whole task"])
def test_a_call_stops_nothing_until_a_pause_is_over(render, whole_task):
    operator, paused = locks(render.app), render.task if whole_task else render.task.lock(0).key
    steps = []

    def body():
        operator.pause(paused, 3600)
        steps.append(render.call(2))
        render.look()
        steps.append("it has run on")
        operator.resume(paused)
        render.look()

    assert render.run(render.call(1), body).state == states.REVOKED
    assert steps[1:] == ["it has run on"]
    assert render.run(steps[0]).state == states.SUCCESS


@pytest.mark.parametrize("options", [{"lock_scope": "workflow"}], ids=["workflow"])
def test_a_call_without_a_slot_stops_the_old_workflow_when_the_pause_is_over(app, render):
    operator, key = locks(app), render.task.lock(0).key
    render.run(render.call(1), lambda: app.send_task("a step", queue="unread") and None)
    operator.pause(key, 3600)
    waiting = render.call(2)

    def is_locked_a_second_later():
        render.hands.timers.pop()()
        render.finish_background_jobs()
        return bool(operator.holders(key))

    assert is_locked_a_second_later()
    operator.resume(key)
    assert not is_locked_a_second_later()
    assert render.run(waiting).state == states.SUCCESS


#: How a body can go on in another call of its task.
CONTINUATIONS = {
    "delay": lambda render: render.task.delay(3),
    "outside the workflow": lambda render: outside_workflow()(render.task.delay)(3),
    "a coroutine's thread": lambda render: in_context(render.task.delay, 3),
    "replace": lambda render: render.task.replace(render.task.si(3)),
    "replace with a chain": lambda render: render.task.replace(
        render.other.si() | render.task.si(3)
    ),
    "replace with a link": lambda render: render.task.replace(
        render.other.si().set(link=render.task.si(3))
    ),
    "replace with a chord": lambda render: render.task.replace(
        chord([render.other.si()], render.task.si(3) | render.other.si(), app=render.app)
    ),
    "a step": lambda render: render.other.delay(3),
}


def in_context(function, *args):
    with ThreadPoolExecutor(1) as elsewhere:
        elsewhere.submit(copy_context().run, function, *args).result()


def next_own_call(render):
    """The next message of the task. Those of the plain task before it are run."""
    while (message := render.hands.receive()).headers["task"] != render.task.name:
        args, kwargs, embed = message.decode()
        request = {**message.headers, **embed, "headers": message.headers, "delivery_info": {}}
        trace = build_tracer(render.other.name, render.other, app=render.app)
        trace(request["id"], args, kwargs, request)
    return render.receive(message)


@pytest.mark.parametrize("has_newer_call", [True, False], ids=["after a newer call", "alone"])
@pytest.mark.parametrize(
    ("how", "scope"),
    [*product(CONTINUATIONS, ["workflow"]), *product([*CONTINUATIONS][:-1], ["one_running"])],
)
def test_a_continuation_runs_unless_a_newer_call_has_come(
    app, monkeypatch, how, scope, has_newer_call
):
    render, calls = Render(app, lock_scope=scope), []
    monkeypatch.setattr(_state._tls, "current_app", app)  # Celery sends a chord with that one

    @app.task(name="other", shared=False, lazy=False)
    def other(number=0):
        if number:
            render.task.delay(number)

    render.other = other
    wrap(type(other))  # as a worker does

    def body():
        if has_newer_call:  # from another caller, and no worker has received it yet
            render.publish(2)
            calls.append(render.hands.receive())
        CONTINUATIONS[how](render)

    render.run(render.call(1), body)
    continuation = next_own_call(render)
    calls = [*map(render.receive, calls), continuation]
    for request in reversed(calls):
        render.run(request)

    assert render.ran == [1, 2 if has_newer_call else 3]
    render.hands.close()


@pytest.mark.usefixtures("progress_bar")
@pytest.mark.parametrize("options", [{}, {"lock_scope": "workflow"}], ids=["task", "workflow"])
def test_a_progress_bar_does_not_overwrite_an_interrupt(render, stored):
    first = render.call(1)

    render.run(first, render.meanwhile(lambda: render.call(2)))

    assert stored(first.id) == [states.REVOKED]


@pytest.mark.usefixtures("progress_bar")
@pytest.mark.parametrize("options", [{"lock_scope": "workflow"}], ids=["workflow"])
def test_nor_that_of_a_plain_step(app, render, stored):
    @app.task(name="step", shared=False, lazy=False)
    def step(): ...

    wrap(type(step))  # as a worker does
    render.run(render.call(1), lambda: step.delay() and None)
    message = render.hands.receive()
    render.call(2)

    request = {**message.headers, "delivery_info": {}, "headers": message.headers}
    build_tracer(step.name, step, app=app)(request["id"], (), {}, request)

    assert stored(request["id"]) == [states.REVOKED]


@pytest.mark.parametrize("options", [{"lock_debounce": 5}], ids=["debounced"])
def test_a_debounced_continuation_is_as_old_as_the_call_that_it_continues(render):
    first = render.call(1, countdown=0)
    render.run(first, lambda: render.task.delay(2) and None)

    assert render.hands.receive().headers[GENERATION] == first.request_dict[GENERATION]


@pytest.mark.parametrize(
    ("options", "number"),
    [({"on_conflict": "rerun"}, 1), ({"lock_args": "number"}, 2)],
    ids=["under rerun", "another lock"],
)
def test_any_other_call_from_a_body_has_the_time_of_its_own_publish(render, number):
    first = render.call(1, **in_us(-60))
    render.run(first, lambda: render.task.delay(number) and None)

    assert render.receive().request_dict[GENERATION] > first.request_dict[GENERATION] + 59e6


def test_of_several_continuations_the_last_one_runs_and_stops_the_run_that_has_sent_it(render):
    calls = []

    def continue_twice():
        for number in (2, 3):
            render.task.delay(number)
            calls.append(render.receive())

    first = render.run(render.call(1), render.meanwhile(continue_twice))

    assert [result.state for result in (first, *map(render.run, calls))] == [
        *("REVOKED", "REVOKED", "SUCCESS")
    ]


@pytest.mark.parametrize("options", [{"lock_name": "video"}], ids=[""])
def test_a_call_of_another_task_with_the_same_lock_does_not_interrupt(render):
    other = Render(render.app, "preview", lock_name="video")
    other.hands.close()
    other.hands = render.hands

    body = render.meanwhile(lambda: other.call(2))

    assert render.run(render.call(1), body).result == "finished"


def test_a_body_that_catches_the_error_finishes_and_is_not_stopped_again(render):
    def body():
        with pytest.raises(LeaseLostError):
            render.meanwhile(lambda: render.call(2))()
        return render.meanwhile(lambda: render.call(3))()

    assert render.run(render.call(1), body).result == "finished"


@pytest.mark.parametrize(
    "options",
    [
        {"lock_on_retry": "release"},
        {"lock_on_retry": "hold"},
        {"lock_on_retry": "hold", "lock_name": "videos"},
    ],
)
def test_the_retry_of_an_interrupted_body_neither_delays_nor_follows_the_newest_call(render):
    calls = []

    def body():
        try:
            render.meanwhile(lambda: calls.append(render.call(2)))()
        except LeaseLostError as error:
            raise render.task.retry(exc=error, countdown=0) from None

    assert render.run(render.call(1), body).state == states.RETRY
    retry = render.receive()
    if not render.run(calls[0]).successful():  # it has freed the lock that was held for the retry
        assert render.run(render.receive()).successful()

    assert render.run(retry).state == states.REVOKED
    assert render.ran == [1, 2]
    assert render.task.holder(0) is None


@pytest.mark.parametrize("options", [{}, {"lock_on_retry": "hold"}])
def test_an_outdated_retry_ends_only_after_the_attempt_that_has_sent_it(render):
    """That attempt stores RETRY last, so the caller would never get an answer."""
    calls = []

    def body():
        calls.append(render.call(2))
        retry = render.task.retry(countdown=0, throw=False)
        with ThreadPoolExecutor(1) as another_process:
            another_process.submit(render.run, render.receive()).result()
        raise retry

    first = render.call(1)
    assert render.run(first, body).state == states.RETRY

    assert render.run(render.receive()).state == states.REVOKED
    assert render.run(calls[0]).successful()
    assert render.ran == [1, 2]
    assert render.task.holder(0) is None


@pytest.mark.parametrize("options", [{"lock_scope": "workflow"}], ids=["workflow"])
@pytest.mark.parametrize("attempt", ["first run", "step"])
def test_a_retry_stays_revoked_if_it_was_quicker_than_the_attempt_that_has_sent_it(render, attempt):
    def retries():
        raise render.task.retry(countdown=0)

    def body():
        retry = render.task.retry(countdown=0, throw=False)
        its_message = render.receive()
        render.call(2)
        with ThreadPoolExecutor(1) as another_process:
            assert another_process.submit(render.run, its_message).result().state == states.REVOKED
        raise retry

    request = render.call(1)
    if attempt == "step":
        assert render.run(request, retries).state == states.RETRY
        request = render.receive()

    with pytest.raises(DuplicateTaskError, match="interrupted its workflow"):
        render.run(request, body).get(timeout=0.1)


@pytest.mark.parametrize("options", [{"lock_name": "render"}, {"lock_name": "videos"}])
def test_a_call_does_not_take_a_lock_kept_for_the_retry_of_another_task(render, options):
    other = Render(render.app, "preview", lock_on_retry="hold", **options)
    render.hands.close()
    render.hands = other.hands

    def body():
        raise other.task.retry(countdown=0)

    retrying = other.run(other.call(1), body)
    other.receive()

    render.run(render.call(2))

    assert render.ran == []
    assert render.task.holder(0).task_id == retrying.id


def test_no_lock_is_kept_for_a_call_that_has_since_been_superseded(render):
    with held(render.task.lock(0)):
        render.run(render.call(1))
        requeued = render.receive()
    render.call(2)

    assert render.run(requeued).state == states.REVOKED
    assert render.task.holder(0) is None


def log(render, event):
    handler = logging.Handler()
    handler.emit = lambda record: event()
    logger = logging.Logger("of the body")
    logger.addHandler(handler)
    logger.error("a line")


def publish(render, event):
    def receiver(**_):
        before_task_publish.disconnect(receiver)
        event()

    before_task_publish.connect(receiver)
    render.app.send_task("elsewhere", queue="elsewhere")


def run_eagerly(render, event):
    render.app.task(name="plain", shared=False)(event).apply()


def finalize(render, event):
    class Result:
        def __del__(self):
            event()

    Result()


@pytest.mark.parametrize("call", [log, publish, run_eagerly, finalize])
def test_the_error_waits_until_the_body_has_left_a_call_that_would_swallow_it(render, call):
    steps = []

    def event():
        steps.append(render.meanwhile(lambda: render.call(2))())

    def body():
        call(render, event)
        spin()

    assert render.run(render.call(1), body).state == states.REVOKED
    assert steps == ["finished"]


def test_a_manual_lock_of_an_interrupted_body_is_released(render):
    other = Render(render.app, "preview")
    other.hands.close()

    def body():
        with other.task.lock(0):
            render.meanwhile(lambda: render.call(2))()

    assert render.run(render.call(1), body).state == states.REVOKED
    assert other.task.holder(0) is None


@pytest.mark.parametrize("options", [{"on_lease_lost": "abort"}], ids=[""])
def test_a_lost_lease_still_fails_the_run(render):
    result = render.run(render.call(1), lambda: lose(render.task.lock(0)))

    assert (result.state, type(result.result)) == (states.FAILURE, LeaseLostError)


def test_a_body_keeps_running_while_the_store_is_down(render):
    def body():
        with store_away(render.app), pytest.raises(StoreError):
            render.meanwhile(lambda: render.call(2))()

    assert render.run(render.call(1), body).successful()


@pytest.mark.parametrize("options", [{"lock_debounce": 60}], ids=[""])
def test_a_superseded_debounced_call_interrupts_nothing(render):
    timers = []
    render.hands.timer = type("Timer", (), {"call_after": lambda _, __, job: timers.append(job)})()

    def body():
        calls = [render.call(2), render.call(3)]
        for call, is_due in zip(calls, timers, strict=True):
            render.ran.append(call.args[0])
            is_due()
            render.finish_background_jobs()
            render.look()

    assert render.run(render.call(1, countdown=0), body).state == states.REVOKED
    assert render.ran == [1, 2, 3]


def test_an_eager_run_is_interrupted_by_a_call_from_another_thread(render):
    with fresh_locks(render.app, longest_wait=DEADLINE), ThreadPoolExecutor(1) as elsewhere:
        newest = []

        def body():
            newest.append(elsewhere.submit(render.task.apply, (2,)))
            wait_until(render.look, "the body is interrupted")

        render.bodies[1] = body
        first = render.task.apply((1,))

        assert isinstance(first.result, DuplicateTaskError)
        assert first.holder.task_id == newest[0].result().id
        assert newest[0].result().successful()


def encode(video, quality): ...


@pytest.mark.parametrize(
    "wrong",
    [
        {"lock_limit": 2},
        {"lock_limit": lambda video, quality: 1},
        {"lock_rate": "1/s", "lock_limit": 1},
        {"lock_scope": "one_in_total"},
        {"lock_scope": "one_queued_one_running"},
        {"lock_min_hold_from_start": 5},
    ],
    ids=lambda wrong: next(iter(wrong)),
)
def test_options_that_contradict_interrupt_are_errors(app, wrong):
    with pytest.raises(ConfigurationError, match=next(iter(wrong))) as raised:
        app.task(lazy=False, **{**OPTIONS, **wrong})(encode)

    assert "interrupt" in str(raised.value)


def test_a_task_with_parameters_and_no_lock_args_gets_a_warning(app):
    with pytest.warns(UserWarning, match='lock_args="video"'):
        app.task(lazy=False, **{**OPTIONS, "lock_args": None})(encode)
