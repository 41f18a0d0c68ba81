"""A real Prometheus runs each query and rule of ``examples/monitoring`` on a real worker."""

from __future__ import annotations

import re
import shlex
import subprocess
from contextlib import ExitStack
from uuid import uuid4

import pytest
import yaml
from celery.bin.celery import celery
from click import Context, Group

from celery_singleton_lock import locks
from redis_server import RedisServer
from support.apps.worker_app import open_gate
from support.patience import patient
from support.started.prometheus_server import program_or_skip
from support.waiting import DEADLINE, wait_until
from support.worker.monitored import (
    ALERTS,
    FOLDER,
    PANELS,
    RULES,
    SHIPPED,
    SHORTENED,
    VARIABLES,
    Monitored,
)

pytestmark = pytest.mark.nightly(part="browser")

EXPORT = "dashboard_tasks.export"
#: A manual lock whose name is special to regular expressions and to the shell.
ODD_NAME = "it's a+b (c|d) $HOME"


@pytest.fixture
def store():
    """A Redis for the locks of one test, which may kill it."""
    with RedisServer() as server:
        yield server


@pytest.fixture
def own_settings(settings, store):
    return {
        **settings,
        "singleton_store_url": patient(store.url()),
        "task_default_queue": f"dashboard-{uuid4().hex[:12]}",
        "include": ["support.tasks.dashboard_tasks"],
        "beat_schedule": {"often": {"task": "dashboard_tasks.notify", "schedule": 1}},
    }


@pytest.fixture
def monitored(tmp_path, own_settings, start_worker):
    with ExitStack() as stack:
        yield Monitored(tmp_path, stack, own_settings, start_worker)


@pytest.fixture
def caller(new_app, own_settings):
    return new_app(**own_settings)


@pytest.fixture
def send(caller):
    return lambda name, *args: caller.send_task(f"dashboard_tasks.{name}", args)


def start_normal_work(monitored, send, gate):
    """One task runs and one waits for it, two hit a rate limit, and one is a duplicate."""
    worker = monitored.start_worker()
    monitored.wait_for(f'celery_singleton_acquired_total{{task="{EXPORT}"}} == 0')
    for _ in range(2):
        send("export", gate)
        send("call_api")
        send("notify")
    send("reindex_twice")
    monitored.wait_for(f'celery_singleton_waiting{{task="{EXPORT}"}} == 1')
    monitored.wait_for("celery_singleton_waiting_for_rate == 1")
    monitored.wait_for("celery_singleton_duplicates_total == 1")
    monitored.wait_for('celery_singleton_rate_limited_total{task="dashboard_tasks.notify"} == 1')
    return worker


def test_no_alert_is_pending_or_firing_during_normal_work_or_after_a_restart(
    monitored, send, label
):
    def assert_silent():
        monitored.wait_for_evaluation(SHIPPED)
        # On a busy machine a scrape can time out, which makes a rule pending for a moment.
        wait_until(lambda: not monitored.alerts(SHIPPED), "no alert is active")

    worker = start_normal_work(monitored, send, label)
    assert_silent()
    open_gate(label)
    monitored.wait_for("celery_singleton_wait_seconds_count == 1")
    assert_silent()

    worker.kill()
    monitored.start_worker()
    monitored.wait_for(f'celery_singleton_acquired_total{{task="{EXPORT}"}} == 0')
    assert_silent()


