"""Runs both rounds for each approach: first without failures, then with the same ones for all."""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from pathlib import Path

import redis
from rich.console import Console

from fleet import READY_WITHIN, Fleet, FleetError, server_for
from redis_program import RedisServerNotFound

from . import tasks
from .offer import KILLED, SLOW, Offer
from .progress import display
from .report import draw_pictures, faults, json_line, write_table
from .sale import Outcome, SaleStalledError, hold_sale

CALM = "Round 1, without failures: {0.buyers} buyers, {0.tickets} tickets"
ROUGH = """\
Round 2, with the same failures for each approach: {0.buyers} buyers, {0.tickets} tickets
  - The worker process that serves buyer {1} is killed.
  - Buyer {2} takes {0.slow:g} s, but the SETNX lock expires after {0.expiry} s.
  - An unrelated task is sent while the buyers are waiting."""


def compare(
    ways: Sequence[str],
    calm: Offer,
    rough: Offer,
    workers: int,
    slots: int,
    output: Path,
    prints_json: bool,
) -> int:
    """Run both rounds for each approach, show the results, and return the exit code."""
    console = Console(highlight=False)
    try:
        outcomes = _hold_sales(console, ways, calm, rough, workers, slots)
    except (FleetError, SaleStalledError, RedisServerNotFound, redis.RedisError) as error:
        print(f"flash_sale: {error}", file=sys.stderr)
        return 1
    write_table(console, output / "flash-sale.txt", outcomes)
    chart, timeline = output / "flash-sale.png", output / "flash-sale-timeline.png"
    draw_pictures(chart, timeline, outcomes)
    figures = output / "flash-sale.json"
    figures.write_text(f"{json_line(outcomes)}\n", "utf-8")
    console.print(f"Chart:    {chart.resolve()}", soft_wrap=True)
    console.print(f"Timeline: {timeline.resolve()}", soft_wrap=True)
    console.print(f"Figures:  {figures.resolve()}", soft_wrap=True)
    broken = faults(outcomes)
    for fault in broken:
        print(f"flash_sale: {fault}", file=sys.stderr)
    if prints_json:
        print(json_line(outcomes), flush=True)  # not by rich, which would wrap it
    return 1 if broken else 0


def _hold_sales(
    console: Console, ways: Sequence[str], calm: Offer, rough: Offer, workers: int, slots: int
) -> list[Outcome]:
    with server_for("flash_sale") as prefix, Fleet(tasks.app, prefix.rstrip(":")) as fleet:
        console.print(f"Starting {workers * len(ways)} workers with {slots} processes each …")
        for way in ways:
            for number in range(1, workers + 1):
                fleet.start_worker(f"{way}{number}", slots, way)
        fleet.wait_until_ready()
        _wait_for_processes(fleet, workers * len(ways) * slots)
        with display(console, CALM.format(calm)) as shown:
            outcomes = [outcome for way in ways for outcome in hold_sale([way], calm, fleet, shown)]
        with display(console, ROUGH.format(rough, KILLED, SLOW)) as shown:
            return outcomes + hold_sale(ways, rough, fleet, shown)


def _wait_for_processes(fleet: Fleet, count: int) -> None:
    """Otherwise their start would slow down whichever approach is measured first."""
    deadline = time.monotonic() + READY_WITHIN
    while tasks.ready_processes() < count:
        fleet.check()
        if time.monotonic() > deadline:
            raise FleetError(f"The worker processes are not ready after {READY_WITHIN:g} s")
        time.sleep(0.1)
