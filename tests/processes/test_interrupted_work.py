"""When an interrupted run ends, none of its coroutines and threads is still at work."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import time
from concurrent.futures import Future
from contextlib import closing
from importlib.util import find_spec
from pathlib import Path
from threading import Thread
from traceback import walk_stack

import pytest

from celery_singleton_lock.body.abort import Abort
from celery_singleton_lock.body.coroutines import PAUSE, Coroutines, module_name
from celery_singleton_lock.callers.results import Interrupted
from support import waiting

PROGRAM = Path(waiting.__file__).parent / "programs" / "interrupted_work.py"
SLOW = pytest.mark.nightly(part="slow")
POOLS = ["prefork", "threads", "gevent"]
STOPPED, HELD_BACK = ["IGNORED"], ["IGNORED", "held back"]

COROUTINES = [
    *("plain", "gathers", "gathers_errors", "has_a_task_group", "waits_for", "creates_tasks"),
    *("computes", "never_awaits", "uses_threads", "uses_an_executor", "uses_threads_of_anyio"),
]
OWN_LOOPS = [
    *("asyncio.run", "anyio.run", "own_loop", "shared_loop", "runner"),
    *("uvloop.run", "shared_uvloop"),
]
THREADS = ["results", "maps", "waits", "as_completed", "own_executor", "joins"]
THREADS += ["pool_map", "pool_starmap", "pool_apply", "pool_imap", "pool_results", "own_pool"]
ORDINARY_CODE = [
    *("sleeps", "waits_for_an_event", "reads_a_queue", "receives"),
    *("sleeps_beside_a_future", "sleeps_beside_a_stopped_loop"),
]


def is_possible(pool, row):
    if sys.version_info < (3, 11) and ("task_group" in row or "runner" in row):
        return False
    if sys.version_info < (3, 11) and "waits_for" in row:
        return False  # wait_for may pass on a second cancellation, as it does in asyncio.run
    if pool == "gevent" and ("billiard" in row or "joins_a_queue" in row):
        return False  # billiard's pipes block all greenlets, and gevent's queue has no frames
    if "uvloop" in row and (pool == "gevent" or not find_spec("uvloop")):
        return False  # uvloop never yields to other greenlets
    return pool != "gevent" or "computes" not in row  # it cannot stop a greenlet that never yields


def assert_outcomes(pool, table):
    """``table`` has the rows of the program, each with the state of its run and what is logged."""
    table = {row: outcome for row, outcome in table.items() if is_possible(pool, row)}
    # Under gevent, no other loop can start once one runs forever.
    rows = sorted(table, key=lambda row: "loop_thread" in row)
    done = subprocess.run(
        [sys.executable, str(PROGRAM), pool, *rows],
        capture_output=True,
        text=True,
        timeout=3 * waiting.DEADLINE,
    )
    found = dict(map(json.loads, done.stdout.splitlines()))
    for row, outcome in table.items():
        if outcome == STOPPED and found.get(row) == HELD_BACK:
            found[row] = STOPPED  # on a busy machine, a clean-up takes long enough to be logged
    assert found == table, done.stderr


@pytest.mark.by_version  # asyncio differs in each Python
@pytest.mark.parametrize("pool", ["prefork", *(pytest.param(p, marks=SLOW) for p in POOLS[1:])])
def test_the_lock_outlasts_each_kind_of_work(pool):
    cancelled = [
        *(f"task/shared_loop:{work}" for work in ("creates_tasks", "has_a_task_group")),
        *(f"task/shared_loop:{work}" for work in ("uses_threads", "watches_a_stranger")),
        *("task/asyncio.run:never_awaits", "task/runner:gathers", "task/shared_uvloop:gathers"),
        *(f"task/asyncio.run:{work}" for work in ("misses_the_signal", "blocks_and_cleans_up")),
        *(f"task/shared_{loop}:beside_a_strangers_future" for loop in ("loop", "uvloop")),
        *("step/gathered_outside:gathers_errors", "step/sleeps_beside_a_stopped_loop"),
    ]
    held_back = [
        *("checks/async_to_sync:calls_back", "checks/loop_thread:gathers", "checks/results"),
        *("checks/joins", "continues/async_to_sync:plain"),
    ]

    assert_outcomes(pool, dict.fromkeys(cancelled, STOPPED) | dict.fromkeys(held_back, HELD_BACK))


@SLOW
@pytest.mark.parametrize("kind", ["task", "step"])
@pytest.mark.parametrize("pool", POOLS)
def test_coroutines_on_a_loop_that_the_body_runs_are_cancelled(pool, kind):
    ways = [f"{loop}:{work}" for loop in OWN_LOOPS for work in COROUTINES]

    assert_outcomes(pool, {f"{kind}/{way}": STOPPED for way in ways + ORDINARY_CODE})


@SLOW
@pytest.mark.parametrize("kind", ["checks", "continues"])
@pytest.mark.parametrize("pool", POOLS)
def test_other_work_is_stopped_by_a_check_or_when_the_body_is_back_in_its_own_code(pool, kind):
    loops, coroutines = ["async_to_sync", "loop_thread"], [*COROUTINES, "calls_back"]
    ways = [f"{loop}:{work}" for loop in loops for work in coroutines]
    ways += [*THREADS, "shared_loop:swallows", "busy_runner:gathers_errors"]

    assert_outcomes(pool, {f"{kind}/{way}": HELD_BACK for way in ways})


@pytest.mark.by_version  # so do frames and profile functions
@pytest.mark.parametrize(
    "kind", ["loop", *(pytest.param(kind, marks=SLOW) for kind in ("comprehension", "map"))]
)
@pytest.mark.parametrize("pool", ["prefork", *(pytest.param(p, marks=SLOW) for p in POOLS[1:])])
def test_a_body_that_makes_many_short_waits_is_stopped(pool, kind):
    ways = ["billiards_pool", *THREADS, "joins_a_queue", "joins_before_it_stops_a_thread"]
    ways += ["async_to_sync:plain", "loop_thread:plain"]

    assert_outcomes(pool, {f"{kind}/{way}": HELD_BACK for way in ways})


@pytest.mark.by_version
def test_an_error_after_a_wait_spares_tracers_profilers_and_a_body_that_has_finished():
    table = {
        "traced/pool_apply": HELD_BACK,
        "profiled/pool_apply": ["SUCCESS", "held back"],
        "ends/pool_apply": ["SUCCESS", "held back"],
    }

    assert_outcomes("prefork", table)


@pytest.mark.parametrize("function", ["concurrent.futures._base.__init__", "threading.start"])
def test_a_body_is_not_interrupted_in_the_middle_of_handing_out_work(function):
    def body():
        Future()
        Thread().start()

    def look(frame, event, _):
        if event == "call" and f"{module_name(frame)}.{frame.f_code.co_name}" == function:
            answers.append(abort._may_raise(frame))

    abort, answers = Abort.for_current_thread(body.__code__), []
    abort._error = Interrupted
    sys.setprofile(look)
    try:
        body()
    finally:
        sys.setprofile(None)
        abort.disarm()

    assert answers == [False]


def test_a_lost_lease_waits_for_no_work_but_cancels_coroutines():
    ways = ["async_to_sync:plain", "loop_thread:plain", "results", "joins", "pool_map"]

    assert_outcomes("prefork", {f"lost/{way}": ["FAILURE"] for way in ways})


@pytest.mark.by_version
@pytest.mark.parametrize("rounds", range(4))
@pytest.mark.parametrize("gathers", range(4))
def test_the_next_run_can_use_the_loop_of_an_interrupted_one(gathers, rounds):
    """The clean-up takes so many rounds of the loop, each as slow as on a busy machine."""

    async def work():
        coroutines.interrupt([frame for frame, _ in walk_stack(None)])
        try:
            await asyncio.sleep(waiting.DEADLINE)
        finally:
            for _ in range(rounds):
                time.sleep(PAUSE)
                await asyncio.sleep(0)

    with closing(asyncio.new_event_loop()) as loop:
        with closing(Coroutines([])) as coroutines:
            main = loop.create_task(work())
            for _ in range(gathers):
                main = asyncio.gather(main, return_exceptions=True)
            with pytest.raises(Interrupted):
                loop.run_until_complete(main)

        assert loop.run_until_complete(asyncio.sleep(PAUSE, "done")) == "done"
