"""The examples do what their pages say: each is run as its reader runs it."""

from __future__ import annotations

import fcntl
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple

import psutil
import pytest
import redis

from flash_sale.scores import Score, headline, verdict
from redis_server import RedisServer, given_url
from support.pages import blocks
from support.waiting import DEADLINE, wait_until

#: What goes wrong without our lock, and how often beat fires, is a matter of timing.
by_the_clock = pytest.mark.nightly(part="order")

ROOT = Path(__file__).parents[2]
EXAMPLES = ROOT / "examples"
PNG = b"\x89PNG\r\n\x1a\n"

#: Seconds that a run may take: far more than it needs, also on a machine that is busy.
LONGEST_RUN = 5 * DEADLINE

#: The tutorial lock of the small sale expires after so many seconds.
SMALL_SALE = ("--buyers=20", "--calm-buyers=20", "--expiry=2", "--workers=1", "--slots=4")


class Sale(NamedTuple):
    """What a small sale left behind: in its folder, for scripts, and on a server of others."""

    folder: Path
    runs: dict[tuple[str, bool], dict[str, Any]]
    keys_left: list[str]


@pytest.fixture(scope="module")
def sale(tmp_path_factory: pytest.TempPathFactory) -> Sale:
    """One small sale in all ways, on a server on which there are other keys."""

    def run_example(folder: Path) -> tuple[list[dict[str, Any]], list[str]]:
        with shared_server() as url, redis.Redis.from_url(url, decode_responses=True) as client:
            before = set(client.keys("*"))
            options = (*SMALL_SALE, "--json", f"--output={folder}")
            runs = figures(run("flash_sale", *options, SINGLETON_REDIS_URL=url))
            return runs, [key for key in set(client.keys("*")) - before if "flash-sale" in key]

    folder, (runs, left) = run_once(tmp_path_factory, "sale", run_example)
    return Sale(folder, {(run["name"], run["has_accidents"]): run for run in runs}, left)


def run_once(
    tmp_path_factory: pytest.TempPathFactory, name: str, run_example: Callable[[Path], Any]
) -> tuple[Path, Any]:
    """A folder, and what ``run_example(folder)`` said; pytest's other processes reuse that."""
    base = tmp_path_factory.getbasetemp()
    folder = (base.parent if "PYTEST_XDIST_WORKER" in os.environ else base) / name
    folder.mkdir(exist_ok=True)
    said = folder / "said.json"
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not said.exists():
            said.write_text(json.dumps(run_example(folder)), "utf-8")
    return folder, json.loads(said.read_text("utf-8"))


@contextmanager
def shared_server() -> Iterator[str]:
    """A server that is not the example's own."""
    url = given_url()
    if url:
        yield url
    else:
        with RedisServer() as server:
            yield server.url()


@pytest.fixture(scope="module")
def recipes(tmp_path_factory: pytest.TempPathFactory) -> list[dict[str, Any]]:
    """What became of each lock recipe, and of our lock."""
    return run_once(tmp_path_factory, "recipes", lambda _: figures(run("lock_recipes")))[1]


@pytest.fixture(scope="module")
def beat(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, dict[str, dict[str, Any]]]:
    """The pictures' folder and the figures of both parts, by name."""

    def run_example(folder: Path) -> list[dict[str, Any]]:
        return figures(run("beat_overlap", "--seconds=8", "--away=3", f"--output={folder}"))

    folder, runs = run_once(tmp_path_factory, "beat", run_example)
    return folder, {run["name"]: run for run in runs}


