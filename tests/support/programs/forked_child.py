"""A program that forks while it holds a lock; its child takes one of its own.

Usage: ``python forked_child.py STORE_URL``. The lock names are ``worker_app.parent`` and
``worker_app.child``; each is held until it has been renewed.
"""

from __future__ import annotations

import os
import sys
import time

import redis
from celery import Celery

from celery_singleton_lock import SingletonTask

TTL = 9.0

app = Celery("forked_child", broker="memory://")
app.conf.singleton_lock_ttl = TTL


def wait_for_renewal(task):
    with redis.Redis.from_url(app.conf.singleton_store_url) as client:
        before = client.pttl(task.lease.key)
        while (left := client.pttl(task.lease.key)) <= before:
            assert left > 0, "the lock has expired"
            before = left
            time.sleep(0.05)


@app.task(base=SingletonTask, bind=True, lock_name="worker_app.parent")
def parent(self):
    wait_for_renewal(self)  # so the renewal thread is at work, with a connection
    pid = os.fork()
    if pid == 0:
        self.lease.check()  # the parent's
        # Not sys.exit(), which would unwind the parent's task in the child.
        os._exit(0 if child.apply().successful() else 1)
    wait_for_renewal(self)
    self.lease.check()
    _, status = os.waitpid(pid, 0)
    return os.waitstatus_to_exitcode(status)


@app.task(base=SingletonTask, bind=True, lock_name="worker_app.child")
def child(self):
    wait_for_renewal(self)
    self.lease.check()


if __name__ == "__main__":
    app.conf.singleton_store_url = sys.argv[1]
    sys.exit(parent.apply(throw=True).get())
