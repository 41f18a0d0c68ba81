"""The benchmarks' simulated workers still fit the code that parks runs.

They have stand-ins for Celery's consumer and for our request, which no type checker compares with
the real ones.
"""

from __future__ import annotations

import subprocess
import sys

import pytest

from pages import ROOT
from waiting import DEADLINE

#: A host ends at the first error in any of its threads. Here it also ends after 20 runs.
HOST = """
import multiprocessing, os, sys, time, types
from benchmarks import simulated

url, plan, taken = sys.argv[1], simulated.Plan(3, limit=int(sys.argv[2]), body=0.01), []

def note_taking(taking):
    taken.append(taking)
    if len(taken) == 20:
        print("20 runs", flush=True)
        os._exit(0)

ours, theirs = multiprocessing.Pipe()
ours.send((time.monotonic(), 0))
simulated.be_host(url, plan, range(3), theirs, types.SimpleNamespace(put=note_taking))
"""


@pytest.mark.skipif(sys.platform != "linux", reason="The simulation uses Linux' scheduler")
@pytest.mark.parametrize("limit", [1, 2])
def test_simulated_workers_hand_their_lock_on(private_server, limit):
    command = [sys.executable, "-c", HOST, private_server.url(), str(limit)]

    host = subprocess.run(
        command, cwd=ROOT, capture_output=True, text=True, timeout=DEADLINE, check=False
    )

    assert (host.returncode, host.stdout) == (0, "20 runs\n"), host.stderr
