"""The table of option combinations matches what the code accepts."""

from __future__ import annotations

from contextlib import nullcontext

import pytest
from celery import Celery

from celery_singleton_lock import ConfigurationError, SingletonTask
from celery_singleton_lock.options.lock_options import SCOPES
from celery_singleton_lock.options.policies import POLICIES
from support.pages import ROOT

PAGE = (ROOT / "docs" / "reference" / "options.md").read_text("utf-8")
HEADER, _, *ROWS = [
    [cell.strip() for cell in line.strip("|").split("|")]
    for line in PAGE.partition("## Combining options")[2].partition("\n## ")[0].splitlines()
    if line.startswith("|")
]
CELLS = [
    (row[0], column, cell)
    for row in ROWS
    for column, cell in zip(HEADER[1:], row[1:], strict=True)
    if row[0] != column
]
VALUES = {"2": 2, "a_callable": staticmethod(lambda conflict: "wait")}


def option_in(heading):
    """The option that the heading of a row or a column begins with."""
    name, value = heading.split("`")[1].split("=")
    return {name: VALUES.get(value, value.strip('"'))}


def report(month): ...


def test_the_table_has_every_policy_and_every_scope_except_the_default():
    assert {f'`on_conflict="{name}"`' for name in POLICIES} <= {row[0] for row in ROWS}
    assert {f'`lock_scope="{name}"`' for name in SCOPES[1:]} <= set(HEADER)


@pytest.mark.parametrize("more", [{}, {"lock_min_hold_from_start": 5, "lock_on_retry": "hold"}])
@pytest.mark.parametrize(("row", "column", "cell"), CELLS)
def test_a_combination_binds_or_raises_as_its_cell_says(row, column, cell, more):
    app = Celery(backend="cache+memory://", set_as_current=False)
    app.conf.update(task_acks_late=True, task_reject_on_worker_lost=True)
    options = option_in(row) | option_in(column)
    refusal = pytest.raises(ConfigurationError, match="|".join(options))
    if options.get("lock_scope") == "workflow":
        options = {"lock_args": "month", **options}
    if "lock_rate" in options:
        options = {"lock_args": (), "lock_limit": 1, **options}
    if "lock_rate" in options or options.get("on_conflict") == "interrupt":
        more = {**more, "lock_min_hold_from_start": 0}

    with nullcontext() if cell.startswith("yes") else refusal:
        app.task(report, base=SingletonTask, shared=False, lazy=False, **options, **more)
