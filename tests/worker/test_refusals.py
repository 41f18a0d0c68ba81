"""Redis refuses a command or a key: when a worker starts, and while runs wait in it."""

from __future__ import annotations

import re
from collections import Counter

import pytest

from support.apps.worker_app import hold_in_line, open_gate, run_in_line
from support.patience import patient
from support.store_commands import COMMANDS
from support.tasks import rerun_tasks
from support.waiting import DEADLINE, wait_until
from support.worker.tiers import SLOW

#: Rules of an ACL that take something away.
DENIALS = [*(f"-{command}" for command in COMMANDS), "resetkeys ~singleton:{*", "resetkeys"]
FLOWS = {"app_module": "support.apps.workflow_app", "include": None}


def once(worker, consequence):
    """Wait until work with this consequence was refused three times, with one warning."""
    wait_until(lambda: worker.logs().count(consequence) >= 3, "it was refused three times")
    return sum(consequence in warning for warning in warnings_of(worker)) == 1


def set_rules(server, rules):
    with server.client() as client:
        client.execute_command("ACL", "SETUSER", "default", "allkeys", "+@all", *rules.split())


def warnings_of(worker):
    return re.findall(
        r"WARNING/.*? refused: .*?\. (?:Until this is fixed|Until it recovers)(.*)", worker.logs()
    )


@pytest.mark.parametrize(
    ("rules", "named"),
    [
        ("-incr", "INCR"),
        pytest.param(
            "resetkeys ~*:fencing ~*:check:* ~*:calls:*", r"such as singleton:\S+:1:", marks=SLOW
        ),
    ],
)
def test_a_worker_refuses_to_start_if_redis_denies_something_that_it_needs_later(
    launch_worker, private_server, rules, named
):
    set_rules(private_server, rules)

    worker = launch_worker(pool="threads", singleton_store_url=patient(private_server.url()))

    assert worker.container.wait_for_exit() == 1
    assert re.search(f"celery-singleton-lock: .* refused: .*{named}", worker.logs())
    assert "Traceback" not in worker.logs()


@pytest.mark.parametrize(
    "rules", [pytest.param(denial, marks=[SLOW] * (denial != "-BLPOP")) for denial in DENIALS]
)
def test_a_command_denied_while_runs_wait_logs_one_warning_and_they_start_afterwards(
    start_worker, private_server, history, label, rules
):
    worker = start_worker(pool="threads", singleton_store_url=patient(private_server.url()))
    results = []

    def park_one_more():
        results.append(run_in_line.apply_async((label,), queue=worker.worker_queue))
        wait_until(
            lambda: worker.logs().count("is waiting in line for") == len(results), "it is parked"
        )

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

    assert [result.get(timeout=DEADLINE) for result in results] == [label] * 4
    assert set(Counter(warnings_of(worker)).values()) <= {1}


def _debounce(app, queue, label):
    for number in range(3):
        rerun_tasks.debounced.apply_async((label, number), queue=queue, countdown=3600)


def _interrupt(app, queue, label):
    app.send_task("interrupt_tasks.render", (label,), queue=queue)


def _run_a_workflow(app, queue, label):
    step = {"task": "flow.plain", "args": (label, label), "options": {"queue": queue}}
    app.send_task("flow.aborting", (label, step), queue=queue)


def _row(feature, *row):
    return pytest.param(*row, id=feature)


@SLOW
@pytest.mark.parametrize(
    ("tasks", "start", "consequence"),
    [
        _row("debounce", {}, _debounce, "calls are not debounced"),
        _row(
            "interrupt",
            {"include": ["support.tasks.interrupt_tasks"]},
            _interrupt,
            "do not interrupt",
        ),
        _row("workflow", FLOWS, _run_a_workflow, "while their steps are running"),
    ],
)
def test_a_feature_warns_once_of_what_a_denied_command_breaks(
    start_worker, private_server, app, history, label, tasks, start, consequence
):
    worker = start_worker(
        pool="threads", singleton_store_url=patient(private_server.url()), **tasks
    )
    if tasks:  # its thread works for a running body
        start(app, worker.worker_queue, label)
        history.wait_for_starts(label)

    set_rules(private_server, "-evalsha")
    if not tasks:
        start(app, worker.worker_queue, label)

    assert once(worker, consequence)


@SLOW
@pytest.mark.parametrize(
    ("command", "consequence"),
    [("zcount", "until the visibility_timeout"), ("hgetall", "calls in a long line")],
)
def test_a_command_denied_by_a_redis_broker_logs_one_warning(
    start_worker, private_server, command, consequence
):
    set_rules(private_server, f"-{command}")

    assert once(start_worker(pool="threads", broker_url=private_server.url()), consequence)
