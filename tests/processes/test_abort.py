"""Aborting a body in a thread does not hang a process that is traced or profiled."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from support import waiting

PROGRAM = Path(waiting.__file__).parent / "programs" / "thread_abort.py"
OUTCOMES = {
    "computing": "stopped",
    "blocked": "stopped",
    "aborting_itself": "stopped",
    "disarming": "undisturbed",
    "ended": "undisturbed",
}


@pytest.mark.by_version  # each Python delivers asynchronous exceptions in its own way
@pytest.mark.parametrize(
    ("kind", "when"),
    [("trace", "before"), pytest.param("profile", "after", marks=pytest.mark.nightly(part="slow"))],
)
@pytest.mark.parametrize("case", OUTCOMES)
def test_all_threads_continue_after_an_abort(case, kind, when):
    done = subprocess.run(
        [sys.executable, str(PROGRAM), case, kind, when],
        capture_output=True,
        text=True,
        timeout=waiting.DEADLINE,
    )

    assert (done.stdout, done.stderr) == (f"{OUTCOMES[case]}\n", "")
