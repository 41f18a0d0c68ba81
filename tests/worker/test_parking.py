"""Who waits for a lock fills no slot, and is seen where Celery shows what waits."""

from __future__ import annotations

import pytest

from support.apps.worker_app import hold_in_line, open_gate, run, run_in_line
from support.asking import ask, command
from support.tasks import line_tasks
from support.waiting import DEADLINE, wait_until
from support.worker.long_lines import runs_other_tasks
from support.worker.tiers import IN_CI, QUICK, SLOW, for_each


@pytest.fixture
def line_up(shared_worker, new_log, history, label):
    """Sends so many runs to a worker, where they wait for a lock that another worker has."""

    def line_up(worker, count):
        hold_in_line.apply_async((label,), queue=shared_worker("prefork", 2).worker_queue)
        history.wait_for_starts(label)
        log, queue = new_log(worker), worker.worker_queue
        results = [run_in_line.apply_async((label,), queue=queue) for _ in range(count)]
        for result in results:
            wait_until(
                lambda result=result: f"[{result.id}] is waiting in line" in log(), "it waits"
            )
        return results

    return line_up


@for_each("worker", indirect=True, prefork=QUICK, threads=IN_CI, solo=IN_CI, gevent=IN_CI)
def test_a_waiting_run_occupies_no_slot(worker, line_up, label, new_label):
    results = line_up(worker, 9)  # more than any shared worker has slots

    other = run.apply_async((new_label(),), queue=worker.worker_queue)

    assert other.get(timeout=DEADLINE)
    assert not any(result.ready() for result in results)
    open_gate(label)
    assert [result.get(timeout=DEADLINE) for result in results] == [label] * 9


@pytest.mark.by_version
@for_each("pool", threads=IN_CI, gevent=SLOW, eventlet=SLOW, prefork=SLOW)
def test_a_task_whose_end_celery_has_missed_occupies_no_slot(new_fleet, label, pool):
    """Celery misses it if ``on_failure`` raises, or if it cannot store the task's failure."""
    fleet = new_fleet(include=["support.tasks.line_tasks"], worker_prefetch_multiplier=1)
    fleet.start(pool=pool, concurrency=2)
    for task_id in fleet.publish(line_tasks.fails_in_its_hook, count=3):
        assert fleet.final_state(task_id) == "FAILURE"

    with line_tasks.late.lock(label):
        waiting = fleet.publish(line_tasks.late, label, count=4)
        runs_other_tasks(fleet)

    assert [fleet.final_state(task_id) for task_id in waiting] == ["SUCCESS"] * 4


@QUICK
def test_a_waiting_run_is_listed_by_inspect_scheduled(worker, line_up, app, label):
    (result,) = line_up(worker, 1)

    scheduled = ask(app, worker.hostname(), "scheduled")

    assert [entry["request"]["id"] for entry in scheduled].count(result.id) == 1
    open_gate(label)
    result.get(timeout=DEADLINE)


@pytest.mark.by_version
def test_a_message_that_comes_after_a_waiting_run_has_started_stays_in_the_broker(
    new_fleet, history, label
):
    # Given a worker that has asked Redis for a message while its only run waited, and is full now
    fleet = new_fleet(
        include=["support.tasks.line_tasks"],
        is_slow=True,
        worker_prefetch_multiplier=1,
        broker_transport_options={"polling_interval": DEADLINE},  # the timeout of BRPOP
    )
    fleet.start(concurrency=1)
    with line_tasks.late.lock(label):
        fleet.publish(line_tasks.late, label)
        fleet.wait_for_log("is waiting in line")
    history.wait_for_starts(label)

    (task_id,) = fleet.publish(line_tasks.late, label)

    with fleet.broker_server.client() as client:  # or a kill would lose it while the first one runs
        wait_until(
            lambda: task_id in str([client.lrange(fleet.queue, 0, -1), client.hvals("unacked")]),
            "the broker has the message",
        )
    open_gate(label)
    history.wait_for_ends(label, count=2)


@pytest.mark.by_version
def test_on_redis_the_first_call_to_wait_does_not_go_behind_the_rest_of_its_queue(
    new_fleet, label, new_label
):
    fleet = new_fleet(include=["support.tasks.line_tasks"], worker_prefetch_multiplier=1)
    with line_tasks.one.lock(label):
        (first,) = fleet.publish(line_tasks.one, label)
        others = fleet.publish(run, new_label(), count=10)
        (worker,) = fleet.start(concurrency=1)
        fleet.wait_for_log(waits := f"[{first}] is waiting in line")

    assert others[-1] not in worker.logs().partition(waits)[0]
    assert {fleet.final_state(task_id) for task_id in (first, others[-1])} == {"SUCCESS"}


@pytest.mark.by_version
@for_each("signal", SIGTERM=IN_CI, SIGQUIT=SLOW)
def test_a_run_that_is_woken_after_the_signal_to_stop_is_left_to_the_next_worker(
    new_fleet, history, label, signal
):
    fleet = new_fleet(include=["support.tasks.line_tasks"])
    (worker,) = fleet.start(signal_at_wakeup=signal)
    with line_tasks.one.lock(label):
        (task_id,) = fleet.publish(line_tasks.one, label)
        fleet.wait_for_log("is waiting in line")

    worker.container.wait_for_exit()

    assert history.runs(label) == []
    fleet.start()
    assert fleet.final_state(task_id) == "SUCCESS"


def test_a_task_with_a_rate_limit_waits_in_its_queue(start_worker, line_up, app, label):
    worker = start_worker(concurrency=1)
    (first,) = line_up(worker, 1)
    command(app, worker.hostname(), "rate_limit", task_name=run_in_line.name, rate_limit="100/s")

    second = run_in_line.apply_async((label,), queue=worker.worker_queue)
    wait_until(lambda: f"[{second.id}] was requeued:" in worker.logs(), "it is requeued")
    open_gate(label)

    assert [result.get(timeout=DEADLINE) for result in (first, second)] == [label] * 2


@SLOW
def test_waiting_runs_survive_pool_growth_and_restarts(start_worker, line_up, app, label):
    settings = {"worker_pool_restarts": True, "worker_max_tasks_per_child": 1}
    worker = start_worker(concurrency=1, **settings)
    results = line_up(worker, 2)

    for change in ("pool_grow", "pool_restart"):
        getattr(app.control, change)(destination=[worker.hostname()], reply=True)
    open_gate(label)

    assert [result.get(timeout=DEADLINE) for result in results] == [label] * 2
