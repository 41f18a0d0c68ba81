"""A run that is requeued comes again as it was (R6)."""

from __future__ import annotations

from datetime import datetime, timedelta, timezone
from uuid import uuid4

import pytest
from celery import states

from support.apps.worker_app import collect, describe, hold, note_error, open_gate, run
from support.waiting import DEADLINE, wait_until

OPTIONS = {
    "parent_id": "its parent",
    "root_id": "its root",
    "group_id": "its group",
    "group_index": 3,
    "headers": {"mine": 1},
    "stamp": "a stamp",
    "stamped_headers": ["stamp"],
    "expires": datetime.now(timezone.utc) + timedelta(hours=1),
    "time_limit": 600,
    "soft_time_limit": 500,
    "priority": 5,
    "shadow": "its other name",
    "replaced_task_nesting": 2,
}


@pytest.mark.parametrize("options", [{}, OPTIONS], ids=["plain", "with everything"])
def test_a_requeued_run_sees_the_same_request_as_one_that_did_not_wait(
    worker, shared_worker, history, label, new_label, options
):
    noted, after = new_label(), new_label()
    if options:
        options = {
            **options,
            "link": [run.si(after)],
            "link_error": [note_error.s(noted)],
            "chain": [collect.s()],
        }
    task_id = str(uuid4())
    send = {"args": (label,), "task_id": task_id, "queue": worker.worker_queue, **options}
    described = describe.apply_async(**send).get(timeout=DEADLINE)

    hold.apply_async((label,), queue=shared_worker("prefork", 2).worker_queue)
    history.wait_for_starts(label)
    describe.AsyncResult(task_id).forget()
    result = describe.apply_async(**send)
    wait_until(lambda: f"[{task_id}] is waiting in line" in worker.logs(), "it is back, and waits")
    open_gate(label)

    assert result.get(timeout=DEADLINE) == described
    assert described["id"] == task_id
    assert described["parent_id"] == options.get("parent_id")
    assert result.state == states.SUCCESS
