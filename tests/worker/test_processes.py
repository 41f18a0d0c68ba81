"""One app has one store, one process its own connections; a worker that cannot lock stays out."""

from __future__ import annotations

import subprocess
import sys
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor

import pytest
from celery import Celery

from celery_singleton_lock import DuplicateTaskError, SingletonTask
from redis_server import RedisServer
from support.apps.worker_app import hold, open_gate, run
from support.patience import patient
from support.started.wiretap import wiretap
from support.waiting import DEADLINE
from support.worker.tiers import SLOW
from support.worker_environment import PROGRAMS

#: In URLs that lead nowhere, or to a server that wants another one.
PASSWORD = "s3cr3t-pw"
RIGHT_PASSWORD = "r1ght-pw"
OTHER_UNUSABLE_URLS = [
    "redis://:{password}@127.0.0.1:no-number/0",
    "redis://{locked}/0",
    "redis://user:{password}@{locked}/0",
]


def app_at(url):
    """An app with a task that runs what it is given; its name is the same in each app."""
    app = Celery("twin", broker="memory://", backend="cache+memory://", set_as_current=False)
    app.conf.singleton_store_url = url

    options = {"lock_args": (), "on_conflict": "skip", "shared": False}

    @app.task(base=SingletonTask, name="worker_app.twin", **options)
    def twin(body):
        return body()

    return app


def is_refused_by(one, other):
    """Whether a run of ``other`` finds the lock held while one of ``one`` goes on."""

    def run_other():
        # In a thread of its own: in one and the same execution the lock is re-entrant.
        with ThreadPoolExecutor(1) as thread:
            task = other.tasks["worker_app.twin"]
            return thread.submit(task.apply, (lambda: "ran",)).result().result

    answer = one.tasks["worker_app.twin"].apply((run_other,), throw=True).get()
    assert answer == "ran" or isinstance(answer, DuplicateTaskError)
    return answer != "ran"


def test_apps_with_stores_in_memory_share_no_lock():
    one, other = app_at("memory://"), app_at("memory://")

    assert is_refused_by(one, one)
    assert not is_refused_by(one, other)


def test_apps_share_locks_exactly_when_their_redis_database_is_the_same(private_server):
    one, twin = app_at(private_server.url(0)), app_at(private_server.url(0))
    other = app_at(private_server.url(1))

    assert is_refused_by(one, twin)
    assert not is_refused_by(one, other)


def lock_commands(tap, key_part):
    """The commands on locks whose key contains ``key_part``."""
    return [
        command
        for command in tap.commands
        if command.words[0] == "EVALSHA" and key_part in command.words[3]
    ]


def test_a_forked_child_shares_neither_connections_nor_renewal_with_its_parent(private_server):
    program = PROGRAMS / "forked_child.py"

    with wiretap(private_server) as tap:
        subprocess.run(
            [sys.executable, program, private_server.url()], check=True, timeout=DEADLINE
        )

    by_parent, by_child = lock_commands(tap, "worker_app.parent"), lock_commands(tap, "app.child")
    # one to take it, one to release it, the rest renewals
    assert len(by_parent) >= 4
    assert len(by_child) >= 3
    assert {command.port for command in by_parent}.isdisjoint(command.port for command in by_child)


@pytest.mark.parametrize("whose", ["task", "manual"])
def test_a_forked_child_that_exits_does_not_release_its_parents_lock(private_server, whose):
    program = PROGRAMS / "forked_exit.py"

    done = subprocess.run(
        [sys.executable, str(program), private_server.url(), whose], timeout=DEADLINE
    )

    assert done.returncode == 0


def test_each_process_of_a_prefork_worker_has_connections_of_its_own(
    launch_worker, private_server, history, new_label
):
    labels = [new_label() for _ in range(3)]
    with wiretap(private_server) as tap:
        worker = launch_worker(concurrency=3, singleton_store_url=patient(private_server.url()))
        for label in labels:
            hold.apply_async((label,), queue=worker.worker_queue)
        runs = history.wait_for_starts(*labels, count=3)
        open_gate(*labels)
        history.wait_for_ends(*labels, count=3)

    pids_by_port = defaultdict(set)
    for command in lock_commands(tap, "worker_app.label"):
        if ":fencing" in "".join(command.words[4:5]):  # acquire; its pid is the fifth argument
            pids_by_port[command.port].add(int(command.words[3 + int(command.words[2]) + 4]))
    ports_of_main = {command.port for command in lock_commands(tap, ":check:")}
    assert len(ports_of_main) == 1
    assert set.union(*pids_by_port.values()) == {run.pid for run in runs}
    assert [len(pids) for pids in pids_by_port.values()] == [1, 1, 1]
    assert ports_of_main.isdisjoint(pids_by_port)


