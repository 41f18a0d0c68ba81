"""A worker knows a request for as long as Celery keeps it."""

from __future__ import annotations

from celery_singleton_lock.worker import received


class Request:
    id = "twice delivered"


def test_the_last_delivery_is_known_until_it_is_gone_itself():
    first, second = Request(), Request()
    received.note_received(first)
    received.note_received(second)

    del first
    assert received.received(Request.id) is second
    assert second in received.all_received()

    del second
    assert Request.id not in received._received
