"""For a task with an idempotency key, the test kit gives the answers that a real worker gives."""

from __future__ import annotations

from contextlib import suppress
from uuid import uuid4

import pytest
from celery import Celery, chain, chord, group

from celery_singleton_lock import DuplicateTaskError
from celery_singleton_lock.testing import fresh_locks, held, let_time_pass, queued
from support.tasks.keyed_tasks import define
from support.waiting import DEADLINE, wait_until

# The kit finds an eager canvas by the names of Celery's local variables.
pytestmark = pytest.mark.by_version

#: How a repeat is sent → what it gets under "one_in_total". Under "one_running", all have own ids.
REPEATS = {
    "delay": (lambda call, other: call.delay(), "first id"),
    "task_id": (lambda call, other: call.apply_async(task_id=str(uuid4())), "own id"),
    "apply": (lambda call, other: call.apply(), "own id"),
    "group": (lambda call, other: group([call]).delay()[0], "own id"),
    "last step": (lambda call, other: chain(other, call).delay(), "own id"),
    "chord's body": (lambda call, other: chord([other], call).delay(), "own id"),
    "link": (lambda call, other: call.apply_async(link=other), "skipped"),
    "first step": (lambda call, other: chain(call, other).delay(), "skipped"),
    "chord's header": (lambda call, other: chord([call], plain(call)).delay(), "skipped"),
}


def plain(call):
    """A task without a key."""
    return call.app.tasks["celery.accumulate"].s()


@pytest.fixture(scope="module")
def fleet(open_fleet):
    with open_fleet(include=["support.tasks.keyed_tasks"], worker_send_task_events=True) as fleet:
        define(fleet.app)
        fleet.start()
        yield fleet


@pytest.fixture
def label():
    return str(uuid4())


@pytest.fixture
def kit():
    app = Celery(broker="memory://", backend="cache+memory://", set_as_current=False)
    app.conf.task_always_eager = True
    define(app)
    with fresh_locks(app, longest_wait=0):
        yield app


@pytest.fixture(params=["kit", "fleet"])
def shop(request):
    found = request.getfixturevalue(request.param)
    return found.app if request.param == "fleet" else found


@pytest.mark.parametrize("how", REPEATS)
@pytest.mark.parametrize("scope", ["one_in_total", "one_running"])
def test_a_repeat_of_a_success(shop, scope, how, label):
    task = shop.tasks[scope]
    send, answer = REPEATS[how]
    first = task.delay(label)
    ticket = first.get(timeout=DEADLINE)
    call = task.si(label)
    other = task.si(f"{label}, another key")

    if answer == "skipped":
        with pytest.raises(Exception, match=f"already succeeded as task {first.id}"):
            send(call, other).get(timeout=DEADLINE)
        return
    repeat = send(call, other)

    assert (repeat.get(timeout=DEADLINE), repeat.state) == (ticket, "SUCCESS")
    has_first_id = (answer, scope) == ("first id", "one_in_total")
    assert (repeat.id == first.id) == repeat.is_duplicate == has_first_id


@pytest.mark.parametrize("how", REPEATS)
@pytest.mark.parametrize("scope", ["one_in_total", "one_running"])
def test_a_repeat_with_other_arguments(shop, scope, how, label):
    task = shop.tasks[scope]
    send, _ = REPEATS[how]
    first = task.delay(label)
    first.get(timeout=DEADLINE)
    call = task.si(label, "another payload")

    with pytest.raises(Exception, match="other arguments") as raised:
        send(call, task.si(f"{label}, another key")).get(timeout=DEADLINE)

    assert first.id in str(raised.value)


@pytest.mark.parametrize("scope", ["one_in_total", "one_running"])
def test_a_batch_that_is_sent_again_finishes_once(shop, scope, label):
    task = shop.tasks[scope]
    tickets = [task.delay(f"{label} {number}").get(timeout=DEADLINE) for number in range(2)]

    def send_batch():
        members = [task.si(f"{label} {number}") for number in (0, 1, 2, 1)]
        return chord(members, shop.tasks["summary"].s(label)).delay().get(timeout=DEADLINE)

    summary = send_batch()

    tickets.append(task.delay(f"{label} 2").get(timeout=DEADLINE))
    assert summary["tickets"] == [*tickets, tickets[1]]
    assert send_batch() == summary


