"""What can happen to a periodic task, one row for each thing, and the verdict on the runs.

A row acts on a site, which is a ``SimulatedSite`` or a ``RealSite``. All times are in intervals.
"""

from __future__ import annotations

import ast
from contextlib import contextmanager
from itertools import pairwise
from typing import NamedTuple

from support.pages import ROOT, blocks

GUIDE = ROOT / "docs" / "how-to" / "periodic-tasks.md"


def recipe_in(page):
    """The options of the last task before a page's schedule, and the seconds of that schedule."""
    (text,) = (block.text for block in blocks(page) if "beat_schedule" in block.text)
    *_, task, setting = ast.parse(text).body
    keywords = [
        word for word in task.decorator_list[0].keywords if word.arg not in ("base", "name")
    ]
    (entry,) = ast.literal_eval(setting.value).values()
    return {word.arg: ast.literal_eval(word.value) for word in keywords}, entry["schedule"]


RECIPE, INTERVAL = recipe_in(GUIDE)
#: What the guide recommends for several beats.
LONG_WINDOW = RECIPE | {"lock_duplicate_window": 0.75 * INTERVAL}
#: Celery's default, for an interval of a minute.
RETRY_DELAY = 3
#: How long the workers or the store are down.
DOWNTIME = 6


class Tick(NamedTuple):
    """A call of a beat, or else of a person. Its task id is ``None`` if it was not published."""

    task_id: str | None
    sent: float
    beat: int | None


class Body(NamedTuple):
    """A run of the task's code."""

    task_id: str
    start: float
    end: float
    retries: int


class Site:
    """Beats, a worker, their queue and their lock store.

    Attributes:
        downtimes: The start and the end of each time in which no tick could run.
        longest_queue: How many messages were queued when the workers came back.
    """

    def __init__(self):
        self.downtimes = []
        self.longest_queue = None

    @contextmanager
    def downtime(self):
        """Note that no tick can run during this block."""
        start = self.now()
        yield
        self.downtimes.append((start, self.now()))


def verdict(site):
    """What has gone wrong at a site, in the words of the table."""
    ticks, bodies = site.finish()
    assert ticks
    bodies = sorted(bodies, key=lambda body: body.start)
    firsts = [body for body in bodies if not body.retries]
    by_id = {tick.task_id: tick for tick in ticks}
    ran = [by_id[body.task_id] for body in firsts]
    busy = [*site.downtimes, *((body.start, body.end) for body in bodies)]

    scheduled = [tick for tick in ran if tick.beat is not None]

    def is_lost(tick):
        if tick.beat is None:
            return tick not in ran
        # The lock is released a moment after a body ends, and an older tick may be about to start.
        had_no_chance = any(start - 0.8 < tick.sent < end + 0.1 for start, end in busy)
        has_twin = any(one.beat != tick.beat and abs(one.sent - tick.sent) < 1 for one in scheduled)
        return not (tick in ran or had_no_chance or has_twin)

    faults = {
        "overlaps": (later.start < earlier.end for earlier, later in pairwise(bodies)),
        "runs old ticks": (by_id[b.task_id].sent < a.start for a, b in pairwise(firsts)),
        "runs too often": (abs(b.sent - a.sent) <= 0.5 for a, b in pairwise(scheduled)),
        "skips ticks": map(is_lost, ticks),
    }
    return ", ".join(fault for fault, found in faults.items() if any(found)) or "right"


def _begin(site, processes=2, **beat):
    site.start_worker(processes)
    site.start_beat(**beat)
    site.wait_for_ticks(1)
    site.wait(0.5)


def _jitter(site):
    _begin(site, delays=(0.1, 0.0, 0.05, 0.1, 0.0))
    site.wait_for_ticks(6)


def _late_tick(site):
    _begin(site)
    for lateness in (0.35, 0.7):
        site.occupy_processes(0.5 + lateness)
        site.wait_for_ticks(2)
        site.wait(0.5)


def _run_now(site, after):
    _begin(site)
    for _ in range(3):
        site.wait_for_ticks(1)
        site.wait(after)
        site.run_now()
    site.wait_for_ticks(2)


def _long_run(site, processes):
    site.plan(duration=2.6)
    _begin(site, processes)
    site.wait_for_ticks(8)


def _retry(site):
    site.plan(failures=1, is_retried=True)
    _begin(site)
    site.wait_for_ticks(RETRY_DELAY + 2)


def _two_beats(site, offset):
    _begin(site)
    site.wait(0.45 + offset)  # a simulated beat takes another 0.05 to start
    site.start_beat()
    site.wait(6)


def _workers_down(site, failures=0, is_purged=False, **beat):
    site.plan(failures=failures)
    with site.downtime():
        site.start_beat(**beat)
        site.wait_for_ticks(DOWNTIME)
        site.wait(0.3)
        site.longest_queue = site.queued()
        if is_purged:
            site.purge()
        site.start_worker(1)
    site.wait_for_ticks(3)


def _clock_off(site, ahead):
    _begin(site, clock_ahead=ahead)
    site.wait_for_ticks(5)


def _store_down(site):
    _begin(site, processes=1)
    with site.downtime(), site.store_down():
        site.wait(DOWNTIME)
    site.wait_for_ticks(4)


def _killed_worker(site):
    site.plan(duration=50)
    _begin(site)
    with site.downtime():
        site.kill_worker()
        site.plan()
        site.start_worker(2)
        site.wait(site.lock_ttl)
    site.wait_for_ticks(3)


#: Row → what happens, and the arguments of each variant. Real schedulers get the first variant.
ROWS = {
    "Ticks have jitter": (_jitter, {}),
    "A tick starts late": (_late_tick, {}),
    "You also send the task yourself": (_run_now, *({"after": part} for part in (0.5, 0.2, 0.8))),
    "A run outlasts the interval, with one process": (_long_run, {"processes": 1}),
    "A run outlasts the interval, with several": (_long_run, {"processes": 3}),
    "A run fails, and is retried later": (_retry, {}),
    "Two beats run": (_two_beats, *({"offset": part} for part in (0.5, 0.1, 0.25, 0.75, 0.9))),
    "The workers are down": (_workers_down, {}),
    "The workers are down, and the task keeps failing": (_workers_down, {"failures": 1000}),
    "Beat's clock is off by half an interval": (_clock_off, {"ahead": -0.5}, {"ahead": 0.5}),
    "Beat's clock is several intervals behind": (_clock_off, {"ahead": -3.5}),
    "Beat's clock is several intervals ahead, and the workers are down": (
        _workers_down,
        {"clock_ahead": 5.5},
    ),
    "The locks' Redis is down": (_store_down, {}),
    "The queue is purged": (_workers_down, {"is_purged": True}),
    "A worker is killed": (_killed_worker, {}),
}
