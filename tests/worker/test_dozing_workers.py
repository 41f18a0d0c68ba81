"""Real workers that doze. How soon they get a free lock is in ``contract/test_dozing.py``."""

from __future__ import annotations

import json
import time
from itertools import pairwise

import pytest

from celery_singleton_lock import lock, locks
from celery_singleton_lock.locking.stores.scripts.constants import LONGEST_DOZE
from support.apps.worker_app import run_in_line
from support.patience import patient
from support.started.fault_proxy import FaultProxy
from support.started.wiretap import wiretap
from support.waiting import DEADLINE, wait_until
from support.worker.operator_commands import run_command
from support.worker.tiers import ORDER, SLOW


@pytest.fixture
def our_app(new_app, private_server):
    return new_app(singleton_store_url=patient(private_server.url()), singleton_lock_ttl=3600)


@pytest.fixture
def held(our_app, label):
    """The lease of the test itself on the lock of ``run_in_line(label)``."""
    with lock(our_app, run_in_line.lock_name, label) as lease:
        yield lease


@pytest.fixture
def line_up(held, start_worker, private_server, label):
    """Starts a worker, and waits until it dozes with so many runs."""

    def line_up(count, url=None, connection=None, **settings):
        url = url or patient(private_server.url())
        worker = start_worker(concurrency=1, singleton_store_url=url, **settings)
        queue = worker.worker_queue
        results = [
            run_in_line.apply_async((label,), queue=queue, connection=connection)
            for _ in range(count)
        ]

        def dozes():
            keys = client.scan_iter("*:line:*", _type="string")
            places = (json.loads(client.get(key) or "{}") for key in keys)
            return any(
                (place["worker"], place["waiting"]) == (worker.hostname(), count)
                for place in places
                if isinstance(place, dict) and "dozes" in place
            )

        with private_server.client() as client:
            wait_until(dozes, "it dozes")
        return worker, results

    return line_up


@ORDER
@pytest.mark.by_version
@pytest.mark.parametrize("pool", ["prefork", "gevent", "threads", "solo", "eventlet"])
def test_a_worker_stays_in_line_with_few_round_trips(
    line_up, held, our_app, private_server, label, pool
):
    _, results = line_up(15, pool=pool)

    began = time.monotonic()
    with wiretap(private_server) as tap:
        time.sleep(LONGEST_DOZE + 1)
    seconds = time.monotonic() - began

    scripts = [command for command in tap.without_renewals() if command.words[0] == "EVALSHA"]
    assert 1 <= len(scripts) <= seconds / 2  # an alert process sends three times as many
    wait_until(lambda: [status.waiting for status in locks(our_app)] == [15], "all are in line")
    held.release()
    assert [result.get(timeout=DEADLINE) for result in results] == [label] * 15


@SLOW
def test_a_killed_worker_is_handed_the_lock_once_however_many_runs_it_had(
    line_up, held, private_server, label
):
    dead, _ = line_up(10, name="dead")
    _, (result,) = line_up(1, name="alive")

    dead.kill()
    with private_server.client() as client, client.monitor() as monitor:
        held.release()
        assert result.get(timeout=DEADLINE) == label
        client.echo("over")
        commands = list(iter(lambda: monitor.next_command()["command"], "ECHO over"))

    assert sum(" heir " in command and dead.hostname() in command for command in commands) <= 1


@SLOW
@pytest.mark.parametrize(
    ("other_workers", "outlook"),
    [
        (0, "If that worker has crashed, the task waits until you start a worker"),
        (1, "is not responding. If it has crashed, the broker will redeliver the task"),
    ],
    ids=["alone", "beside another"],
)
def test_why_does_not_trust_the_place_of_a_killed_worker(
    line_up, start_worker, our_app, private_server, other_workers, outlook
):
    def why():
        return run_command(our_app, "why", result.id)[1]

    # Given a broker on which no worker of another test answers
    broker_url = our_app.conf.broker_url = private_server.url(2)
    for _ in range(other_workers):
        start_worker(concurrency=1, broker_url=broker_url)

    # And a run that a dozing worker has parked
    with our_app.connection_for_write() as connection:
        dead, (result,) = line_up(1, connection=connection, broker_url=broker_url)
    wait_until(lambda: "worker process)\n  The lock" in why(), "its worker confirms that")

    # When that worker is killed, and its place has not lapsed yet, however slow this machine is
    with private_server.client() as client:
        line = {key: client.dump(key) for key in client.scan_iter("*:line:*")}
        dead.kill()
        for key in filter(line.get, line):
            client.restore(key, 0, line[key], replace=True)

    # Then why says what becomes of the run
    assert outlook in why()


@ORDER
def test_a_silent_redis_does_not_use_up_the_wait_timeout_of_a_dozing_worker(
    line_up, held, private_server, label, request
):
    proxy, timeout = FaultProxy(private_server.port), 20
    request.addfinalizer(proxy.stop)
    _, (result,) = line_up(1, proxy.url(), singleton_lock_wait_timeout=timeout)

    proxy.freeze()
    time.sleep(timeout + 1)
    proxy.heal()
    time.sleep(2)
    held.release()

    assert result.get(timeout=DEADLINE) == label


@ORDER
@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent", "eventlet"])
def test_a_worker_does_not_stall_after_a_resume_of_many_locks(
    our_app, start_worker, private_server, new_label, pool
):
    """On gevent and eventlet, it could wait two seconds at a time before it read on."""
    url = patient(private_server.url())
    worker = start_worker(pool=pool, concurrency=2, singleton_store_url=url)
    locks(our_app).pause(run_in_line, 10 * DEADLINE)
    calls = [(new_label(), 0.05) for _ in range(200)] * 2
    results = [run_in_line.apply_async(call, queue=worker.worker_queue) for call in calls]

    def all_wait():
        return sum(status.waiting for status in locks(our_app)) == len(calls)

    wait_until(all_wait, "all are in line")
    locks(our_app).resume(run_in_line)

    for result in results:
        result.get(timeout=DEADLINE)
    ends = sorted(result.date_done.timestamp() for result in results)
    assert sum(later - earlier > 1.0 for earlier, later in pairwise(ends)) < 8
