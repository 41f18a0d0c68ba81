"""The coroutines and threads of an interrupted run have ended before the newer call begins."""

from __future__ import annotations

from functools import partial

import pytest
from celery import states, uuid

from celery_singleton_lock import DuplicateTaskError
from support.tasks import handed_out_tasks as tasks
from support.tasks.interrupt_tasks import noted
from support.waiting import DEADLINE, wait_until

SLOW = pytest.mark.nightly(part="slow")
CANCELLED, CHECKED = "shared_loop:creates_tasks", "async_to_sync:gathers_errors"


@pytest.fixture(
    scope="module",
    params=["prefork", *(pytest.param(p, marks=SLOW) for p in ("threads", "gevent"))],
)
def worker(launch, request):
    worker = launch(request.param, request.param, 2, include=[tasks.__name__])
    yield worker
    worker.teardown()


@pytest.mark.parametrize(
    ("step", "way"),
    [
        ("", CANCELLED),
        ("plain_step_hands_out", CANCELLED),
        ("singleton_step_hands_out", CHECKED),
        pytest.param("", CHECKED, marks=SLOW),
        pytest.param("", "results", marks=SLOW),
        pytest.param("singleton_step_hands_out", CANCELLED, marks=SLOW),
    ],
)
def test_the_old_work_has_ended_when_the_newer_call_begins(app, worker, new_log, label, step, way):
    new_log(worker)
    task, old = tasks.hands_out_in_a_step if step else tasks.hands_out, app.AsyncResult(uuid())
    send = partial(task.apply_async, queue=worker.worker_queue)
    if step:
        send((label, step, way, old.id))
    else:
        send((label, way), task_id=old.id)
    wait_until(partial(noted, old.id, "started"), "the old work has begun")

    new = send((label,))
    new.get(timeout=DEADLINE)

    with pytest.raises(DuplicateTaskError):
        old.get(timeout=DEADLINE)
    assert old.state == states.REVOKED
    assert 0 < noted(old.id, "cleaned up") < noted(new.id, "started")
    log = worker.logs()
    assert way == CANCELLED or log.count(f"[{old.id}] cannot be interrupted yet") == 1
    assert f"[{old.id}] retry" not in log
    assert "Pool callback raised" not in log
