"""A workflow survives what happens to its Redis, earlier releases respect it, and it is cheap."""

from __future__ import annotations

from functools import partial

import pytest
from celery import group

from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.locking.stores.base import Claimant, LockRequest
from celery_singleton_lock.locking.stores.workflows import MOST_PUBLISHED, Report, Workflow
from fleets import ClusterFleet, SentinelFleet
from flows import Flows, outcome
from patience import patient
from redis_server import RedisServer
from released import RELEASES
from timeline import most_at_once
from waiting import LOCK_TTL, SHORT_TTL, wait_until
from wiretap import wiretap
from worker_app import open_gate

STEPS = ["plain", "plain_late", "locked", "locked_late"]


@pytest.fixture
def flows_on(new_app, launch_worker, history, broker_server):
    """Makes the queue, given the address of the store."""

    def flows_on(url):
        own = {"singleton_store_url": url}
        makers = partial(new_app, **own), partial(launch_worker, **own)
        flows = Flows("redis", broker_server.url(), *makers, history)
        flows.app.set_current()
        return flows

    return flows_on


@pytest.fixture(params=["keeps its data", "loses its data"])
def store(request):
    keeps = ("--appendonly", "yes", "--appendfsync", "always") * (request.param == "keeps its data")
    with RedisServer(*keeps) as server:
        yield server


def test_steps_wait_while_redis_is_down_and_then_have_the_lock_again(
    flows_on, store, history, new_label, label
):
    # Given workflows whose first steps end in the outage, so that their second ones start in it
    flows = flows_on(patient(store.url()))
    worker, workflows, labels = flows.start(slots=4), [], [new_label() for _ in STEPS]
    for name, each in zip(STEPS, labels, strict=True):
        steps = flows.plain.si(each, label) | getattr(flows, name).si(each, each)
        workflows.append(flows.skip.delay(each, steps))
    history.wait_for_starts(*labels, count=4)
    for each in labels:
        flows.wait_for_steps(each, running=1, queued=0)
    store.kill()
    open_gate(label)
    requeued = [f"[{each.id}] ignored" for each in workflows]  # also said of the first run
    wait_until(lambda: all(worker.logs().count(each) > 1 for each in requeued), "all are requeued")
    assert len(history.runs(*labels)) == 4

    store.restart()

    history.wait_for_starts(*labels, count=8)
    assert [flows.holders(each) for each in labels] == [[each.id] for each in workflows]
    open_gate(*labels)
    assert list(map(outcome, workflows)) == labels
    flows.wait_until_free(*labels)
    assert len(history.runs(*labels)) == 8


def test_a_workflow_that_ends_while_redis_is_down_leaves_no_lock(flows_on, store, history, label):
    flows = flows_on(patient(store.url()))
    worker = flows.start()
    workflow = flows.skip.delay(label, flows.plain_late.si(label, label))
    history.wait_for_starts(label)
    store.kill()
    open_gate(label)
    assert outcome(workflow) == label
    worker.wait_for_log("Could not record that a step")

    store.restart()

    flows.wait_until_free(label)


@pytest.mark.matrix
def test_a_running_step_takes_the_lock_back_after_redis_has_lost_it(
    flows_on, private_server, history, label
):
    flows = flows_on(patient(private_server.url()))
    flows.start()
    workflow = flows.aborting.delay(label, flows.plain.si(label, label) | flows.plain.si(label))
    history.wait_for_starts(label)

    with private_server.client() as client:
        client.flushall()

    wait_until(lambda: flows.holders(label) == [workflow.id], "it has the lock again")
    open_gate(label)
    assert outcome(workflow) == label
    flows.wait_until_free(label)


