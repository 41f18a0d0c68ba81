"""``limit``, and what other verbs and the metrics show of rates and overrides, on each store."""

from __future__ import annotations

import json
import re

import pytest

from celery_singleton_lock import locks, prometheus
from celery_singleton_lock.inspection.descriptions import short
from support.contract.both_stores import store_by_real_clock as store
from support.unit.cli_of_one_app import THERE, app, singleton_says
from support.unit.limited_tasks import runs

__all__ = ["app", "runs", "singleton_says", "store"]

FOR_A_DAY = ("--for", "1d")


def cells(said):
    return [re.split("  +", line) for line in said.splitlines() if not line.startswith("Override")]


def gauges(app, task):
    samples = (sample for family in prometheus._Watch(app).collect() for sample in family.samples)
    found = {sample.name: sample.value for sample in samples if sample.labels["task"] == task}
    return {name.removeprefix("celery_singleton_"): value for name, value in found.items()}


def test_a_higher_limit_lets_waiting_runs_in_and_a_reset_stops_none(app, runs, singleton_says):
    key = runs.ask("export", "abcdef")

    code, said = singleton_says("limit", short(key), "5", "--for", "7d", "--reason", "migration")

    assert code == 0
    assert re.fullmatch(rf"Set the limit of {short(key)} to 5 instead of 3, until .*7d.*\n", said)
    assert [holder.task_id for holder in locks(app).holders(key)] == [*"abcde"]
    assert {row[-1] for row in cells(singleton_says("list")[1])} == {"SEATS", "5 of 5"}
    assert singleton_says("limit", short(key), "--reset")[0] == 0
    assert "5 seats are taken, but the limit is now 3" in singleton_says("why", "f")[1]
    assert singleton_says("limit", short(key), "--reset")[0] == 1


def test_a_task_wide_override_raises_the_limit_only_with_the_raise_flag(app, runs, singleton_says):
    key = runs.ask("export", "abcdef")

    assert re.search(
        "has no effect.*\n.*--raise", singleton_says("limit", "export", "4", *FOR_A_DAY)[1]
    )
    assert json.loads(singleton_says("holder", "export", "acme", "-j")[1])["limit_in_force"] == 3

    said = singleton_says("limit", "export", "4", "--raise", *FOR_A_DAY)[1]

    assert re.fullmatch(r"Set .* to 4 instead of at most 4 \(set by .*\n", said)
    runs.ask("export", "def")
    assert len(locks(app).holders(key)) == 4


@pytest.mark.parametrize(
    "words", [("list",), ("why", "export"), ("why", "d"), ("holder", "export", "acme"), ("doctor",)]
)
def test_each_command_shows_an_override_once_with_who_set_it_and_until_when(
    runs, singleton_says, words
):
    key = runs.ask("export", "abcd")
    runs.ask("export", "x", "other")
    singleton_says("limit", "export", "2", "--for", "2h", "--reason", "load")
    singleton_says("limit", key, "--rate", "9/m", "--for", "7d", "--reason", "quota")

    said = singleton_says(*words)[1]

    until = r"until 20\d\d-\S+ \d\d:\d\d [^(]*"
    of_task = rf"Override for all locks of export: limit at most 2 {until}\([12]h[^)]*\), "
    of_task += r"set by \S+: load"
    assert len(re.findall(of_task, said)) == 1
    assert len(re.findall(rf"for {short(key)}: rate 9 per 60 s {until}\([67]d.*: quota", said)) == 1


@pytest.mark.parametrize("words", [("list",), ("why", "export"), ("doctor",)])
def test_the_override_of_a_task_without_locks_is_shown_once(runs, singleton_says, words):
    singleton_says("limit", "export", "2", *FOR_A_DAY)

    assert singleton_says(*words)[1].count("Override for all locks of export") == 1
    assert len(json.loads(singleton_says("list", "--json")[1])) == 1