def refusal(worker):
    """What a worker that does not start says about it."""
    assert worker.container.wait_for_exit() != 0
    output = worker.logs()
    assert "Traceback" not in output
    assert "ready." not in output
    assert PASSWORD not in output
    (line,) = [line for line in output.splitlines() if line.startswith("Error: ")]
    return line


def test_a_store_in_memory_is_refused_by_a_pool_of_several_processes(launch_worker):
    worker = launch_worker(pool="prefork", singleton_store_url="memory://")

    line = refusal(worker)

    assert "memory://" in line
    assert "singleton_store_url" in line


@SLOW
def test_a_memory_store_is_accepted_by_the_threads_pool(start_worker, label):
    worker = start_worker(pool="threads", singleton_store_url="memory://")

    assert run.apply_async((label,), queue=worker.worker_queue).get(timeout=DEADLINE) == label
    assert "Singleton locks are stored in memory:// (from singleton_store_url)" in worker.logs()


@pytest.fixture(scope="module")
def locked_server():
    """A Redis that wants ``RIGHT_PASSWORD``."""
    with RedisServer() as server:
        server.client().config_set("requirepass", RIGHT_PASSWORD)
        yield server


@pytest.mark.by_version
@pytest.mark.parametrize(
    "url",
    [
        "redis://:{password}@{locked}/0",
        *(pytest.param(url, marks=SLOW) for url in OTHER_UNUSABLE_URLS),
    ],
)
def test_a_worker_without_a_usable_store_refuses_to_start_and_prints_no_password(
    launch_worker, locked_server, url
):
    locked = f"127.0.0.1:{locked_server.port}"
    url = url.format(locked=locked, password=PASSWORD)
    worker = launch_worker(pool="solo", singleton_store_url=url)

    line = refusal(worker)

    assert "singleton_store_url" in line


@pytest.mark.parametrize(
    ("setting", "url"),
    [
        ("result_backend", "redis://:{password}@{nowhere}/0"),
        pytest.param("singleton_store_url", "rediss://:{password}@{nowhere}/0", marks=SLOW),
        pytest.param("singleton_store_url", "unix://:{password}@{folder}/redis.sock", marks=SLOW),
    ],
)
def test_a_worker_that_cannot_reach_its_store_starts_and_names_the_setting_but_no_password(
    start_worker, nowhere, tmp_path, setting, url
):
    url = url.format(nowhere=nowhere, folder=tmp_path, password=PASSWORD)

    worker = start_worker(pool="solo", **{"singleton_store_url": None, setting: url})

    (line,) = [line for line in worker.logs().splitlines() if "Starting anyway" in line]
    assert f"comes from {setting}" in line
    assert PASSWORD not in worker.logs()


def test_a_worker_that_starts_logs_no_password(start_worker, locked_server, label):
    url = f"redis://:{RIGHT_PASSWORD}@127.0.0.1:{locked_server.port}/0"

    worker = start_worker(pool="solo", singleton_store_url=url)

    assert run.apply_async((label,), queue=worker.worker_queue).get(timeout=DEADLINE) == label
    assert f"redis://127.0.0.1:{locked_server.port}/0" in worker.logs()
    assert RIGHT_PASSWORD not in worker.logs()


def test_a_worker_whose_locks_are_switched_off_needs_no_store_and_runs_copies_side_by_side(
    start_worker, nowhere, history, label
):
    worker = start_worker(
        pool="threads", singleton_enabled=False, singleton_store_url=f"redis://{nowhere}"
    )

    copies = [hold.apply_async((label,), queue=worker.worker_queue) for _ in range(2)]
    history.wait_for_starts(label, count=2)
    open_gate(label)

    assert [copy.get(timeout=DEADLINE) for copy in copies] == [label, label]
    assert "singleton_enabled is False" in worker.logs()


def test_a_worker_warns_at_startup_of_tasks_without_a_time_limit(worker):
    assert "WARNING/MainProcess] No time limit applies to " in worker.logs()
