from __future__ import annotations

from types import SimpleNamespace
from uuid import uuid4

import pytest
from celery import Celery
from celery.worker.request import create_request_cls

from celery_singleton_lock import SingletonTask
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.worker.request import SingletonRequest
from support.waiting import DEADLINE


@pytest.fixture
def receive():
    """The main process of a prefork worker gets a message for a run."""
    app = Celery("shop", set_as_current=False, broker="memory://", backend="cache+memory://")
    app.conf.update(singleton_store_url="memory://", task_default_queue=uuid4().hex)

    # With a callable, the main process makes a fingerprint of each call.
    @app.task(name="order", base=SingletonTask, on_conflict=lambda _: "wait", shared=False)
    def order():
        return "ordered"

    with app.connection() as connection:
        queue = connection.SimpleQueue(app.conf.task_default_queue)
        AppLocks.of(app).runs_in_children = True
        pool = SimpleNamespace(apply_async=None)
        request_class = create_request_cls(SingletonRequest, order, pool, "celery@here", None)

        def receive(**options):
            order.apply_async(**options)
            message = queue.get(timeout=DEADLINE)
            return request_class(message, app=app, task=order, hostname="celery@here")

        yield receive
        queue.close()
    app.close()
