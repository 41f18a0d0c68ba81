"""What Prometheus reads of a worker is what its bodies have written down, whatever is killed."""

from __future__ import annotations

from urllib.request import urlopen

import pytest
from prometheus_client.parser import text_string_to_metric_families

from ports import ReservedPort
from support.apps.worker_app import die_once
from support.tasks.accident_tasks import name_of
from support.waiting import LOCK_TTL, wait_until
from support.worker import invariants
from support.worker.accidents import a_body_is_killed, runs_go_on
from support.worker.experiments import Scenario
from support.worker.safe_kills import children_of
from support.worker.workloads import Stream, Workload

#: Processes of the pool.
SLOTS = 2
#: One file for each place in the pool and kind of metric, however many children there were.
MOST_FILES = 2 * (SLOTS + 1)


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """Where the processes of the worker leave their counts."""
    monkeypatch.setenv("PROMETHEUS_MULTIPROC_DIR", str(tmp_path))
    return tmp_path


@pytest.fixture
def counting(folder):
    """The settings of a worker that serves metrics, and often replaces its children."""
    port = ReservedPort()
    yield {
        "include": ["support.tasks.accident_tasks", "support.tasks.metrics_server"],
        "metrics_port": port.number,
        "concurrency": SLOTS,
        "worker_max_tasks_per_child": 2,
    }
    port.release()


def scraped(settings, task_name):
    """What the worker serves for the task: sample → value."""
    with urlopen(f"http://127.0.0.1:{settings['metrics_port']}/metrics") as answer:
        families = list(text_string_to_metric_families(answer.read().decode()))
    return {
        sample.name.removeprefix("celery_singleton_"): sample.value
        for family in families
        for sample in family.samples
        if sample.labels.get("task") == task_name and "le" not in sample.labels
    }


@pytest.mark.quick
def test_the_runs_of_killed_and_replaced_children_are_counted(
    new_fleet, counting, folder, history, label
):
    fleet = new_fleet(**counting)
    fleet.start()

    for _ in range(5):  # the first one kills its process, and runs again
        assert fleet.final_state(*fleet.publish(die_once, label)) == "SUCCESS"

    wait_until(
        lambda: scraped(counting, die_once.name)["hold_seconds_count"] == 6, "all ends are counted"
    )
    assert scraped(counting, die_once.name)["acquired_total"] == len(history.runs(label)) == 6
    assert len({run.pid for run in history.runs(label)}) > SLOTS
    assert len(list(folder.iterdir())) <= MOST_FILES


def the_child_is_replaced(it):
    """Of two that die at once, the pool may start a run again as if it had not begun."""
    it.work_until(lambda: len(children_of(*it.workers)) == SLOTS, "the pool is complete")


@pytest.mark.nightly(part="accidents")
def test_the_counters_equal_the_history_although_children_are_killed_at_random(
    experiment, counting, folder, record_property
):
    settings = {**counting, "worker_max_tasks_per_child": 4, "singleton_lock_ttl": LOCK_TTL}
    workload = Workload((Stream("wait", 2, (0.05, 0.3), locks=3),), settings)
    steps = {"after_each": [the_child_is_replaced], "last": [runs_go_on]}
    it = experiment(Scenario(workload, [a_body_is_killed] * 3, workers=1, **steps))

    it.run()

    invariants.check(it, record_property)
    # A kill that fell between two bodies may have cut off a signal.
    missed = len(it.kills) - len(it.hits())

    def is_near(sample):
        return abs(scraped(counting, name_of("wait"))[sample] - len(it.runs())) <= missed

    wait_until(lambda: is_near("hold_seconds_count"), "all ends are counted")
    assert is_near("acquired_total")
    assert len(list(folder.iterdir())) <= MOST_FILES
