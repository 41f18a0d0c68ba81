"""The command: ``python -m lock_recipes``."""

from __future__ import annotations

import sys

from fleet import note_signals


def main() -> int:
    """Run the command; returns the exit code."""
    note_signals()
    # Imported late, so that Ctrl-C during the import exits cleanly.
    from .report import show

    return show()


if __name__ == "__main__":
    sys.exit(main())