def test_each_query_of_the_dashboard_shows_what_has_happened(monitored, send, store, label):
    def highest(title, *tasks):
        return monitored.highest(PANELS[title]["targets"][0], *tasks)

    worker = start_normal_work(monitored, send, label)
    # A healthy system shows zeros, so that "no data" always means that metrics are missing.
    assert (highest("Lost locks"), highest("Redis outages")) == (0, 0)
    wait_until(lambda: highest("Workers down") == 0, "the worker is up")
    wait_until(lambda: highest("Exporter") == 1, "the exporter is up")
    open_gate(label)
    send("lose_at_once", ODD_NAME)
    monitored.wait_for("celery_singleton_wait_seconds_count == 1")
    monitored.wait_for(f'celery_singleton_hold_seconds_count{{task="{EXPORT}"}} == 2')
    monitored.wait_for("celery_singleton_lost_total == 1")
    store.kill()
    send("export", "another lock")  # a call that joins a line would not ask Redis
    monitored.wait_for("celery_singleton_store_errors_total > 0")
    wait_until(lambda: highest("Exporter") == 0, "the exporter is down while Redis is")
    store.restart()
    worker.kill()

    for title, panel in PANELS.items():
        for target in panel["targets"]:
            wait_until(lambda t=target: monitored.highest(t) > 0, f"{title} shows more than 0")
    # Two exporters report each of these.
    for title in ("Locks held", "Waiting tasks", "Runnable tasks"):
        assert highest(title, EXPORT) == 1, title
    assert {EXPORT, ODD_NAME} <= set(monitored.selectable_tasks())
    assert highest("Lost locks", ODD_NAME) == highest("Lost locks", ODD_NAME, EXPORT) == 1
    assert highest("Lost locks", EXPORT) == 0


def test_each_alert_fires_when_its_fault_is_caused(monitored, send, caller, store, new_label):
    fired = {}

    def fires(rule, **labels):
        def matching():
            alerts = monitored.alerts(SHORTENED).get(rule, ())
            return [alert for alert in alerts if labels.items() <= alert["labels"].items()]

        (fired[rule],) = wait_until(
            matching, f"{rule} fires for {labels}"
        )  # once, not per exporter
        assert fired[rule]["state"] == "firing"

    def is_silent(*rules):
        wait_until(lambda: not set(rules) & set(monitored.alerts(SHORTENED)), f"no {rules}")

    # A prefork worker without its directory counts nothing. A manual lock is held for too long.
    worker, gate = monitored.start_worker(has_directory=False), new_label()
    holding = send("hold_manually", ODD_NAME, gate)
    fires("CeleryLockMetricsMissing")
    fires("CeleryLockHeldTooLong", task=ODD_NAME)
    assert command_of(fired["CeleryLockHeldTooLong"])[-1] == ODD_NAME
    open_gate(gate)
    holding.get(DEADLINE)

    # The worker and the exporter crash, and are replaced.
    is_silent("CeleryLockWorkerDown", "CeleryLockExporterDown", "CeleryLockHeldTooLong")
    worker.kill()
    monitored.stop_exporter()
    fires("CeleryLockWorkerDown", instance=f"127.0.0.1:{monitored.worker_port}")
    fires("CeleryLockExporterDown")
    monitored.start_exporter()
    monitored.start_worker()
    is_silent("CeleryLockWorkerDown", "CeleryLockExporterDown", "CeleryLockLineStuck")

    # No beat sends a scheduled task, until this test does.
    fires("CeleryPeriodicTaskNotRunning", task="dashboard_tasks.notify")
    send("notify")
    is_silent("CeleryPeriodicTaskNotRunning")

    # Somebody forgets a pause.
    gate = new_label()
    key = send("key_of_export", gate).get(DEADLINE)
    locks(caller).pause(key, 3600)
    send("export", gate)
    fires("CeleryLockLineStuck", task=EXPORT)
    locks(caller).resume(key)
    monitored.wait_for(f'celery_singleton_acquired_total{{task="{EXPORT}"}} == 1')
    is_silent("CeleryLockLineStuck", "CeleryLockMetricsMissing", "CeleryLockLost")

    # A second call waits for a second or more, and then the lock is deleted under the running task.
    send("export", gate)
    waiting = f'celery_singleton_waiting{{task="{EXPORT}"}}'
    monitored.wait_for(f'celery_singleton_holders{{task="{EXPORT}"}} == 1 and {waiting} == 1')
    monitored.wait_for_evaluation(SHORTENED)
    with store.client() as client:
        assert client.delete(key)
    open_gate(gate)
    fires("CeleryLockLost", task=EXPORT)
    fires("CeleryLockWaitTooLong", task=EXPORT)

    # A lock is lost before Prometheus has seen a 0 for it.
    send("lose_at_once", "never seen before")
    fires("CeleryLockLost", task="never seen before")

    # Redis goes down.
    is_silent("CeleryLockStoreDown", "CeleryLockExporterDown")
    store.kill()
    send("export", "another lock")  # a call that joins a line would not ask Redis
    fires("CeleryLockStoreDown")
    fires("CeleryLockExporterDown")

    assert set(fired) == set(RULES)
    for alert in fired.values():
        assert alert["labels"]["severity"] in ("warning", "critical")
        assert not re.search("error expanding|<no value>", str(alert["annotations"]))
        assert_is_a_command(command_of(alert))


