"""What it costs to read a Redis queue by a script: ``python -m benchmarks.reading``.

A worker does so while its line grows beyond its prefetch limit. The baseline is the same worker
on a broker that refuses the script, so that kombu reads with BRPOP. The program exits with 1 if
three quarters of the rounds exceed a limit, because a single round says little on a busy machine.
"""

from __future__ import annotations

import argparse
import random
import signal
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack

import redis

from .contenders.backlogged import PASSED
from .effort import in_turn
from .report import Section, Table, markdown, ratios, spread
from .sites import Site, Worker, on_redis

SLOTS, OTHER_QUEUE = 2, "other"
#: How many locks are held, and for how many seconds a worker is watched at rest.
LOCKS, REST = 40, 3.0
#: Each flood's task and calls. Many short lines stay in the worker, and a long one does not.
FLOODS = {
    "1,000 calls of 40 locks": ("limit_1", [(n % LOCKS, n, 0.0) for n in range(1000)]),
    "10,000 calls of one lock": ("limit_1", [(0, n, 0.0) for n in range(10_000)]),
    "1,000 plain tasks": ("empty", [()] * 1000),
}
#: How many times as long a flood may take, and how many ms later a plain task may start.
MOST_SLOWDOWN, MOST_DELAY = 1.1, 50.0
USUAL_START = "ms until a plain task in another queue starts, median"
LATE_START = "the same, 90th percentile"


def measure(uses_script: bool) -> Iterator[tuple[str, float]]:
    """One round, with a new worker."""
    with on_redis() as site, ExitStack() as stack:
        broker = stack.enter_context(redis.Redis.from_url(site.app.conf.broker_url))
        if not uses_script:
            broker.execute_command("ACL", "SETUSER", "default", "-rpop")
        for tenant in range(LOCKS):
            stack.enter_context(site.app.tasks["limit_1"].lock(tenant, 0, 0.0))
        stack.callback(site.close)  # or the releases would start runs
        (worker,) = site.start(SLOTS)
        site.app.control.add_consumer(OTHER_QUEUE, reply=True, limit=1, timeout=60)
        site.publish("limit_1", [(0, number, 0.0) for number in range(20)])
        site.catch_up()

        delays = list(_delays(site))
        yield USUAL_START, statistics.median(delays)
        yield LATE_START, statistics.quantiles(delays, n=10)[-1]
        site.publish("limit_1", [(0, 20, 0.0)])  # it polls for only ten seconds after the last one
        yield from _at_rest(worker, broker)
        for name, (task, calls) in FLOODS.items():
            worker.process.send_signal(signal.SIGSTOP)
            site.publish(task, calls)
            began = time.monotonic()
            worker.process.send_signal(signal.SIGCONT)
            yield f"s to read {name}", site.catch_up() - began


def _delays(site: Site) -> Iterator[float]:
    with redis.Redis.from_url(site.app.conf.singleton_store_url) as notes:
        for _ in range(30):
            time.sleep(random.uniform(0.08, 0.12))  # until the worker makes its longest pauses
            called = time.monotonic()
            site.app.tasks["pass_by"].apply_async(queue=OTHER_QUEUE)
            _, started = site.wait(lambda: notes.blpop([PASSED], 1), "the task has run")
            yield 1000 * (float(started) - called)


def _at_rest(worker: Worker, broker: redis.Redis) -> Iterator[tuple[str, float]]:
    def totals() -> dict[str, float]:
        info = broker.info()
        broker_seconds = info["used_cpu_sys"] + info["used_cpu_user"]
        return {
            "at rest: requests to the broker per second": info["total_reads_processed"],
            "at rest: CPU of the worker, % of a core": 100 * worker.cpu_seconds(),
            "at rest: CPU of the broker, % of a core": 100 * broker_seconds,
        }

    before = totals()
    time.sleep(REST)
    for name, total in totals().items():
        yield name, (total - before[name]) / REST


def main() -> None:
    """Measure, print the table, and judge it."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.reading", description=__doc__)
    parser.add_argument("--rounds", type=int, default=7, help="interleaved rounds (7)")
    found: dict[str, dict[bool, list[float]]] = defaultdict(lambda: {True: [], False: []})
    for uses_script in in_turn("reading", [True, False], parser.parse_args().rounds):
        for name, value in measure(uses_script):
            found[name][uses_script].append(value)

    rows, exceeded = {}, []
    for name, values in found.items():
        script, brpop = values[True][1:], values[False][1:]  # the first round warms up
        ratio = delay = None
        if name.startswith("s to read"):
            ratio = ratios(script, brpop)
        elif name in (USUAL_START, LATE_START):
            delay = spread(ours - theirs for ours, theirs in zip(script, brpop, strict=True))
        if (ratio and ratio.low > MOST_SLOWDOWN) or (delay and delay.low > MOST_DELAY):
            exceeded.append(name)
        rows[name] = [spread(script), spread(brpop), ratio, delay]
    table = Table("One worker with two queues", ["script", "BRPOP", "ratio", "difference"], rows)
    print(markdown([Section([table], [])], "## Reading beyond the prefetch limit"))
    if exceeded:
        sys.exit(f"Over its limit: {'; '.join(exceeded)}")


if __name__ == "__main__":
    main()