@pytest.mark.matrix
@pytest.mark.parametrize(
    "kind", [SentinelFleet, partial(ClusterFleet, replicas=2)], ids=["sentinel", "cluster"]
)
def test_workflows_run_one_by_one_through_a_failover(flows_on, kind, history, label):
    with kind() as fleet:
        flows = flows_on(fleet.url())
        worker = flows.start(slots=3, singleton_lock_ttl=SHORT_TTL)
        parts = group(flows.locked.si(label, label) for _ in range(60))  # they get a backlog
        workflows = [flows.wait.delay(label, parts | flows.plain.si(label))]
        history.wait_for_starts(label)
        workflows += [flows.wait.delay(label, flows.plain.si(label)) for _ in range(3)]
        flows.wait_until_all_wait(59 + 3, worker)

        fleet.primary_of(flows.key(label)).kill()
        open_gate(label)

        assert list(map(outcome, workflows)) == [label] * 4
        flows.wait_until_free(label)
    assert history.runs(f"{label}-first")[1].start > history.runs(label)[60].end
    assert most_at_once(history.runs(label)) == 1
    assert "Traceback" not in worker.logs()


@pytest.mark.matrix
@pytest.mark.parametrize("release", RELEASES, ids=lambda each: each.commit)
def test_an_earlier_release_skips_or_waits_behind_a_workflow(
    flows_on, private_server, unpacked, release, history, label
):
    flows = flows_on(patient(private_server.url()))
    flows.start()
    queue = f"{flows.name}-old"
    flows.start(release=unpacked[release], has_no_workflows=True, task_default_queue=queue)
    workflow = flows.skip.delay(label, flows.plain.si(label) | flows.plain.si(label, label))
    history.wait_for_starts(label, count=2)

    assert outcome(flows.skip.apply_async((label,), queue=queue)) == "DuplicateTaskError"
    waiting = flows.wait.apply_async((label,), queue=queue)
    wait_until(lambda: flows.locks.status(flows.key(label)).waiting, "it waits")
    open_gate(label)

    assert [outcome(workflow), outcome(waiting)] == [label, "no steps"]
    assert history.runs(f"{label}-first")[1].start > history.runs(label)[1].end
    assert outcome(flows.wait.delay(label, flows.plain.si(label))) == label


@pytest.mark.by_version
def test_the_first_run_and_each_step_cost_two_round_trips(flows_on, private_server, label):
    flows = flows_on(patient(private_server.url()))
    flows.start(slots=1)

    def run(count):
        parts = group(flows.plain.si(label) for _ in range(count))
        workflow = flows.wait.delay(label, parts | flows.plain.si(label))
        flows.signals(workflow, "lock_released")

    run(2)  # the child connects, and loads its scripts
    with wiretap(private_server) as tap:
        run(40)

    assert [command.words[0] for command in tap.commands] == ["EVALSHA"] * 2 * (1 + 41)


@pytest.mark.long
def test_a_step_of_a_huge_workflow_costs_redis_as_much_as_one_of_ten(
    new_app, private_server, given
):
    store = AppLocks.of(new_app(singleton_store_url=patient(private_server.url()))).store

    def commands_per_step(count):
        key, token, names = "singleton:{1}:1:w:0", f"flow-{count}", list(map(str, range(count + 1)))
        store.acquire(LockRequest(key, token, LOCK_TTL, Claimant("first", "here", 1)))
        flow = Workflow(key, token, "w", "first", 0, 0, LOCK_TTL, 3600.0)
        for first in range(0, len(names), MOST_PUBLISHED):
            published = [(name, 0.0) for name in names[first : first + MOST_PUBLISHED]]
            store.report_steps([Report(flow, "renew", published=published)])
        store.report_steps([Report(flow, "leave")])
        with private_server.client() as client:
            client.config_resetstat()
            for name in names[:-1]:
                store.report_steps([Report(flow, each, name, name) for each in ("start", "end")])
            stats = client.info("commandstats")
        assert store.report_steps([Report(flow, "end", step=names[-1])])[0].state == "ended"
        return sum(each["calls"] for name, each in stats.items() if "config" not in name) / count

    assert commands_per_step(10) == pytest.approx(commands_per_step(given.workflow_steps), abs=1)