def command_of(alert):
    """The words of the last line of its description, as a shell splits them."""
    return shlex.split(alert["annotations"]["description"].splitlines()[-1])


def assert_is_a_command(words):
    assert words[:3] == ["celery", "-A", "shop"]
    command, words = celery, words[3:]
    while isinstance(command, Group):
        verb, command, words = command.resolve_command(Context(command), words)
    if verb != "inspect":  # Celery's own, whose options need an app
        command.make_context(verb, words)


def lost(instance):
    return f'celery_singleton_lost_total{{task="t",instance="{instance}"}}'


def exporter(instance):
    return f'up{{job="celery-singleton-exporter",instance="{instance}"}}'


LINE = {
    'celery_singleton_waiting{task="t"}': "5x60",
    'celery_singleton_waiting_for_rate{task="t"}': "0x60",
    'celery_singleton_holders{task="t"}': "0x60",
}
STOPPED = "CeleryPeriodicTaskNotRunning"
NAMED = {'celery_singleton_interval_seconds{task="t",lock="stock"}': "60x20"}


def periodic(seconds, acquired, **more):
    """A task with this interval, for three days, and its count of acquired locks."""
    series = {"interval_seconds": f"{seconds}x4320", "acquired_total": acquired, **more}
    return {f'celery_singleton_{name}{{task="t"}}': values for name, values in series.items()}


