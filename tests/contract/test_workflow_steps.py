"""What the stores count of a workflow, and show of it. The machine tries the orders of events."""

from __future__ import annotations

import json
from contextlib import closing

import pytest

from celery_singleton_lock.errors import StoreError
from celery_singleton_lock.features.workflow.waiting import WAITING
from celery_singleton_lock.locking.stores import store_from_url
from celery_singleton_lock.locking.stores.base import Claimant, Generation, LockRequest, Mark, Place
from celery_singleton_lock.locking.stores.client import connections
from celery_singleton_lock.locking.stores.workflows import (
    MOST_PUBLISHED,
    Report,
    Step,
    Workflow,
    execution_name,
    step_name,
)
from redis_server import RedisServer
from support.patience import patient
from support.waiting import LOCK_TTL, wait_until

pytestmark = pytest.mark.quick

KEY, OTHER_KEY = "singleton:{7}:1:nightly:42", "singleton:{8}:1:nightly:43"
HOUR = 3600.0

whole_or_seat = pytest.mark.parametrize("token", ["flow-a", "2.flow-a/100/60000"])


def begin(store, token="flow-a", key=KEY, **more):
    """The workflow of a first run that has just taken its lock."""
    holder = store.acquire(
        LockRequest(key, token, LOCK_TTL, Claimant(token, "w", 7), **more)
    ).holder
    numbers = holder.fencing_token, round(holder.since * 1_000_000)
    return Workflow(key, token, "nightly", token, *numbers, LOCK_TTL, HOUR)


def step(name):
    return step_name(f"message-{name}", "load", str(name))


def send(store, flow, event, name="", publishes=(), **more):
    """Report an event of the step with this name, or of the first run. Returns the state."""
    names = (execution_name("secret", "celery@there", step(name)), step(name)) if name else ()
    published = [(step(child), float(due_in)) for due_in, child in enumerate(publishes)]
    return store.report_steps([Report(flow, event, *names, published=published, **more)])[0].state


@pytest.fixture
def own_store(private_server):
    with closing(store_from_url(patient(private_server.url()), "the test")) as store:
        yield store


@whole_or_seat
def test_running_and_queued_steps_are_listed_page_by_page(store, token):
    flow = begin(store, token)
    assert store.workflows([KEY]) == [[(flow.fencing_token, True, False, None, 0, 0, (), ())]]

    send(store, flow, "leave", publishes="aµcd")
    send(store, flow, "start", "a", again_for=2 * HOUR)  # as with acks_late

    _, (shown,) = store.workflows([OTHER_KEY, KEY], count=2)
    assert (shown.is_first_run_on, shown.running, shown.queued) == (False, 1, 3)
    assert shown.running_steps == (Step("load", "a", "celery@there"),)
    assert shown.queued_steps == (Step("load", "µ"), Step("load", "c"))
    assert 0 <= shown.idle_for < LOCK_TTL
    assert store.workflows([KEY], first=2)[0][0][-2:] == ((), (Step("load", "d"),))
    assert store.workflows([KEY], count=0)[0][0][-4:] == (1, 3, (), ())


def test_only_the_holders_that_are_workflows_are_shown(store):
    first, _, second = (begin(store, token) for token in ("3.flow-a", "3.b", "3.flow-c"))
    begin(store, "d", OTHER_KEY)

    seated, plain = store.workflows([KEY, OTHER_KEY])

    assert [flow.fencing_token for flow in seated] == [first.fencing_token, second.fencing_token]
    assert plain == []


def test_reports_about_several_locks_are_answered_in_their_order(store):
    flows = [begin(store, key=key) for key in (KEY, OTHER_KEY)]
    reports = [Report(flows[0], "renew"), Report(flows[1], "leave"), Report(flows[0], "renew", "x")]

    assert [answer.state for answer in store.report_steps(reports)] == ["held", "ended", "lost"]


