"""Under ``tox run -e coverage``, workers save what they have measured before a test kills them.

Coverage.py saves when a process exits, but most workers of the tests end with SIGKILL.
"""

import os
import signal
import time
from contextlib import suppress

_VARIABLE = "COVERAGE_PROCESS_CONFIG"
IS_MEASURED = _VARIABLE in os.environ
#: For the environment of a worker on gevent or eventlet. Their switches confuse the tracer, and its
#: mode for greenlets can hang in tests that stop a thread.
UNMEASURED = {_VARIABLE: ""}
#: Celery does not use it. It ends a process that has no handler, which is about to happen anyway.
SAVE = signal.SIGPROF
#: Seconds. A process that hangs in C code never saves.
LONGEST_SAVE = 5.0


def save_when_asked() -> None:
    """In a worker: prepare for :func:`ask_to_save`. Its pool processes inherit this."""
    if IS_MEASURED:
        signal.signal(SAVE, _save_and_freeze)


def _save_and_freeze(*_: object) -> None:
    from coverage import Coverage

    try:
        Coverage.current().save()
    finally:
        os.kill(os.getpid(), signal.SIGSTOP)  # for the test, it is dead already


def ask_to_save(group: int) -> None:
    """Have each process of a group save and freeze, and wait for that."""
    if not IS_MEASURED:
        return
    os.killpg(group, SAVE)
    deadline = time.monotonic() + LONGEST_SAVE
    while _is_any_running(group) and time.monotonic() < deadline:
        time.sleep(0.02)


def _is_any_running(group: int) -> bool:
    import psutil

    at_rest = psutil.STATUS_STOPPED, psutil.STATUS_ZOMBIE
    for process in psutil.process_iter():
        with suppress(psutil.NoSuchProcess, ProcessLookupError):
            if os.getpgid(process.pid) == group and process.status() not in at_rest:
                return True
    return False
