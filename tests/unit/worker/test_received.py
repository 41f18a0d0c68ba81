"""A worker knows a request for as long as Celery keeps it."""

from __future__ import annotations

from celery_singleton_lock.worker import received


class Request:
    id = "twice delivered"


def test_the_latest_delivery_of_a_task_id_is_tracked_until_it_is_garbage_collected():
    first, second = Request(), Request()
    received.note_received(first)
    received.note_received(second)

    del first
    assert received.received(Request.id) is second
    assert second in received.all_received()

    del second
    assert Request.id not in received._received
