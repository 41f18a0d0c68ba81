"""A requeue shares its connection with the tasks of its process, and must not fail their calls."""

from __future__ import annotations

from celery import Celery

from celery_singleton_lock.messages.delivery import Delivery
from celery_singleton_lock.messages.requeueing import send
from support.started.fault_proxy import FaultProxy


def test_a_call_after_a_requeue_is_published_although_the_connection_is_lost(private_server):
    proxy = FaultProxy(private_server.port)
    delivery = Delivery("token", queue="celery", can_requeue=True, body="[]")
    try:
        with Celery(broker=proxy.url(), set_as_current=False) as app:
            send(app, delivery, {})
            proxy.refuse()

            app.send_task("report", retry_policy={"errback": lambda *_: proxy.heal()})
    finally:
        proxy.stop()

    with private_server.client() as client:
        assert client.llen("celery") == 2
