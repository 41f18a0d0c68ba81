"""How closely two workers keep to a limit of runs, to a rate, to a period, and to a debounce."""

from __future__ import annotations

import json
import math
import random
import time
from collections import defaultdict
from itertools import pairwise
from typing import Any, NamedTuple

import redis

from fleet import Fleet

from . import contenders
from .effort import Effort, in_turn, log
from .report import OURS, Figure, Section, Table, spread

RUNS, SECONDS = 12, 0.5
#: How many calls wait for a rate.
RATED = 400
#: Of the debounced calls: how many, within how many seconds, and the countdown of each.
CALLS, STREAM, COUNTDOWN = 42, 13.0, 1.0
#: Slots of each worker. Neither can run three alone.
SLOTS = 2
#: Seconds that the next body may take to end.
LONGEST = 60


class Body(NamedTuple):
    """When the body of a call began and ended, by ``time.monotonic()``."""

    began: float
    ended: float
    number: int


def measure(broker: redis.Redis, effort: Effort) -> Section:
    """All of them, on the same workers."""
    tasks = contenders.load("limited")
    with Fleet(tasks.app, "limits") as fleet:
        for name in ("one", "other"):
            fleet.start_worker(name, SLOTS, tasks.app.conf.task_default_queue)
        fleet.wait_until_ready()
        parts = [
            _at_once(tasks, broker, effort),
            _rate(tasks, broker, effort),
            _periods(tasks, broker, effort),
            _debounce(tasks, broker),
        ]
    return Section(
        [table for part in parts for table in part.tables],
        [figure for part in parts for figure in part.figures],
    )


def _next_body(tasks: Any, broker: redis.Redis) -> Body:
    popped: Any = broker.blpop([tasks.RAN], timeout=LONGEST)
    if not popped:
        raise TimeoutError(f"No body has ended within {LONGEST} s")
    return Body(*json.loads(popped[1]))


def _at_once(tasks: Any, broker: redis.Redis, effort: Effort) -> Section:
    """From the first publish to the last end, and how many bodies ran at once."""
    ways = {
        OURS: tasks.with_limit,
        "three locks, chosen at random": tasks.in_shards,
        "three manual locks, retries after about 1 s": tasks.manual,
    }
    ideal, times, most = RUNS * SECONDS / tasks.AT_ONCE, defaultdict(list), defaultdict(float)
    for name in in_turn("limits", list(ways), effort.rounds):
        began = time.monotonic()
        for number in range(RUNS):
            ways[name].delay(number, SECONDS, random.randrange(tasks.AT_ONCE))
        bodies = [_next_body(tasks, broker) for _ in range(RUNS)]
        times[name].append((bodies[-1].ended - began) / ideal)
        for one in bodies:
            most[name] = max(most[name], sum(b.began <= one.began < b.ended for b in bodies))
    what = f"{RUNS} runs of {SECONDS:g} s, {tasks.AT_ONCE} at a time"
    rows = {name: (spread(times[name][1:]), most[name]) for name in ways}
    table = Table(what, ("x ideal", "most running at once"), rows)
    return Section([table], [Figure(f"{what}: x ideal", rows[OURS][0], 1.2)])


def _rate(tasks: Any, broker: redis.Redis, effort: Effort) -> Section:
    """From the first start to the last. At best, the calls of each period start all at once."""
    ideal, times = RATED / tasks.PER_SECOND - 1, []
    for _ in range(math.ceil(effort.rounds / 3)):
        log("limits: a rate")
        for number in range(RATED):
            tasks.with_rate.delay(number, 0.0)
        starts = [_next_body(tasks, broker).began for _ in range(RATED)]
        times.append((max(starts) - min(starts)) / ideal)
        time.sleep(1.0)  # until the rate has forgotten these
    what = f"{RATED} calls at {tasks.PER_SECOND}/s: x ideal"
    return Section([], [Figure(what, spread(times), 1.15)])


def _periods(tasks: Any, broker: redis.Redis, effort: Effort) -> Section:
    """By how much two starts are further apart than the minimum hold."""
    late = {}
    for hold, task in tasks.spaced.items():
        log(f"limits: a minimum hold of {hold:g} s")
        for number in range(effort.rounds + 1):
            task.delay(number, 0.0)
        starts = [_next_body(tasks, broker).began for _ in range(effort.rounds + 1)]
        late[hold] = spread((later - one - hold) * 1000 for one, later in pairwise(starts))
    what = "ms from the end of a minimum hold of {:g} s to the next start"
    return Section([], [Figure(what.format(hold), delay, 30) for hold, delay in late.items()])


def _debounce(tasks: Any, broker: redis.Redis) -> Section:
    """One steady stream. It ends when the body of its last call has run."""
    log("limits: debounce")
    began = time.monotonic()
    for number in range(CALLS):
        time.sleep(max(0.0, began + number * STREAM / (CALLS - 1) - time.monotonic()))
        tasks.debounced.apply_async((number, 0.0), countdown=COUNTDOWN)
    bodies = [_next_body(tasks, broker)]
    while bodies[-1].number != CALLS - 1:
        bodies.append(_next_body(tasks, broker))
    what = f"{CALLS} calls in {STREAM:g} s, debounced by {COUNTDOWN:g} s"
    first = Figure(f"{what}: s until the first run", bodies[0].began - began, 10 * COUNTDOWN)
    return Section([], [Figure(f"{what}: runs", len(bodies), 2), first])