def run_basic(folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run a copy of basic.py that can import the package, but nothing else from examples/."""
    return subprocess.run(
        [sys.executable, shutil.copy(EXAMPLES / "basic.py", folder), *arguments],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=DEADLINE,
        check=False,
    )


@pytest.mark.parametrize("has_url", [False, True], ids=["memory", "redis"])
def test_the_basic_example_prints_what_its_page_shows(has_url, private_server, tmp_path):
    _, shown = blocks(EXAMPLES / "README.md")

    basic = run_basic(tmp_path, *[private_server.url()] * has_url)

    assert (basic.returncode, basic.stdout, basic.stderr) == (0, shown.text, "")
    with private_server.client() as client:
        assert bool(client.dbsize()) == has_url


def test_the_basic_example_fails_with_a_message_if_redis_is_down(nowhere, tmp_path):
    basic = run_basic(tmp_path, f"redis://{nowhere}/0")

    assert (basic.returncode, basic.stdout) == (1, "")
    assert nowhere in basic.stderr
    assert "Traceback" not in basic.stderr


def test_the_demo_says_where_we_did_better_as_well_and_worse():
    theirs = Score("A", sold=10, overlaps=0, stall=4.9, waited=0.0, speed=120)
    ours = Score("B", sold=12, overlaps=0, stall=0.2, waited=0.1, speed=130)

    assert verdict({"redis-py": theirs, "singleton": ours}, tickets=10) == [
        "B did better than A on speed (130 vs 120 purchases per second) "
        "and the longest stall (0.2 s vs 4.9 s).",
        "B did as well as A on overlaps (0 vs 0).",
        "B did worse than A on tickets sold (12 vs 10) "
        "and the unrelated task's wait (0.1 s vs 0.0 s).",
    ]


def test_the_title_of_the_chart_claims_only_what_the_run_has_shown():
    ours = Score("B", sold=10, overlaps=0, stall=0.2, waited=0.1, speed=130)
    others = {"singleton": ours._replace(sold=11)}, {"singleton": ours._replace(overlaps=1)}, {}

    assert headline({"singleton": ours}, 10).startswith("B sold exactly 10 tickets")
    assert {headline(scores, 10) for scores in others} == {"Tickets sold, with 10 available"}


@pytest.mark.parametrize(
    "way", ["singleton", pytest.param("redis-py", marks=pytest.mark.nightly(part="slow"))]
)
def test_in_the_demo_a_renewed_lock_sells_ten_tickets_even_if_a_process_is_killed(way, tmp_path):
    options = f"--only={way}", "--buyers=20", "--calm-buyers=20", "--workers=1", "--slots=4"

    demo = run("flash_sale", *options, f"--output={tmp_path}")

    assert demo.returncode == 0, demo.stdout + demo.stderr
    assert "{" not in demo.stdout
    runs = json.loads((tmp_path / "flash-sale.json").read_text("utf-8"))["runs"]
    assert sorted(run["killed"] for run in runs) == [0, 1]
    assert [(run["served"], run["sold"], run["overlaps"]) for run in runs] == [(20, 10, 0)] * 2
    assert (tmp_path / "flash-sale.png").read_bytes().startswith(PNG)


@pytest.mark.parametrize("name", ["plain Task", "tutorial lock", "redis-py Lock", "SingletonTask"])
@by_the_clock
def test_every_variant_gets_the_same_failures_and_serves_every_buyer(sale, name):
    rough, calm = sale.runs[name, True], sale.runs[name, False]

    assert (rough["served"], rough["killed"]) == (20, 1)
    assert (calm["served"], calm["killed"]) == (20, 0)
    assert calm["per_second"] == pytest.approx(20 / calm["seconds"], rel=0.05)


@by_the_clock
def test_a_plain_task_oversells(sale):
    plain = sale.runs["plain Task", True]

    assert plain["sold"] > 10
    assert plain["overlaps"] > 0


@by_the_clock
def test_the_tutorial_lock_works_only_without_failures(sale):
    calm, rough = sale.runs["tutorial lock", False], sale.runs["tutorial lock", True]

    assert (calm["sold"], calm["overlaps"]) == (10, 0)
    assert rough["overlaps"] > 0


@pytest.mark.parametrize("has_accidents", [False, True])
@by_the_clock
def test_singleton_task_sells_exactly_the_stock_with_and_without_failures(sale, has_accidents):
    singleton = sale.runs["SingletonTask", has_accidents]

    assert (singleton["sold"], singleton["overlaps"]) == (10, 0)


@by_the_clock
def test_buyers_who_wait_for_singleton_task_occupy_no_worker_process(sale):
    singleton, tutorial = sale.runs["SingletonTask", True], sale.runs["tutorial lock", True]

    assert singleton["unrelated_waited"] < tutorial["unrelated_waited"]


@by_the_clock
def test_the_sale_saves_a_table_two_charts_and_the_json_that_it_prints_and_leaves_no_key(sale):
    table = (sale.folder / "flash-sale.txt").read_text("utf-8")
    saved = json.loads((sale.folder / "flash-sale.json").read_text("utf-8"))

    assert "…" not in table  # no cell was cut short to fit 80 columns
    assert "SingletonTask did as well as redis-py Lock on tickets sold" in table
    assert (sale.folder / "flash-sale.png").read_bytes().startswith(PNG)
    assert (sale.folder / "flash-sale-timeline.png").read_bytes().startswith(PNG)
    assert saved["runs"] == [*sale.runs.values()]
    assert not sale.keys_left


@by_the_clock
def test_beat_without_a_lock_starts_a_copy_before_the_last_one_has_ended(beat):
    _, runs = beat

    assert runs["plain Task"]["most_at_once"] >= 2


@pytest.mark.parametrize("name", ["SingletonTask", "SingletonTask + scope, away"])
@by_the_clock
def test_beat_with_a_lock_never_has_two_copies(beat, name):
    _, runs = beat

    assert runs[name]["most_at_once"] == 1
    assert runs[name]["overlaps"] == 0
    assert runs[name]["skipped"] > 0


@by_the_clock
def test_only_the_scope_keeps_calls_from_piling_up(beat):
    _, runs = beat
    without_scope = runs["SingletonTask, away"]

    assert without_scope["skipped"] == 0
    assert without_scope["waiting"] > runs["SingletonTask + scope, away"]["waiting"] == 1


@by_the_clock
def test_every_firing_of_beat_is_accounted_for(beat):
    _, runs = beat

    assert len(runs) == 5
    for run in runs.values():
        assert run["fired"] == run["ran"] + run["skipped"], run


@pytest.mark.parametrize("picture", ["beat-overlap.png", "beat-away.png"])
@by_the_clock
def test_the_beat_example_saves_its_charts(beat, picture):
    folder, _ = beat

    assert (folder / picture).read_bytes().startswith(PNG)


@pytest.mark.parametrize(
    ("module", "option", "message"),
    [
        ("flash_sale", "--buyers=0", "--buyers: must be 20 to"),
        ("flash_sale", "--buyers=many", "--buyers: invalid whole number value: 'many'"),
        ("flash_sale", "--only=luck", "--only: invalid choice: 'luck'"),
        ("flash_sale", f"--output={__file__}", "is not a writable folder"),
        ("beat_overlap", "--seconds=1", "--seconds: must be 4 to"),
        ("beat_overlap", "--away=soon", "--away: invalid number value: 'soon'"),
    ],
)
def test_wrong_input_is_refused_at_once(module, option, message, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", [module, option])

    with pytest.raises(SystemExit, match="2"):
        import_module(f"{module}.__main__").main()

    assert message in capsys.readouterr().err


@pytest.mark.parametrize(
    ("module", "options", "under_way"),
    [
        ("flash_sale", ("--only=plain",), "Buyers served: No lock"),
        ("beat_overlap", ("--seconds=60",), " ticks, "),
    ],
)
@pytest.mark.nightly(part="slow")
def test_ctrl_c_stops_every_process_of_an_example(module, options, under_way, tmp_path):
    # Given an example that is under way
    with start(module, *options, f"--output={tmp_path}") as process:
        wait_for_line(process, under_way)
        started = psutil.Process(process.pid).children(recursive=True)

        # When the reader has seen enough
        process.send_signal(signal.SIGINT)
        _, errors = process.communicate(timeout=LONGEST_RUN)

    assert process.returncode == 130
    assert errors == ""
    assert len(started) > 4  # workers, their pools, a server
    assert_gone(started)


@by_the_clock
def test_each_recipe_is_broken_by_its_failure(recipes):
    as_published, *others = recipes

    assert as_published["is_good"]["recipe"]
    assert [row["recipe"] for row in others if row["is_good"]["recipe"]] == []


@by_the_clock
def test_our_lock_survives_the_failure_of_every_recipe(recipes):
    assert [row["accident"] for row in recipes if not row["is_good"]["ours"]] == []


@by_the_clock
def test_the_recipes_page_matches_the_observed_results(recipes):
    page = (ROOT / "examples" / "lock_recipes" / "README.md").read_text("utf-8")
    columns = ("recipe", "accident", "happened", "ours", "commands")

    rows = ["| " + " | ".join(row[column] for column in columns) + " |" for row in recipes]
    # How many tickets are sold too many is a matter of time.
    assert re.sub(r"\d+", "N", "\n".join(rows)) in re.sub(r"\d+", "N", page), "\n".join(rows)


def run(module: str, *options: str, **environment: str) -> subprocess.CompletedProcess[str]:
    """Run an example to its end."""
    return subprocess.run(
        [sys.executable, "-m", module, *options],
        env=example_environment(**environment),
        capture_output=True,
        text=True,
        timeout=LONGEST_RUN,
        check=False,
    )


def start(module: str, *options: str) -> subprocess.Popen[str]:
    """Start an example, its output in pipes."""
    return subprocess.Popen(
        [sys.executable, "-m", module, *options],
        env=example_environment(),
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def example_environment(**more: str) -> dict[str, str]:
    return {**os.environ, "PYTHONPATH": str(EXAMPLES), **more}


def figures(run: subprocess.CompletedProcess[str]) -> list[dict[str, Any]]:
    """What the example says to scripts, in the last line of its output."""
    assert run.returncode == 0, run.stdout + run.stderr
    return json.loads(run.stdout.splitlines()[-1])["runs"]


def wait_for_line(process: subprocess.Popen[str], part: str) -> None:
    assert process.stdout is not None
    for line in process.stdout:
        if part in line:
            return
    raise AssertionError(f"It ended before it said {part!r}")


def assert_gone(processes: list[psutil.Process]) -> None:
    """Wait until none of them runs any more; a corpse does not run."""
    wait_until(lambda: not any(map(is_alive, processes)), "all have ended")


def is_alive(process: psutil.Process) -> bool:
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