def test_a_workflow_can_be_interrupted_after_the_record_of_its_grant_expires(store):
    """The store remembers a grant for an hour, and a nightly pipeline may take longer."""
    flow = begin(store)._replace(generation=5)
    send(store, flow, "leave", publishes="a")

    assert not store.stop_steps(KEY, "nightly", 5, LOCK_TTL)
    assert not store.stop_steps(KEY, "another task", 6, LOCK_TTL)
    assert store.stop_steps(KEY, "nightly", 6, LOCK_TTL)
    assert store.holder(KEY) is None


def test_an_interrupted_workflow_keeps_its_lock_only_for_the_steps_that_run(store):
    flow = begin(store, generation=Generation("nightly", 5))
    send(store, flow, "leave", publishes="ab")
    send(store, flow, "start", "a")

    assert not store.stop_steps(KEY, "nightly", 5, LOCK_TTL)
    assert not store.stop_steps(KEY, "another task", 6, LOCK_TTL)
    assert store.stop_steps(KEY, "nightly", 6, LOCK_TTL)

    ((shown,),) = store.workflows([KEY])
    assert (shown.is_interrupted, shown.running, shown.queued) == (True, 1, 0)
    assert send(store, flow, "renew", "a") == send(store, flow, "start", "b") == "interrupted"
    assert send(store, flow, "end", "a", publishes="c") == "ended"
    assert send(store, flow, "start", "c") == "interrupted"
    assert store.holder(KEY) is None


@whole_or_seat
@pytest.mark.parametrize("kept_for", ["nothing", "its minimum hold", "its retry"])
def test_a_step_that_a_killed_first_run_has_not_reported_takes_the_lock_back(
    store, token, kept_for
):
    flow = begin(store, token)._replace(min_hold=HOUR * (kept_for == "its minimum hold"))
    store.hold(KEY, token, HOUR * (kept_for == "its retry"))
    assert send(store, flow, "leave") == "ended"
    assert bool(store.holder(KEY)) == (kept_for != "nothing")

    assert send(store, flow, "start", "a") == "held"

    assert [seat.holder.state for seat in store.seats([KEY])[0]] == ["held"]
    assert send(store, flow, "end", "a") == "ended"
    assert bool(store.holder(KEY)) == (kept_for == "its minimum hold")


@pytest.mark.parametrize("events", [["start", "end"], ["end"]], ids=["it ran", "it was revoked"])
def test_the_lock_is_not_kept_for_a_retry_that_ended_before_its_first_run(store, events):
    flow = begin(store)
    store.hold(KEY, flow.owner_token, HOUR)
    for event in events:
        send(store, flow, event, "r")

    assert send(store, flow, "leave", publishes="r") == "ended"
    assert store.holder(KEY) is None


@whole_or_seat
def test_a_renewal_of_the_first_run_does_not_shorten_the_wait_for_its_steps(store, token):
    send(store, begin(store, token), "renew", publishes="a")

    assert store.renew(KEY, token, LOCK_TTL)

    assert store.seats([KEY])[0][0].holder.ttl_left > HOUR / 2


def test_a_workflow_is_not_interrupted_during_a_pause(store):
    flow = begin(store)._replace(generation=5)
    send(store, flow, "leave", publishes="a")
    store.pause(KEY, "ann", 1, HOUR)

    assert not store.stop_steps(KEY, "nightly", 6, LOCK_TTL)
    assert send(store, flow, "ask") == "held"

    store.resume(KEY)
    assert store.stop_steps(KEY, "nightly", 6, LOCK_TTL)
    assert send(store, flow, "ask") == "interrupted"


@whole_or_seat
@pytest.mark.parametrize(
    ("events", "is_needed", "answer"),
    [
        (["start"], False, "running"),
        (["start", "renew"], False, "running"),
        (["start", "put_off"], True, "held"),
        (["start", "end"], True, "done"),
        (["start", "end"], False, "held"),
        (["start", "copy", "end"], False, "done"),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) else None,
)
def test_a_copy_of_a_plain_step_starts_only_if_the_step_has_not_done_its_work(
    store, token, events, is_needed, answer
):
    flow, mark = begin(store, token), Mark("singleton:{7}:done:abc", HOUR, is_needed)
    copy = Report(flow, "start", execution_name("another", "w", step("a")), step("a"), mark=mark)
    for event in events:
        if event == "copy":
            store.report_steps([copy])
        else:
            send(store, flow, event, "a", mark=None if event == "put_off" else mark)

    assert store.report_steps([copy])[0].state == answer


