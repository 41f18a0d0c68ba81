"""Has the pool of a worker that includes this start a run again whose process was killed.

Celery's prefork pool does so if it has not read yet that the run had begun. It reads that of each
dead process, but for one that dies while it deals with another. This pool has that happen as soon
as the file that the setting ``started_again`` names is there. In it is the label of a run, whose
process is stopped before it begins.
"""

from __future__ import annotations

import os
import signal
from functools import wraps
from pathlib import Path
from typing import Any

from celery.concurrency.asynpool import AsynPool

from support.apps.worker_app import app, history

_read_all_of = AsynPool.process_flush_queues


@wraps(_read_all_of)
def _read_all_while_the_other_one_dies(pool: AsynPool, dead: Any) -> None:
    order = Path(app.conf.started_again)
    if order.exists():
        label = order.read_text()
        order.unlink()
        (other,) = {process.pid for process in pool._pool} - {dead.pid}
        os.kill(other, signal.SIGCONT)
        history().wait_for_starts(label)
        os.kill(other, signal.SIGKILL)
        os.waitid(os.P_PID, other, os.WEXITED | os.WNOWAIT)
    _read_all_of(pool, dead)


AsynPool.process_flush_queues = _read_all_while_the_other_one_dies
