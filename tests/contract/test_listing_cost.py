"""Whoever looks at the locks is not sent the finished orders, of which there may be millions."""

from __future__ import annotations

from contextlib import closing

import pytest

from celery_singleton_lock import locks, prometheus
from celery_singleton_lock.inspection.calls import call_entries, first_queued_calls
from celery_singleton_lock.inspection.rows import all_locks
from celery_singleton_lock.locking.stores import store_from_url
from support.contract.box_office import BoxOffice

pytestmark = pytest.mark.quick

#: Who looks → how, and whether that has to find the one queued order.
LOOKS = {
    "locks(app)": (lambda app: list(locks(app)), False),
    "Prometheus": (lambda app: list(prometheus._Watch(app).collect()), False),
    "list, and the admin page": (lambda app: all_locks(locks(app))[0], False),
    "list, for queued orders": (lambda app: first_queued_calls(app, []), True),
    "list --state reserved": (lambda app: list(call_entries(app, with_successes=False)), True),
}


@pytest.mark.parametrize("who", LOOKS)
def test_finished_orders_add_nothing_to_what_redis_sends(private_server, who):
    look, finds_order = LOOKS[who]
    url = private_server.url()
    with private_server.client() as client, closing(store_from_url(url, "the test")) as store:
        office = BoxOffice(store, lock_idempotency_key="order")
        office.buy.delay("gig", "Ann's")
        office.run()
        (record,) = office.call_keys()
        office.buy.delay("gig", "Bob's")

        def bytes_sent():
            before = client.info("stats")["total_net_output_bytes"]
            found = look(office.app)
            assert len(found) == 1 or not finds_order
            return client.info("stats")["total_net_output_bytes"] - before

        without = bytes_sent()
        for number in range(200):
            client.copy(record, f"{record[:-8]}{number:08x}")

        assert len(office.call_keys()) == 202
        assert bytes_sent() < without + 10 * len(record)


@pytest.mark.parametrize("scope", ["one_in_total", "one_queued_one_running"])
def test_queued_calls_add_no_script_to_a_scrape(private_server, scope):
    url = private_server.url()
    with private_server.client() as client, closing(store_from_url(url, "the test")) as store:
        office = BoxOffice(
            store, lock_scope=scope, on_conflict=None, lock_args=None, lock_name=None
        )
        for number in range(20):
            office.buy.delay("gig", number)
        client.config_resetstat()

        list(prometheus._Watch(office.app).collect())

        assert "cmdstat_evalsha" not in client.info("commandstats")
        assert len(list(locks(office.app))) == 20
