"""How a body ends its own process, so that Celery reports a lost worker.

If a child dies before the main process has read that it has started a run, Celery's pool gives that
run to another child, and reports nothing. On a busy machine, a short body can be that fast.
"""

from __future__ import annotations

import fcntl
import os
import signal
import termios

from billiard import current_process

from support.waiting import wait_until


def wait_until_accepted() -> None:
    """In a child of the pool, wait until the main process has read all that the child has sent."""
    pipe = getattr(getattr(current_process(), "_target", None), "outq", None)
    if pipe is not None:
        wait_until(
            lambda: not any(fcntl.ioctl(pipe._writer.fileno(), termios.FIONREAD, bytes(4))),
            "the main process knows that this run has started",
        )


def kill_own_process(number: int = signal.SIGKILL) -> None:
    """Send the signal, once the main process knows of this run."""
    wait_until_accepted()
    os.kill(os.getpid(), number)
