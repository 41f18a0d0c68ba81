"""An interrupt. The older task runs in a thread, and takes about a second of real time to stop.

A thread cannot be interrupted while it sleeps, so have the task wait in short steps. Use
``apply()`` here, because an eager ``delay()`` sets a global flag in Celery, and if two overlap,
later calls of ``get()`` can fail with "Never call result.get() within a task".
"""

import time
from concurrent.futures import ThreadPoolExecutor

from shop import app, deploy

from celery_singleton_lock.testing import assert_duplicate, settings


def test_a_new_deploy_interrupts_the_running_one():
    with settings(app, singleton_longest_wait=30), ThreadPoolExecutor() as threads:
        old = threads.submit(deploy.apply, ("production", "v1"), {"servers": 300})
        while not (deploy.holder("production", "v1") or old.done()):
            time.sleep(0.1)
        new = deploy.apply(("production", "v2"), {"servers": 1})

    assert new.get() == "v2 is live on production"
    assert old.result().state == "REVOKED"
    assert_duplicate(old.result(), of=new)
