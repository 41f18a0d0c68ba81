"""Whatever happens to workflows: none overlaps with another, none loses or outlasts its lock."""

from __future__ import annotations

from contextlib import closing
from hashlib import sha1

import pytest
from hypothesis import Phase

from celery_singleton_lock.locking.stores import redis as redis_store
from celery_singleton_lock.locking.stores import store_from_url
from celery_singleton_lock.locking.stores.memory import MemoryStore
from support.contract.stopped_time import StoppedTime
from support.contract.twins import Twins
from support.contract.workflow_machine import WorkflowMachine
from support.fake_clock import FakeClock
from support.patience import patient

#: How many orders of events are tried on Redis.
EXAMPLES = 40
#: What step.lua has, what a faulty script has instead, and how the machine notices.
MUTANTS = {
    "a slow publisher counts a step that has ended": (
        'not redis.call("ZSCORE", flow.seen, sent[1])',
        "true",
        "the lock stays",
    ),
    "the first run keeps its owner token": (
        '"owner_token", own_token .. "+"',
        '"owner_token", own_token',
        "the lock stays|a queued step has no lock",
    ),
    "a renewal brings back a step that has ended": (
        " and not was_running",
        " and false",
        "the lock stays|an ended step was renewed",
    ),
    "a late step takes the lock back after a newer workflow": (
        "0) <= tonumber(own_fencing)",
        "0) >= 0",
        "after a newer workflow",
    ),
    "a late step ignores a pause": (" or find_pause() then", " then", "a paused lock"),
    "a late step ignores the limit": (
        '"guard" and seats().has_room(limit, 1))\n  end\n  local last',
        '"guard")\n  end\n  local last',
        "overlap|waits for a free",
    ),
    "a step of a stopped workflow starts": (
        'event == "start" and stopped',
        "false",
        "without a word|wrong answer",
    ),
    "the started steps never expire": (
        'redis.call("PEXPIRE", flow.seen, lives_ms)',
        "",
        "never expires",
    ),
}


@pytest.fixture
def clock(private_server, monkeypatch):
    with private_server.client(decode_responses=False, socket_timeout=30) as client:
        clock = StoppedTime(client)
        clock.govern(redis_store, monkeypatch)
        yield clock


@pytest.fixture
def store(private_server):
    with closing(store_from_url(patient(private_server.url()), "the test")) as store:
        yield store


def test_workflows_in_memory_keep_their_invariants(run_machine):
    def new_machine():
        clock = FakeClock()
        store = MemoryStore(clock)
        return WorkflowMachine(store, clock, store.lose_data)

    run_machine(new_machine, 100)


def test_workflows_in_redis_keep_their_invariants_and_match_the_memory_store(
    run_machine, store, clock
):
    def new_machine():
        clock.start_again()
        twins = Twins(store, clock)
        return WorkflowMachine(twins, clock, twins.lose_data)

    run_machine(new_machine, EXAMPLES)


@pytest.mark.parametrize("event", ["renew", "end", "start"])
def test_both_stores_hand_an_expired_seat_over_when_they_refuse_a_step(store, clock, event):
    twins = Twins(store, clock)
    machine = WorkflowMachine(twins, clock, twins.lose_data)
    machine.begin("seats", [], has_quick_step=False)
    refused = machine.runs[0]
    machine.force_release(0)
    for _ in range(3):
        machine.call()
    machine.kill(1)
    machine.runs.remove(refused)
    while len(machine.holders) == 2:
        machine.all_look()
        machine.renew(machine.runs[0])
        machine.stall(1)

    assert machine.send(refused.report(event)) == "lost"

    assert sorted(holder.state for holder, _ in machine.seats()) == ["handed_over", "held"]


@pytest.mark.nightly(part="model")
@pytest.mark.parametrize("run_machine", ["full"], indirect=True)
@pytest.mark.parametrize("fault", MUTANTS)
def test_the_state_machine_finds_a_bug_planted_in_the_script(
    run_machine, store, clock, monkeypatch, fault
):
    def new_machine():
        clock.start_again()
        return WorkflowMachine(store, clock, clock.client.flushdb)

    right, wrong, complaint = MUTANTS[fault]
    assert redis_store.features.STEP.source.count(right) == 1
    source = redis_store.features.STEP.source.replace(right, wrong)
    mutant = redis_store.features.STEP._replace(
        source=source, sha=sha1(source.encode()).hexdigest()
    )
    monkeypatch.setattr(redis_store.features, "STEP", mutant)
    once = {"derandomize": True, "phases": [Phase.generate], "report_multiple_bugs": False}

    with pytest.raises(AssertionError, match=complaint):
        # It ends at the first failure. Another Hypothesis may draw less lucky examples.
        run_machine(new_machine, 10 * EXAMPLES, **once)
