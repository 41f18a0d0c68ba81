"""A call that does not run frees its memory at once, without the cycle collector."""

from __future__ import annotations

import gc
import logging
import weakref
from contextlib import closing

import pytest
from celery.signals import task_prerun

from celery_singleton_lock.testing import held
from support.contract.box_office import BoxOffice
from support.unit.absent_store import AbsentStore


def while_held(office):
    with held(office.buy.lock("gig", 1)):
        office.buy.delay("gig", 1)
        office.run()


def in_outage(office):
    office.store.is_down = True
    office.buy.delay("gig", 1)
    office.run()


def twice(office):
    office.buy.delay("gig", 1)
    office.buy.delay("gig", 1)
    office.run_all()


def redelivered(office):
    office.buy.delay("gig", 1)
    message = office.take()
    office.run(message)
    office.redeliver(message)


@pytest.mark.parametrize("policy", ["skip", "fail", "wait"])
@pytest.mark.parametrize("scene", [while_held, in_outage, twice, redelivered])
def test_nothing_keeps_the_request_of_a_call_that_has_not_run(policy, scene, monkeypatch):
    # pytest would keep the log records, and the errors in them.
    monkeypatch.setattr(logging.Logger, "callHandlers", lambda *_: None)
    requests = []

    def note_request(task, **_):
        requests.append(weakref.ref(task.request))

    gc.disable()  # the plug-in garbage_collection enables it again
    office = BoxOffice(AbsentStore(), on_conflict=policy, lock_duplicate_window=600)
    task_prerun.connect(note_request)
    with closing(office):
        scene(office)
    task_prerun.disconnect(note_request)

    assert len(office.ran) == len(requests) - 1
    assert requests[-1]() is None