def test_a_failure_runs_again_and_a_retry_keeps_its_id(shop, label):
    task = shop.tasks["one_in_total"]
    with pytest.raises(ConnectionError):
        task.delay(label, "fail").get(timeout=DEADLINE)

    second = task.delay(label, "retry")
    second.get(timeout=DEADLINE)

    assert not second.is_duplicate
    assert task.delay(label, "retry").id == second.id


def test_a_repeat_of_a_running_call(shop, label):
    task = shop.tasks["one_in_total"]

    with held(task.lock(label, "one payload")) as running:
        assert task.delay(label, "one payload").id == running.task_id
        assert task.delay(label, "another").result.holder.task_id == running.task_id


def test_a_repeat_of_a_call_that_backs_off(shop, label):
    task = shop.tasks["one_in_total"]
    first = task.delay(label, "back off")
    wait_until(lambda: first.state == "RETRY", "it has backed off")
    if shop.conf.task_always_eager:
        let_time_pass(shop, 100)

    assert task.delay(label, "back off").id == first.id


def test_a_repeat_of_a_task_that_ignores_its_results(shop, label):
    task = shop.tasks["without results"]
    task.apply((label,))

    assert task.delay(label).get(timeout=DEADLINE) is None


def test_monitors_see_that_a_repeat_has_succeeded(fleet, label):
    task = fleet.app.tasks["one_running"]
    ticket = task.delay(label).get(timeout=DEADLINE)
    seen = {}

    def note(event):
        seen[event["uuid"]] = event["result"]

    with fleet.app.connection_for_read() as connection:
        receiver = fleet.app.events.Receiver(connection, handlers={"task-succeeded": note})
        with receiver.consumer_context(wakeup=False) as (listening, _, _):
            with suppress(TimeoutError):  # kombu subscribes only when it first polls
                listening.drain_events(timeout=0.2)
            task.apply_async((label,), task_id=label)
            while label not in seen:
                listening.drain_events(timeout=DEADLINE)

    assert seen[label] == repr(ticket)


def test_in_the_kit_nobody_waits_for_a_simulated_task(kit):
    task = kit.tasks["one_in_total"]

    with held(task.lock("evt")), pytest.raises(AssertionError, match="never finishes"):
        task.delay("evt").get(timeout=1)


def test_in_the_kit_a_queued_repeat_may_have_the_first_id(kit):
    task = kit.tasks["one_in_total"]
    first = task.delay("evt")

    with queued(kit):
        repeat = task.apply_async(("evt",), task_id=first.id)

    assert repeat.get() == first.get()


def test_in_the_kit_a_queued_delivery_runs_after_one_that_fails(kit):
    with queued(kit):
        results = [kit.tasks["one_running"].delay("evt", what) for what in ("fail", "a", "a")]

    assert [result.state for result in results] == ["FAILURE", "SUCCESS", "SUCCESS"]
    assert results[1].get() == results[2].get()


@pytest.mark.parametrize("scope", ["one_in_total", "one_running"])
def test_in_the_kit_a_result_expires_and_then_the_key(kit, scope):
    kit.conf.result_expires = 3600
    task = kit.tasks[scope]
    ticket = task.delay("evt").get()

    let_time_pass(kit, 3599)
    assert task.delay("evt").get() == ticket
    let_time_pass(kit, 1)
    assert isinstance(task.delay("evt").result, DuplicateTaskError)
    let_time_pass(kit, 23 * 3600)
    assert task.delay("evt").get() != ticket


def test_in_the_kit_a_call_from_the_body_of_a_step_is_no_step(kit):
    task = kit.tasks["one_running"]
    ticket = task.delay("evt").get()

    @kit.task(shared=False)
    def step():
        assert task.delay("evt").result == ticket

    assert chain(step.si(), step.si()).delay().successful()
