"""At night, the tests of this folder also run on two releases that share one Redis.

Today's store and that of the last release take turns, as their workers do in a rolling deploy.
So a test here may only use what both have. It cannot stop their clock: ``let_time_pass`` sleeps.
"""

from __future__ import annotations

import time
from contextlib import closing

import pytest

from celery_singleton_lock.locking.stores import store_from_url
from support.contract.store_setup import STORE_KINDS, StoreSetup
from support.patience import have_the_line_live_long, patient
from support.releases import released
from support.releases.released_store import ReleasedStore, StoresInTurn

#: Which of the two stores gets the first call.
IN_TURN = ("current_first", "released_first")
AT_NIGHT = pytest.mark.nightly(part="releases")


@pytest.fixture(params=[*STORE_KINDS, *(pytest.param(name, marks=AT_NIGHT) for name in IN_TURN)])
def store_setup(request, monkeypatch):
    if request.param not in IN_TURN:
        yield request.getfixturevalue("store_setup")  # that of the folder above
        return
    release, servers = map(request.getfixturevalue, ("release", "redis_servers"))
    servers.empty()
    if "let_time_pass" not in request.fixturenames:
        have_the_line_live_long(monkeypatch.setattr)
        theirs = released.module(release, "locking.stores.redis")
        have_the_line_live_long(monkeypatch.setattr, theirs)
    url = patient(request.getfixturevalue("redis_server").url())
    stores = [store_from_url(url, "the test"), ReleasedStore(release, url)]
    if request.param == "released_first":
        stores.reverse()
    with closing(StoresInTurn(*stores)) as store:
        yield StoreSetup(store, time.sleep, servers.empty)
    servers.empty()
