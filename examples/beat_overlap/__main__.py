"""The command: ``python -m beat_overlap``."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable

from fleet import end_if_asked, note_signals
from timeline import picture_folder

DESCRIPTION = """\
Run a real celery beat that sends a task every second, although the task takes almost three seconds.
Without a lock the runs overlap, and with SingletonTask they do not. The second part keeps the
workers down for a while, and shows what happens to the queued calls, with and without a scope.
"""
EPILOG = """\
The last line of the output is JSON. Exits with 0 if no two runs of SingletonTask overlapped. Starts
its own Redis server, unless SINGLETON_REDIS_URL is set.
"""


def main() -> int:
    """Run the command; returns the exit code."""
    arguments = _parser().parse_args()
    note_signals()
    # Imported late, so that --help and usage errors need no Celery, and Ctrl-C during the import
    # exits cleanly.
    from .comparison import compare

    code = compare(arguments.seconds, arguments.away, arguments.output)
    end_if_asked()  # while the picture was drawn
    return code


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser("beat_overlap", description=DESCRIPTION, epilog=EPILOG)
    parser.add_argument(
        "--seconds",
        type=_seconds(4),
        default=12.0,
        metavar="N",
        help="how long beat runs in the first part (default: %(default)g)",
    )
    parser.add_argument(
        "--away",
        type=_seconds(0),
        default=5.0,
        metavar="N",
        help="seconds of worker downtime in the second part; 0 skips it (default: %(default)g)",
    )
    parser.add_argument(
        "--output",
        type=picture_folder,
        default="results",
        metavar="FOLDER",
        help="where to save the timelines (default: ./%(default)s)",
    )
    return parser


def _seconds(least: float) -> Callable[[str], float]:
    def number(text: str) -> float:
        value = float(text)
        if not least <= value <= 3600:
            raise argparse.ArgumentTypeError(f"must be {least:g} to 3600, not {text}")
        return value

    return number


if __name__ == "__main__":
    sys.exit(main())
