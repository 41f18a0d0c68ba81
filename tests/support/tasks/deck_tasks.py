"""Orders that may wait on deck, or come in bursts; see worker_app.

With the setting ``on_deck_for``, a run stays on deck for so many seconds, so that even a busy
machine can cause an accident in that time. With ``slot_kept_for``, a long line keeps its slot for
so many seconds. With ``needs_name``, the deck and precedence need that of billiard.
"""

from __future__ import annotations

import logging
import os
import time
from functools import partial
from unittest import mock

from celery_singleton_lock import SingletonTask
from celery_singleton_lock.body.run import Run
from celery_singleton_lock.celery_glue import required_names
from celery_singleton_lock.locking.stores.redis import lease
from celery_singleton_lock.worker import deck
from celery_singleton_lock.worker.waiting import lines
from support.apps.worker_app import _recorded, _wait_at_gate, app, history
from support.tasks.history import Run as Recorded

if "on_deck_for" in app.conf:
    # Unlike an assignment, a patch fails if its constant has moved to another module.
    mock.patch.object(lease, "ON_DECK_FOR", app.conf.on_deck_for).start()
    mock.patch.multiple(deck, TIME_LIMIT_GRACE=3600.0, BRIEF_HOLD=1.0).start()
if "needs_name" in app.conf:
    for rows in required_names.TABLE["deck"], required_names.TABLE["precedence"]:
        rows.append(required_names.Row("billiard.pool", app.conf.needs_name))
if "slot_kept_for" in app.conf:
    mock.patch.object(lines, "SLOT_KEPT_FOR", app.conf.slot_kept_for).start()


class Order(SingletonTask):
    def before_start(self, task_id, args, kwargs):
        delivery = Run(self).delivery
        if delivery.deck_ticket:
            logging.getLogger(__name__).info("%s is on deck", task_id)
        if delivery.may_begin_burst:
            logging.getLogger(__name__).info("%s may begin a burst", task_id)
        super().before_start(task_id, args, kwargs)


def _run(self, label, gate=""):
    with _recorded(self, label):
        if gate:
            _wait_at_gate(gate)


@app.task(name="deck_tasks.plain", bind=True, shared=False)
def plain(self, label, gate):
    """A task without a lock, in the same history as the orders."""
    start = time.monotonic()
    with history().recorded(Recorded(self.name, self.request.id, label, os.getpid(), 0, 0, start)):
        _wait_at_gate(gate)


in_line = partial(
    app.task,
    base=Order,
    bind=True,
    shared=False,
    on_conflict="wait",
    acks_late=True,
    lock_name="worker_app.order",
    lock_args="label",
)

order = in_line(name="deck_tasks.order")(_run)
early = in_line(name="deck_tasks.early", acks_late=False)(_run)
by_callable = in_line(name="deck_tasks.by_callable", lock_args=lambda label, gate: label)(_run)
with_callable_limit = in_line(name="deck_tasks.with_callable_limit", lock_limit=lambda *_: 1)(_run)
