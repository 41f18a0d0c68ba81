"""The recipes of the guide to periodic tasks under all that can happen, and the one for Sentry."""

from __future__ import annotations

import re
from contextlib import ExitStack, closing
from functools import partial
from importlib.util import find_spec
from unittest.mock import Mock, patch

import pytest

from celery_singleton_lock import lock_refused
from celery_singleton_lock.app.locks import AppLocks
from support.contract.stopped_stores import show_everywhere
from support.jobs.periodic import (
    DOWNTIME,
    INTERVAL,
    LONG_WINDOW,
    RECIPE,
    ROWS,
    recipe_in,
    verdict,
)
from support.jobs.real_site import RealSite
from support.jobs.simulated_site import SimulatedSite
from support.pages import ROOT
from support.servers import missing
from support.unit.alone_with_celery import no_results_of_other_tests, no_tasks_of_other_tests  # noqa: F401
from support.worker.local_nodes import WORKERS

#: What the guide recommends for Sentry, and adds for a beat that has not imported the task.
SHORT_WINDOW = {"lock_duplicate_window": 1, "time_limit": RECIPE["time_limit"]}
COLUMNS = {
    "recipe": RECIPE,
    "with a short window": RECIPE | SHORT_WINDOW,
    "with a long window": LONG_WINDOW,
    "only a window": SHORT_WINDOW,
}
WITH_SCOPE = [column for column in COLUMNS if "lock_scope" in COLUMNS[column]]
WITH_WINDOW = [column for column in COLUMNS if "lock_duplicate_window" in COLUMNS[column]]
#: Row → column → what goes wrong. In all other cells, at most one old tick catches up, and the
#: first tick that is due once the lock is free does run. The guide's advice follows from this.
FAULTS = {
    "You also send the task yourself": {"with a long window": "skips ticks"},
    "A run fails, and is retried later": dict.fromkeys(WITH_SCOPE, "skips ticks"),
    "Two beats run": dict.fromkeys(COLUMNS.keys() - {"with a long window"}, "runs too often"),
    "The workers are down, and the task keeps failing": {"only a window": "runs old ticks"},
    "Beat's clock is several intervals behind": dict.fromkeys(WITH_WINDOW, "skips ticks"),
    "Beat's clock is several intervals ahead, and the workers are down": {
        "only a window": "runs old ticks"
    },
    "The locks' Redis is down": {"recipe": "runs old ticks"},
}
SCHEDULERS = {
    "celery": "celery.beat:PersistentScheduler",
    "django_celery_beat": "django_celery_beat.schedulers:DatabaseScheduler",
    "redbeat": "redbeat:RedBeatScheduler",
}


@pytest.fixture
def new_site(new_stopped_store, monkeypatch):
    def new_site(options):
        store, clock = new_stopped_store()
        site = SimulatedSite(store, show_everywhere(clock, monkeypatch), options)
        stack.enter_context(closing(site.office))
        return site

    with ExitStack() as stack, patch.object(AppLocks, "start_renewing"):  # the site renews
        yield new_site


def test_the_readme_has_the_recipe_of_the_guide():
    options, interval = recipe_in(ROOT / "README.md")
    (limit,) = re.findall(r"task_time_limit = (\d+)", (ROOT / "README.md").read_text("utf-8"))

    assert ({**options, "time_limit": int(limit)}, interval) == (RECIPE, INTERVAL)


def expected(row, column):
    return FAULTS.get(row, {}).get(column, "right")


@pytest.mark.parametrize("column", COLUMNS)
@pytest.mark.parametrize("row", ROWS)
def test_each_cell_by_a_stopped_clock(new_site, row, column):
    happen, *variants = ROWS[row]
    for variant in variants:
        site = new_site(COLUMNS[column])

        happen(site, **variant)

        assert verdict(site) == expected(row, column), variant
        if site.longest_queue is not None:
            # With the scope, they are one call, which is sent again each minute.
            ticks, _ = site.finish()
            calls = [tick for tick in ticks[:DOWNTIME] if tick.task_id]
            assert site.longest_queue == DOWNTIME
            assert len(calls) == (1 if column in WITH_SCOPE else DOWNTIME)


@pytest.mark.parametrize(
    ("options", "row", "fault"),
    [
        ({}, "The workers are down", "runs old ticks"),
        ({"lock_limit": 2}, "A run outlasts the interval, with several", "overlaps"),
        ({"lock_min_hold_from_start": 50}, "A tick starts late", "skips ticks"),
        ({"lock_duplicate_window": INTERVAL}, "Ticks have jitter", "skips ticks"),
        ({"lock_duplicate_window": INTERVAL / 2}, "Two beats run", "runs too often"),
    ],
)
def test_other_recipes_go_wrong(new_site, options, row, fault):
    site = new_site(options)
    happen, variant, *_ = ROWS[row]

    happen(site, **variant)

    assert verdict(site) == fault


@pytest.mark.nightly(part="schedulers")
@pytest.mark.parametrize("package", SCHEDULERS)
@pytest.mark.parametrize("row", ROWS)
def test_the_recipe_with_a_real_scheduler(request, tmp_path_factory, row, package):
    if not find_spec(package):
        missing("This needs pip install --group schedulers")
    happen, variant, *_ = ROWS[row]
    nodes = request.node.stash.setdefault(WORKERS, [])
    column = "with a long window" if row == "Two beats run" else "recipe"
    new_folder = partial(tmp_path_factory.mktemp, "site")
    with ExitStack() as stack:
        site = RealSite(SCHEDULERS[package], COLUMNS[column], stack, new_folder, nodes)

        happen(site, **variant)

        assert verdict(site) == expected(row, column)


def test_sentry_gets_ok_for_a_skipped_tick_until_the_run_is_past_its_time_limit(new_site, request):
    handler = {}
    exec((ROOT / "examples" / "monitoring" / "sentry_check_ins.py").read_text("utf-8"), handler)
    request.addfinalizer(partial(lock_refused.disconnect, handler["end_check_in"]))
    check_in = handler["capture_checkin"] = Mock()
    site = new_site(SHORT_WINDOW)
    site.plan(duration=12)  # and this pool enforces no time limit
    site.start_worker(2)
    headers = {"sentry-monitor-slug": "prices", "sentry-monitor-check-in-id": "7"}
    send = partial(site.office.buy.apply_async, ("prices", "all"), headers=headers)

    send()
    send()
    twin = site.office.take()
    for minutes in (9, 2):
        site.wait(minutes)
        send()
    site.finish()
    site.office.run(twin)

    assert [call.kwargs["status"] for call in check_in.mock_calls] == ["ok", "error", "ok"]