def test_list_shows_a_rate_as_one_row_with_its_usage_and_the_next_start(runs, singleton_says):
    runs.ask("api", "abcd")

    heads, row = cells(singleton_says("list")[1])

    assert heads[-4:] == ["WAITING", "SEATS", "RATE", "NEXT START"]
    assert [*row[1:3], *row[-4:-1]] == ["held", "a", "1", "3 of unlimited", "3 of 3 per 3600 s"]
    assert re.fullmatch(r"in (1h|5\dm.*)", row[-1])
    runs.end("api", "abc")
    assert cells(singleton_says("list", "--state", "rate limited")[1])[1][1] == "rate limited"


def test_the_row_of_a_rate_shows_a_holder_whose_worker_is_silent(runs, singleton_says):
    runs.ask("api", "a")
    runs.ask("api", "b", worker=THERE)

    assert cells(singleton_says("list")[1])[1][1:3] == ["held, silent", "b"]


def test_why_names_the_rate_and_how_long_each_call_waits(runs, singleton_says):
    runs.ask("api", "abcdefg")

    said = singleton_says("why", "d")[1]

    assert re.search(
        r"(?s)Rate limit reached \(3 per 3600 s\); next start in .*\n  Expected wait: about", said
    )
    waits = [
        json.loads(singleton_says("why", task_id, "-j")[1])["expected_wait"] for task_id in "dfg"
    ]
    hours = [[round(seconds / 3600) for seconds in wait.values()] for wait in waits]
    assert hours == [[1, 1], [1, 1], [2, 2]]


def test_why_estimates_a_minimum_hold_and_a_pause_but_not_a_body(app, runs, singleton_says):
    def hours(task_id):
        wait = json.loads(singleton_says("why", task_id, "-j")[1])["expected_wait"]
        return wait and [seconds and round(seconds / 3600) for seconds in wait.values()]

    runs.ask("paced", "abcde")
    key = runs.ask("export", "wxyz")

    assert (hours("d"), hours("e"), hours("z")) == ([1, None], [2, None], None)
    assert "Expected" not in singleton_says("why", "z")[1]
    runs.end("paced", "a", at_least_for=3600.0)
    locks(app).pause(key, 5 * 3600)
    assert (hours("e"), hours("z")) == ([2, 2], [5, None])


def test_no_command_prints_the_internal_value_of_an_unlimited_limit(runs, singleton_says):
    runs.ask("api", "abcd")
    said = [singleton_says("limit", "export", "tenant=x", "unlimited", *FOR_A_DAY)[1]]

    for words in ("list", "why a", "why d", "why api", "holder api acme -w", "doctor"):
        said += [singleton_says(*words.split(), *how)[1] for how in ((), ("--json",))]

    assert "to unlimited instead of 3" in said[0]
    assert re.findall(r"\b1000000000|Infinity|\binf\b", "\n".join(said)) == []


def test_the_runnable_gauge_counts_only_runs_that_the_rate_lets_start(app, runs):
    key = runs.ask("api", "abcdefgh")
    assert (gauges(app, "api")["runnable"], gauges(app, "api")["waiting_for_rate"]) == (4, 5)

    runs.end("api", "abc")
    assert gauges(app, "api")["runnable"] == 1
    locks(app).pause(key, 600)
    assert gauges(app, "api")["runnable"] == 0


@pytest.mark.parametrize(("task", "running"), [("export", 3), ("by_plan", 1)])
def test_the_runnable_gauge_follows_an_override(app, runs, task, running):
    key = runs.ask(task, "abcdefgh")
    assert (gauges(app, task)["runnable"], gauges(app, task)["waiting_for_rate"]) == (running, 0)

    locks(app).set_limit(task, seconds=600, limit=1)
    assert gauges(app, task)["runnable"] == running  # a lower limit stops no run
    runs.end(task, "abc"[1:running])
    assert gauges(app, task)["runnable"] == 1
    locks(app).set_limit(key, seconds=600, limit=6)
    assert gauges(app, task)["runnable"] == 6