def test_a_backlog_removes_only_its_own_workflows_from_the_list_of_its_lock(store):
    def run(backlog, listed=(), front_us=0):
        entries = json.dumps([json.dumps(entry) for entry in listed]) if listed else ""
        about = {"first": -1, "count": 9, "turn_ms": 60_000, "lives_ms": 600_000}
        _, *left = store.run_operation(
            WAITING, KEY, backlog=backlog, listed=entries, front_us=str(front_us), **about
        )
        return sorted(json.loads(entry)[0] for entry in left)

    run("", [["of a", "aaaa"], ["of b", "bbbb"], ["of 0.2.0", False]])

    assert run("bbbb", front_us=2**52) == ["of 0.2.0", "of a"]
    assert run("aaaa") == ["of 0.2.0", "of a"]  # it has a turn of its own


def test_a_successful_first_run_leaves_a_success_marker_for_its_copies(store):
    mark = Mark("singleton:{7}:done:abc", HOUR, True)

    send(store, begin(store), "leave", publishes="a", mark=mark)

    assert store.acquire(LockRequest(KEY, "b", HOUR, Claimant("b", "w", 7), mark=mark)).is_done


@whole_or_seat
@pytest.mark.usefixtures("long_lines")
def test_a_workflow_continues_and_ends_when_redis_is_out_of_memory(
    own_store, private_server, token
):
    store, flow = own_store, begin(own_store, token)
    send(store, flow, "start", "a")
    store.acquire(LockRequest(KEY, "b", HOUR, Claimant("next", "w", 7), Place()))
    private_server.client().config_set("maxmemory", 1)

    events = [("renew", "", "ab"), ("leave",), ("renew", "a"), ("end", "a"), ("wait",)]
    assert {send(store, flow, *pair) for pair in [*events, ("start", "b")]} == {"held"}
    assert store.workflows([KEY])[0][0].running == 1
    assert send(store, flow, "end", "b") == "ended"
    assert store.holder(KEY).task_id == "next"


@pytest.mark.nightly(part="failovers")
def test_no_step_starts_unless_the_replica_has_confirmed_it(private_server, monkeypatch):
    client = private_server.client()
    with closing(store_from_url(f"{patient(private_server.url())}&confirm=1", "the test")) as store:
        with RedisServer("--replicaof", "127.0.0.1", str(private_server.port)):
            client.set("a", 1)
            wait_until(lambda: client.wait(1, 1000), "the replica is there")
            flow = begin(store)
            assert send(store, flow, "start", "a") == "held"
        monkeypatch.setattr(connections, "CONFIRMED_WITHIN", 0.05)

        for reports in ([Report(flow, "start", "b")], [Report(flow, "renew")] * 2):
            with pytest.raises(StoreError, match="confirm"):
                store.report_steps(reports)


def cost_of_a_step(store, steps, measure):
    """Among so many others. The one that is due last is the hardest to remove."""
    flow = begin(store, key=f"{KEY}{steps}")
    published = [(step(number), HOUR + number) for number in range(1, steps + 1)]
    for first in range(0, steps, MOST_PUBLISHED):
        store.report_steps([Report(flow, "leave", published=published[first:][:MOST_PUBLISHED])])
    return measure(lambda: [send(store, flow, event, steps) for event in ("start", "end")])


def test_a_step_among_100_000_costs_redis_the_same_commands_as_among_ten(own_store, private_server):
    def commands(run):
        client = private_server.client()
        client.config_resetstat()
        run()
        return {name: stats["calls"] for name, stats in client.info("commandstats").items()}

    few, many = (cost_of_a_step(own_store, steps, commands) for steps in (10, 100_000))

    assert few == many
    assert many["cmdstat_evalsha"] == 2
