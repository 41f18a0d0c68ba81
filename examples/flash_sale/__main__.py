"""The command: ``python -m flash_sale``."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable

from fleet import end_if_asked, note_signals
from timeline import picture_folder

from .offer import EXPIRY, Offer

#: Seconds between reading the stock and writing it; long enough to be visible in the timeline.
THINK = 0.08
CALM_THINK = 0.005

WAYS = ("plain", "tutorial", "redis-py", "singleton")
DESCRIPTION = """\
Sell a few tickets to many buyers on real Celery workers, in four ways: without a lock (plain),
with the Redis SETNX lock that many tutorials show (tutorial), with redis-py's Lock and a thread
that renews it (redis-py), and with SingletonTask (singleton).
The first round has no failures. In the second, a worker process is killed and one purchase is slow.
Prints a table and saves a chart that show which approach oversold, and how fast each was.
"""
EPILOG = """\
Exits with 0 if SingletonTask sold exactly the available tickets, to one buyer at a time.
Starts its own Redis server, unless SINGLETON_REDIS_URL is set.
"""


def main() -> int:
    """Run the command; returns the exit code."""
    arguments = _parser().parse_args()
    note_signals()
    # Imported late, so that --help and usage errors need no Celery, and Ctrl-C during the import
    # exits cleanly.
    from . import spin_lock
    from .comparison import compare

    tickets, calm_buyers = arguments.tickets, arguments.calm_buyers
    code = compare(
        ways=[arguments.only] if arguments.only else WAYS,
        calm=Offer(calm_buyers, tickets, CALM_THINK, spin_lock.LOCK_TTL, has_accidents=False),
        rough=Offer(arguments.buyers, tickets, THINK, arguments.expiry, has_accidents=True),
        workers=arguments.workers,
        slots=arguments.slots,
        output=arguments.output,
        prints_json=arguments.json,
    )
    end_if_asked()  # while the picture was drawn
    return code


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser("flash_sale", description=DESCRIPTION, epilog=EPILOG)
    add = parser.add_argument
    add(
        "--buyers",
        type=_whole_number(20, 10_000),
        default=40,
        metavar="N",
        help="buyers in the round with failures (default: %(default)s)",
    )
    add(
        "--calm-buyers",
        type=_whole_number(1, 1_000_000),
        default=100,
        metavar="N",
        help="buyers in the round without failures (default: %(default)s)",
    )
    add(
        "--tickets",
        type=_whole_number(10, 10_000),
        default=10,
        metavar="N",
        help="tickets available (default: %(default)s)",
    )
    add(
        "--expiry",
        type=_whole_number(1, 60),
        default=EXPIRY,
        metavar="SECONDS",
        help="expiry of the SETNX lock; tutorials use 10 to 30 (default: %(default)s)",
    )
    add(
        *("--workers", "-w"),
        type=_whole_number(1, 16),
        default=2,
        metavar="N",
        help="workers for each approach (default: %(default)s)",
    )
    add(
        *("--slots", "-c"),
        type=_whole_number(2, 32),
        default=2,
        metavar="N",
        help="concurrency of each worker (default: %(default)s)",
    )
    add(
        "--output",
        type=picture_folder,
        default="results",
        metavar="FOLDER",
        help="where to save the table, the charts and the JSON (default: ./%(default)s)",
    )
    add("--only", choices=WAYS, help="run only this approach")
    add("--json", action="store_true", help="also print all figures as JSON, in the last line")
    return parser


def _whole_number(least: int, most: int) -> Callable[[str], int]:
    def whole_number(text: str) -> int:
        value = int(text)
        if not least <= value <= most:
            raise argparse.ArgumentTypeError(f"must be {least} to {most}, not {text}")
        return value

    whole_number.__name__ = "whole number"  # argparse shows this name if the text is not a number
    return whole_number


if __name__ == "__main__":
    sys.exit(main())
