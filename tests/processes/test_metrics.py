"""Programs that count locks: those of the manual and its examples, and one that forks."""

from __future__ import annotations

import os
import socket
import subprocess
import sys

from support.pages import ROOT, blocks

PAGE = ROOT / "docs" / "operations" / "monitoring.md"

#: One run has its lock; another one finds it held as a manual lock.
TWO_RUNS = """
from threading import Thread

from celery import Celery
from celery_singleton_lock import SingletonTask

app = Celery("shop")
app.conf.update(task_always_eager=True, singleton_store_url="memory://")

@app.task(base=SingletonTask, on_conflict="skip")
def report(): ...

report.delay()
with report.lock():
    other = Thread(target=report.delay)
    other.start()
    other.join()
"""


def example(name):
    return (ROOT / "examples" / "monitoring" / name).read_text("utf-8")


def run(script, **environment):
    """Run it in a process of its own, and return what it has printed."""
    command = [sys.executable, "-W", "error", "-c", script]
    environment = {**os.environ, **environment}
    return subprocess.run(
        command, env=environment, check=True, stdout=subprocess.PIPE, text=True
    ).stdout


def test_opentelemetry_gets_the_documented_metrics():
    reader = """
from opentelemetry import metrics
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader

reader = InMemoryMetricReader()
metrics.set_meter_provider(MeterProvider([reader]))
"""
    report = """
for metric in reader.get_metrics_data().resource_metrics[0].scope_metrics[0].metrics:
    for point in metric.data.data_points:
        count = point.value if hasattr(point, "value") else point.count
        print(metric.name, dict(point.attributes), count)
"""
    printed = run(reader + example("to_opentelemetry.py") + TWO_RUNS + report)

    assert sorted(printed.splitlines()) == [
        "celery.singleton.acquired {'task': 'shop.report'} 2",
        "celery.singleton.conflicts {'task': 'shop.report', 'outcome': 'skip'} 1",
        "celery.singleton.hold {'task': 'shop.report'} 2",
    ]


def test_statsd_gets_the_documented_metrics():
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server:
        server.bind(("127.0.0.1", 0))
        server.settimeout(0)
        host, port = server.getsockname()
        run(example("to_statsd.py") + TWO_RUNS, STATSD_HOST=host, STATSD_PORT=str(port))
        packets = [server.recv(1024).decode() for _ in range(5)]

    assert [packet.partition(":")[0] for packet in packets] == [
        "celery.singleton.acquired.shop.report",
        "celery.singleton.hold.shop.report",
        "celery.singleton.acquired.shop.report",
        "celery.singleton.conflicts.skip.shop.report",
        "celery.singleton.hold.shop.report",
    ]
    assert packets[0].endswith(":1|c")


def test_a_child_forked_during_a_metrics_update_can_update_metrics():
    run("""
import os, signal, threading, warnings

from celery_singleton_lock import LockEvent, lock_acquired, prometheus

warnings.simplefilter("ignore", DeprecationWarning)  # Python 3.12 warns of such forks
prometheus.count_locks()
is_counting, is_forking = threading.Event(), threading.Event()
os.register_at_fork(before=is_forking.set)

def count():
    with prometheus._counting:
        is_counting.set()
        is_forking.wait()

threading.Thread(target=count).start()
is_counting.wait()
child = os.fork()
if not child:
    signal.alarm(60)
    lock_acquired.send(sender=None, event=LockEvent("task", "id", "key"))
    os._exit(0)
assert os.waitpid(child, 0)[1] == 0
""")


def test_the_documented_prometheus_example_counts_locks():
    printed = run(
        next(block.text for block in blocks(ROOT / "docs/tutorial/first-lock.md") if block.name)
        + next(blocks(PAGE)).text
        + "app.conf.update(task_always_eager=True, singleton_store_url='memory://')\n"
        + "report.delay('May')\n"
        + "from prometheus_client import generate_latest; print(generate_latest().decode())"
    )

    assert 'celery_singleton_acquired_total{task="shop.report"} 1.0' in printed.splitlines()


def test_mark_process_dead_removes_the_apps_live_gauges_and_keeps_our_counts(tmp_path):
    script = """
import os

from billiard.process import current_process
from celery.signals import worker_process_init
from celery_singleton_lock import LockEvent, lock_acquired, prometheus
from prometheus_client import CollectorRegistry, Gauge, multiprocess

prometheus.count_locks()
busy, registry = Gauge("busy", "", multiprocess_mode="livesum"), CollectorRegistry()
multiprocess.MultiProcessCollector(registry)
for is_in_pool in (False, True, True):
    if not (pid := os.fork()):
        if is_in_pool:
            current_process().index = 0
            worker_process_init.send(sender=None)
        busy.inc()
        lock_acquired.send(sender=None, event=LockEvent("buy", "id", "key"))
        os._exit(0)
    os.waitpid(pid, 0)
    print(registry.get_sample_value("busy"), end=" ")
    multiprocess.mark_process_dead(pid)
print(registry.get_sample_value("busy"), end=" ")
print(registry.get_sample_value("celery_singleton_acquired_total", {"task": "buy"}))
"""
    assert run(script, PROMETHEUS_MULTIPROC_DIR=str(tmp_path)) == "1.0 1.0 1.0 0.0 3.0\n"
    assert len(list(tmp_path.glob("counter_*-0.db"))) == 1  # both pool processes have used it
