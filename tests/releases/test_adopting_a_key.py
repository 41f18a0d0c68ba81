"""A task gains ``lock_idempotency_key``, after a release without it has recorded its successes."""

from __future__ import annotations

import json
from uuid import UUID

import pytest
from celery import Celery

from celery_singleton_lock import SingletonTask
from support.releases import released
from support.worker.local_nodes import close_app

pytestmark = pytest.mark.by_version

ALL = "order_id", "event", "buyer"
HEADERS = {"tenant": "acme"}
#: Options before and after, the key, and whether the task remembers its successes.
ADOPTIONS = [
    ({}, ALL, True),
    ({"lock_args": "event"}, ("buyer", "order_id"), True),
    ({"lock_args": "event"}, ALL, True),
    ({"lock_args": ()}, ALL, True),
    ({"lock_name": "sales", "lock_headers": "tenant"}, ALL, True),
    ({"lock_args": "event"}, "order_id", False),
    ({}, "order_id", False),
]

#: Runs one order of each task, and prints its id.
BEFORE = """
import json, sys, uuid
from celery import Celery
from celery_singleton_lock import SingletonTask

settings, tasks, headers = json.load(sys.stdin)
app = Celery(changes={**settings, "task_store_eager_result": True})
for number, (options, *_) in enumerate(tasks):
    window = {"on_conflict": "wait", "lock_scope": "one_in_total", "lock_duplicate_window": "1h"}

    @app.task(base=SingletonTask, name=f"buy{number}", **window, **options)
    def buy(event, order_id, buyer="Ann"):
        return "seat 7"

    print(buy.apply(("gig", uuid.UUID(int=7)), headers=headers).id)
"""


@pytest.mark.parametrize("old", released.releases_with("has_call_entries"), ids=lambda it: it[0])
def test_it_remembers_them_if_it_names_all_parameters(request, old, unpacked, redis_server, client):
    settings = {"broker_url": redis_server.url(), "result_backend": redis_server.url()}
    told = json.dumps([settings, ADOPTIONS, HEADERS])
    first_ids = released.run_with(unpacked[old], "-c", BEFORE, told=told).split()
    app = Celery(changes=settings, set_as_current=False)
    request.addfinalizer(lambda: close_app(app))

    for number, (options, key, remembers) in enumerate(ADOPTIONS):
        options = {**options, "name": f"buy{number}", "lock_idempotency_key": key}

        @app.task(base=SingletonTask, shared=False, **options)
        def buy(event, order_id, buyer="Ann", notify=True): ...

        repeat = buy.apply_async(("gig", UUID(int=7)), headers=HEADERS)

        assert (repeat.id == first_ids[number]) == remembers, options
        assert repeat.result == ("seat 7" if remembers else None)
