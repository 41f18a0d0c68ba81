"""Messages as the worker's main process hands them to a run, without a worker."""

from __future__ import annotations

from typing import Any

from celery_singleton_lock.messages.delivery import DELIVERY, Delivery


def delivered(app: Any, request: dict[str, Any], **how: Any) -> dict[str, Any]:
    """The request of a run whose message came from the app's default queue.

    Args:
        app: The app.
        request: As the tracer gets it.
        how: Fields of the delivery that differ.
    """
    task_id = request["id"]
    told = {
        "owner_token": f"owner of {task_id}",
        "queue": app.conf.task_default_queue,
        "can_requeue": True,
        "body": b"[[], {}, {}]",
        "content_type": "application/json",
        "content_encoding": "utf-8",
        "headers": {"id": task_id, "lang": "py", **(request.get("headers") or {})},
        **how,
    }
    properties = {**(request.get("properties") or {}), DELIVERY: tuple(Delivery(**told))}
    return {**request, "properties": properties}
