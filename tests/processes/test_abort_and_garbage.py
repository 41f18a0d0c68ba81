"""Stopping a body in a thread does not freeze its process when garbage is collected just then."""

from __future__ import annotations

import subprocess
import sys

import pytest

from support.waiting import DEADLINE

#: Looking at new threads makes frame objects. The threshold rises with each round, so that in some
#: round one of them starts a collection, which frees a thread-local object.
PROGRAM = """
import gc, threading
from celery_singleton_lock.body.abort import Abort

def wait_in_thread():
    aborts.append(Abort.for_current_thread((lambda: None).__code__))
    is_ready.release()
    threading.Event().wait()

aborts, is_ready = [], threading.Semaphore(0)
for _ in range(30):
    for _ in range(3):
        threading.Thread(target=wait_in_thread, daemon=True).start()
        is_ready.acquire()
    gc.collect()
    gc.set_threshold(10_000)
    garbage = [threading.local()]
    garbage.append(garbage)
    del garbage
    gc.set_threshold(gc.get_count()[0] + len(aborts) // 3)
    aborts[-1].fire()
print(gc.isenabled())
"""


@pytest.mark.by_version
def test_garbage_collection_during_an_abort_does_not_deadlock():
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=DEADLINE
    )

    assert (done.stdout, done.stderr) == ("True\n", "")