#: Too slow to cause for real. Name → (rule, a sample a minute, minute → whether it fires).
#: "0x20" is 21 zeros, and "_x20" is 20 minutes without a sample.
HISTORIES = {
    "a loss": ("CeleryLockLost", {lost("a"): "0x20 1x20"}, {20: False, 21: True, 32: False}),
    "a loss before the first scrape": (
        "CeleryLockLost",
        {lost("a"): "_x20 1x20"},
        {20: True, 29: True, 31: False},
    ),
    "a new worker crashes after its loss": ("CeleryLockLost", {lost("a"): "1 stale"}, {8: True}),
    "a restart after an old loss, and a new loss": (
        "CeleryLockLost",
        {lost("a"): "1x20 stale 0x10 1x5"},
        {21: False, 25: False, 33: True},
    ),
    "failed scrapes after an old loss": (
        "CeleryLockLost",
        {lost("a"): "1x20 stale _x20 1x20"},
        dict.fromkeys(range(11, 60), False),
    ),
    "one worker restarts while another loses a lock": (
        "CeleryLockLost",
        {lost("a"): "1x20 0x5", lost("b"): "0x20 1x5"},
        {20: False, 22: True},
    ),
    "a worker starts during an outage": (
        "CeleryLockStoreDown",
        {"celery_singleton_store_errors_total": "_x20 1x20"},
        {20: True, 31: False},
    ),
    "one exporter fails, and then the other": (
        "CeleryLockExporterDown",
        {exporter("a"): "0x30", exporter("b"): "1x20 0x9"},
        {20: False, 22: False, 23: True},
    ),
    "the exporter's job is missing": ("CeleryLockExporterDown", {}, {3: True}),
    "a deploy, and then a crash": (
        "CeleryLockWorkerDown",
        {'up{job="celery-singleton-workers"}': "1 0x3 1x4 0x10"},
        {4: False, 14: False, 15: True},
    ),
    "no worker is scraped": (
        "CeleryLockMetricsMissing",
        {'celery_singleton_holders{task="t"}': "1 stale"},
        {4: False, 6: True},
    ),
    "a task hangs": (
        "CeleryLockHeldTooLong",
        {'celery_singleton_oldest_hold_seconds{task="t"}': "0+60x10"},
        {5: False, 6: True},
    ),
    "waits grow beyond a minute": (
        "CeleryLockWaitTooLong",
        {
            'celery_singleton_wait_seconds_bucket{task="t",le="60.0"}': "0+1x20 20x10",
            'celery_singleton_wait_seconds_bucket{task="t",le="300.0"}': "0+1x30",
            'celery_singleton_wait_seconds_bucket{task="t",le="+Inf"}': "0+1x30",
        },
        {20: False, 22: True},
    ),
    "a periodic task stops, and runs again": (
        STOPPED,
        periodic(60, "0+1x20 20x99 21+1x10"),
        {**dict.fromkeys(range(24), False), 26: True, 120: True, 122: False},
    ),
    "a periodic task has never run": (STOPPED, periodic(60, "0x20"), {3: False, 5: True}),
    "its workers are gone": (STOPPED, periodic(60, "0+1x20 stale"), {22: False, 200: True}),
    "a night is missed": (
        STOPPED,
        periodic(86400, "0x9 1x1439 2x2800"),
        {1449: False, 2900: False, 3700: True},
    ),
    "each run is on a new worker": (
        STOPPED,
        periodic(3600, "1 1 stale _x57 1 1 stale _x57 1 1 stale"),
        {119: False, 179: False},
    ),
    "a run outlasts its interval": (STOPPED, periodic(60, "1x20", holders="1x20"), {20: False}),
    "no worker has the periodic task": (STOPPED, NAMED, {3: False, 5: True}),
    "a long run has a lock_name": (
        STOPPED,
        {**NAMED, 'celery_singleton_holders{task="stock"}': "1x20"},
        {20: False},
    ),
    "a periodic task has no lock": (STOPPED, periodic(60, "_"), {20: False}),
    "a task is not periodic": (STOPPED, periodic(60, "1x20", interval_seconds="_"), {20: False}),
    "a line does not move": ("CeleryLockLineStuck", LINE, {14: False, 15: True}),
    "a line of very short tasks": (
        "CeleryLockLineStuck",
        {**LINE, 'celery_singleton_acquired_total{task="t"}': "0+1x60"},
        {30: False},
    ),
    "a line behind a running task": (
        "CeleryLockLineStuck",
        {**LINE, 'celery_singleton_holders{task="t"}': "1x60"},
        {30: False},
    ),
    "a line behind a rate limit": (
        "CeleryLockLineStuck",
        {**LINE, 'celery_singleton_waiting_for_rate{task="t"}': "5x60"},
        {30: False},
    ),
}


def promtool(*args):
    command = [program_or_skip("promtool"), *map(str, args)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE)
    assert done.returncode == 0, done.stdout + done.stderr


def test_promtool_accepts_the_files():
    promtool("check", "rules", ALERTS)
    promtool("check", "config", FOLDER / "prometheus.yml")


@pytest.mark.parametrize("name", HISTORIES)
def test_the_shipped_rules_fire_and_resolve_on_time(name, tmp_path):
    rule, series, expected = HISTORIES[name]
    count = f'count(ALERTS{{alertname="{rule}",alertstate="firing"}}) or vector(0)'
    test = {
        "interval": "1m",
        "input_series": [{"series": key, "values": values} for key, values in series.items()],
        "promql_expr_test": [
            {"expr": count, "eval_time": f"{minute}m", "exp_samples": [{"value": int(fires)}]}
            for minute, fires in expected.items()
        ],
    }
    file = tmp_path / "test.yml"
    file.write_text(yaml.safe_dump({"rule_files": [str(ALERTS)], "tests": [test]}), "utf-8")

    promtool("test", "rules", file)


def test_each_panel_has_a_description_a_unit_and_the_selected_data_source():
    for part in (*PANELS.values(), VARIABLES["task"]):
        assert part["description"]
        assert part["datasource"]["uid"] == "${datasource}"
    assert all(panel["fieldConfig"]["defaults"]["unit"] for panel in PANELS.values())
    assert set(VARIABLES) == {"datasource", "task"}
    assert VARIABLES["task"]["multi"]  # or Grafana would not escape the selected name
