"""Tables fit a terminal, and what is cut can still be pasted."""

from __future__ import annotations

import itertools
import math
import re
from types import SimpleNamespace

import pytest

from celery_singleton_lock import SingletonTask, lock
from celery_singleton_lock.locking.stores.base import Claimant, LockRequest
from celery_singleton_lock.locking.stores.workflows import Report, Workflow, step_name
from support.unit.cli_of_one_app import HERE

pytestmark = pytest.mark.lengthy

NAME = "acme_warehouse.integrations.carriers.tasks.synchronise_tracking_numbers"
WORKER = "celery@orders-worker-7f9c5b6d8-x2x4z"
ID = "7f9c5b6d-1f2e-4c3d-8b4a-5e6f7a8b9c0d"


@pytest.fixture
def terminal(monkeypatch):
    """Has the command write to a terminal of that width."""

    def terminal(width):
        is_a_terminal = SimpleNamespace(stdout=SimpleNamespace(isatty=lambda: True))
        monkeypatch.setattr("celery_singleton_lock.cli.tables.sys", is_a_terminal)
        monkeypatch.setenv("COLUMNS", str(width))

    return terminal


@pytest.mark.parametrize("width", [80, 100, 140, 200])
@pytest.mark.parametrize("words", [("list",), ("list", "--args")], ids=["list", "with arguments"])
def test_a_table_fits_and_its_locks_and_ids_can_be_pasted(
    singleton_says, app, store, take, terminal, width, words
):
    key = lock(app, NAME).key
    store.acquire(LockRequest(key, "owner", 30.0, Claimant(ID, WORKER, 7)))
    take("short", "rope", worker=HERE)
    terminal(width)

    lines = singleton_says(*words)[1].splitlines()

    assert max(map(len, lines)) <= width
    (row,) = [line for line in lines if key.rpartition(":")[2][:8] in line]
    task_id = re.search(r"7f9c5b6d\S*", row)[0]
    assert ID.startswith(task_id.rstrip("\u2026"))
    assert task_id == ID or width < 140
    for typed in (row.split()[0], task_id):
        assert "held" in singleton_says("why", typed)[1]


def test_piped_output_is_not_truncated(singleton_says, take, monkeypatch):
    take(ID, worker=WORKER)
    monkeypatch.setenv("COLUMNS", "40")

    said = singleton_says("list")[1]

    assert ID in said
    assert WORKER in said


def table_of(said):
    """The rows of a table as dicts, by the titles of its columns."""
    table = said.partition("Widen the terminal")[0]
    lines = [line for line in table.splitlines() if not line.startswith("\u2500")]
    titles, *rows = (re.split("  +", line.strip()) for line in lines)
    return [dict(zip(titles, row, strict=True)) for row in rows]


def body():
    """Does nothing."""


KINDS = {
    "plain": {},
    "seats": {"lock_limit": 1000},
    "rate": {"lock_limit": math.inf, "lock_rate": "10000/h"},
    "workflow": {"lock_scope": "workflow"},
}
OWN_COLUMNS = {"plain": "TTL", "seats": "SEATS", "rate": "RATE", "workflow": "STEPS"}
MIXES = [mix for size in (1, 2, 3, 4) for mix in itertools.combinations(KINDS, size)]


@pytest.mark.parametrize("is_long", [False, True], ids=["short", "long and in trouble"])
@pytest.mark.parametrize("words", [("list",), ("list", "--args")], ids=["list", "with arguments"])
@pytest.mark.parametrize("kinds", MIXES, ids="+".join)
def test_list_shows_the_age_at_80_columns_and_names_what_it_hides(
    singleton_says, app, store, terminal, monkeypatch, kinds, words, is_long
):
    for kind in kinds:
        name, task_id, worker = (f"{NAME}_{kind}", ID, WORKER) if is_long else (kind, "a", HERE)
        options = {"name": name, "lock_args": (), "on_conflict": "wait", **KINDS[kind]}
        task = app.task(base=SingletonTask, shared=False, **options)(body)
        owner = "flow-1" if kind == "workflow" else kind  # the store recognises a workflow by that
        key, token = task.lock().key, task._singleton_options.terms.token(owner)
        store.acquire(LockRequest(key, token, 30.0, Claimant(task_id, worker, 7)))
        if kind == "workflow":
            flow = Workflow(key, token, name, task_id, store.holder(key).fencing_token, 0, 30, 60)
            steps = [(step_name(f"{n:08}", "load", f"step-{n}"), 0.0) for n in range(12)]
            store.report_steps([Report(flow, "leave", "", "", published=steps)])
        if is_long:
            store.pause(key, "ann@ops", 7, 60.0)
    seconds = 365 * 86400 + 23 * 3600 if is_long else 5
    monkeypatch.setattr("celery_singleton_lock.inspection.rows.age", lambda _: seconds)
    app.control.say["active"] = {WORKER: [{"id": ID, "args": repr([NAME]), "kwargs": "{}"}]}
    whole = table_of(singleton_says(*words)[1])
    terminal(80)

    said = singleton_says(*words)[1]

    rows = table_of(said)
    assert max(map(len, said.splitlines())) <= 80
    assert [row["AGE"] for row in rows] == ["365d 23h" if is_long else "5s"] * len(kinds)
    assert [row["STATE"] for row in rows] == [row["STATE"] for row in whole]
    assert ("ARGUMENTS" in rows[0]) == ("--args" in words)
    assert {OWN_COLUMNS[kind] for kind in kinds} <= {*whole[0]}
    hidden = [title for title in whole[0] if title not in rows[0]]
    assert " ".join(said.partition("Widen the terminal to see:")[2].split()) == ", ".join(hidden)
