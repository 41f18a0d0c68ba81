"""Redis refuses a command or a key: when a worker starts, and while runs wait in it."""

from __future__ import annotations

import re
from collections import Counter

import pytest

from patience import patient
from store_commands import COMMANDS
from waiting import DEADLINE, wait_until
from worker_app import hold_in_line, open_gate, run_in_line

#: Rules of an ACL that take something away.
DENIALS = [*(f"-{each}" for each in COMMANDS), "resetkeys ~singleton:{*", "resetkeys"]


def set_rules(server, rules):
    with server.client() as client:
        client.execute_command("ACL", "SETUSER", "default", "allkeys", "+@all", *rules.split())


def warnings_of(worker):
    return re.findall(
        r"WARNING/.*? refused: .*?\. (?:While it refuses|Until it)(.*)", worker.logs()
    )


@pytest.mark.parametrize(
    ("rules", "named"),
    [
        ("-incr", "INCR"),
        ("resetkeys ~*:fencing ~*:check:* ~*:calls:*", r"such as singleton:\S+:1:"),
    ],
)
def test_a_worker_does_not_start_without_what_it_needs_later(
    launch_worker, private_server, rules, named
):
    set_rules(private_server, rules)

    worker = launch_worker(pool="threads", singleton_store_url=patient(private_server.url()))

    assert worker.container.wait_for_exit() == 1
    assert re.search(f"celery-singleton-lock: .* refused: .*{named}", worker.logs())
    assert "Traceback" not in worker.logs()


@pytest.mark.table
@pytest.mark.parametrize("rules", DENIALS)
def test_what_is_denied_while_runs_wait_is_one_warning_and_they_start_afterwards(
    start_worker, private_server, history, label, rules
):
    worker = start_worker(pool="threads", singleton_store_url=patient(private_server.url()))
    results = []

    def park_one_more():
        results.append(run_in_line.apply_async((label,), queue=worker.worker_queue))
        wait_until(lambda: worker.logs().count("waits in line for") == len(results), "it is parked")

    def refused():
        return worker.logs().count(" refused: ")

    hold_in_line.apply_async((label,), queue=worker.worker_queue)
    history.wait_for_starts(label)
    park_one_more()

    with private_server.client() as client:
        wait_until(lambda: client.info()["blocked_clients"], "the worker listens")
        set_rules(private_server, rules)
        client.client_kill_filter(_type="normal")  # another error comes first, and ends the doze
        for _ in range(3):
            park_one_more()
        wait_until(lambda: client.acl_log() or client.info()["blocked_clients"], "it is back")
        # Waiting does not need each command. But Redis knows whether it has refused any.
        if client.acl_log():
            wait_until(lambda: refused() >= 3, "it was refused three times")
            assert len(warnings_of(worker)) == 1
    set_rules(private_server, "")
    open_gate(label)

    assert [each.get(timeout=DEADLINE) for each in results] == [label] * 4
    assert set(Counter(warnings_of(worker)).values()) <= {1}
