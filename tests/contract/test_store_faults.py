"""How a Redis can fail, as its store reports it: a StoreError, soon, and all is well afterwards."""

from __future__ import annotations

import socket
import time

import pytest

from celery_singleton_lock.errors import StoreError
from celery_singleton_lock.locking.stores import store_from_url
from celery_singleton_lock.locking.stores.base import Claim, Claimant, LockRequest, Mark, Place
from celery_singleton_lock.locking.stores.redis.lease import ACQUIRE, HOLD, RELEASE, RENEW
from redis_server import RedisServer
from support.started.fault_proxy import FaultProxy

KEY = "singleton:{7}:1:report:42"
ME = Claimant("me", "celery@here", 11)
YOU = Claimant("you", "celery@there", 12)
#: Seconds that a command may take: well above what a busy machine needs, but where a test has to
#: wait for it; and until a call that took no more must be over.
LIMIT, SHORT_LIMIT, SOON = 60.0, 2.0, 10.0
BY_THE_CLOCK = pytest.mark.nightly(part="order")
PASSWORD = "s3cr3t-pw"

#: Fault → how the proxy does it, and what the error says.
FAULTS = {
    "refused": (FaultProxy.refuse, "did not answer: .*refused"),
    "silent": (FaultProxy.freeze, "did not answer: Timeout"),
    "reset": (FaultProxy.cut, "did not answer: .*(reset|closed)"),
    "reply lost": (FaultProxy.lose_replies, "did not answer: .*closed"),
    "loading": (
        lambda proxy: proxy.answer("LOADING Redis is loading the dataset in memory"),
        "did not answer: Redis is loading",
    ),
    "full": (
        lambda proxy: proxy.answer("ERR max number of clients reached"),
        "did not answer: max number of clients",
    ),
    "busy": (
        lambda proxy: proxy.answer("BUSY Redis is busy running a script."),
        "refused: .*busy",
    ),
    "cannot save": (
        lambda proxy: proxy.answer("MISCONF Redis is configured to save RDB snapshots"),
        "refused: .*MISCONF",
    ),
}
VERBS = {
    "acquire": lambda store: store.acquire(LockRequest(KEY, "a", 60.0, ME)),
    "renew": lambda store: store.renew(KEY, "a", 60.0),
    "release": lambda store: store.release(KEY, "a"),
    "hold": lambda store: store.hold(KEY, "a", 60.0),
}


@pytest.fixture(scope="module")
def server():
    """A Redis that these tests may set as they like."""
    with RedisServer() as server:
        for script in (ACQUIRE, RENEW, RELEASE, HOLD):
            server.client().script_load(script.source)  # the first reply is not to be NOSCRIPT
        yield server


@pytest.fixture
def client(server):
    with server.client() as client:
        client.flushall()
        yield client


@pytest.fixture
def proxy(server, client):
    proxy = FaultProxy(server.port)
    yield proxy
    proxy.stop()


@pytest.fixture
def new_store():
    stores = []

    def new_store(url, limit=LIMIT):
        limits = f"?socket_timeout={limit}&socket_connect_timeout={limit}"
        stores.append(store_from_url(url + limits, "the test"))
        return stores[-1]

    yield new_store
    for store in stores:
        store.close()


@pytest.fixture
def store(proxy, new_store):
    return new_store(proxy.url())


@pytest.mark.parametrize("is_connected", [True, False], ids=["connected", "new"])
@pytest.mark.parametrize("verb", VERBS)
@pytest.mark.parametrize(
    "fault", [pytest.param(fault, marks=[BY_THE_CLOCK] * (fault == "silent")) for fault in FAULTS]
)
def test_a_failure_raises_a_store_error_quickly_and_the_store_recovers(
    new_store, proxy, fault, verb, is_connected
):
    begin, message = FAULTS[fault]
    store = new_store(proxy.url(), SHORT_LIMIT if fault == "silent" else LIMIT)
    if is_connected:
        store.acquire(LockRequest(KEY, "a", 60.0, ME))
    begin(proxy)
    began = time.monotonic()

    with pytest.raises(StoreError, match=message) as caught:
        VERBS[verb](store)

    if fault == "silent":  # in the other rows, a wait would end with another message
        assert time.monotonic() - began < SOON
    assert f"127.0.0.1:{proxy.port}" in str(caught.value)
    assert caught.value.__cause__ is not None
    proxy.heal()
    assert store.acquire(LockRequest(KEY, "a", 60.0, ME)).is_acquired
    assert store.release(KEY, "a")


def test_a_server_that_stays_silent_is_a_store_error(new_store, proxy):
    proxy.freeze()

    with pytest.raises(StoreError, match="did not answer: Timeout"):
        VERBS["acquire"](new_store(proxy.url(), 0.1))


@BY_THE_CLOCK
def test_a_connect_timeout_raises_a_store_error_quickly(new_store):
    # Given a listener whose queue is full: the kernel drops what else wants to connect
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen(0)
        waiting = [socket.socket() for _ in range(3)]
        for filler in waiting:
            filler.setblocking(False)
            filler.connect_ex(listener.getsockname())
        store = new_store(f"redis://127.0.0.1:{listener.getsockname()[1]}/0", SHORT_LIMIT)
        began = time.monotonic()

        with pytest.raises(StoreError, match="did not answer: Timeout"):
            store.acquire(LockRequest(KEY, "a", 60.0, ME))

        assert time.monotonic() - began < SOON
        for filler in waiting:
            filler.close()


def lose_reply(store, proxy, verb):
    """Have it done, without a word of it."""
    proxy.lose_replies()
    with pytest.raises(StoreError):
        VERBS[verb](store)
    proxy.heal()


def test_an_acquire_retried_after_a_lost_reply_gets_the_same_lock(store, proxy, client):
    lose_reply(store, proxy, "acquire")
    first = store.holder(KEY)
    client.pexpire(KEY, 20_000)

    again = store.acquire(LockRequest(KEY, "a", 60.0, ME))

    assert again[:2] == (True, first)
    assert client.pttl(KEY) > 20_000, "its ttl begins anew"
    assert not store.acquire(LockRequest(KEY, "b", 60.0, YOU)).is_acquired


def test_a_release_whose_reply_was_lost_still_frees_the_lock(store, proxy):
    store.acquire(LockRequest(KEY, "a", 60.0, ME))

    lose_reply(store, proxy, "release")

    assert store.release(KEY, "a") is False
    assert store.holder(KEY) is None
    assert store.acquire(LockRequest(KEY, "b", 60.0, YOU)).is_acquired


def test_a_release_retried_after_a_lost_reply_does_not_free_the_next_holders_lock(store, proxy):
    store.acquire(LockRequest(KEY, "a", 60.0, ME))
    lose_reply(store, proxy, "release")
    store.acquire(LockRequest(KEY, "b", 60.0, YOU))

    assert store.release(KEY, "a") is False
    assert store.holder(KEY).task_id == "you"


def test_a_renewal_whose_reply_was_lost_still_counts(store, proxy, client):
    store.acquire(LockRequest(KEY, "a", 20.0, ME))

    lose_reply(store, proxy, "renew")

    assert client.pttl(KEY) > 20_000
    assert store.renew(KEY, "a", 60.0) is True


def test_a_hold_for_a_retry_whose_reply_was_lost_still_applies(store, proxy):
    store.acquire(LockRequest(KEY, "a", 60.0, ME))

    lose_reply(store, proxy, "hold")

    assert store.hold(KEY, "a", 60.0) is True
    assert store.release(KEY, "a")
    assert not store.acquire(LockRequest(KEY, "b", 60.0, YOU)).is_acquired
    assert store.acquire(LockRequest(KEY, "a2", 60.0, ME)).is_acquired


@pytest.mark.parametrize("renewed", [1, 100])
def test_failed_renewals_are_not_treated_as_lost_leases(store, proxy, renewed):
    claims = [Claim(f"{KEY}:{number}", "a", 60.0) for number in range(renewed)]
    for claim in claims:
        store.acquire(LockRequest(*claim, ME))
    proxy.answer("LOADING Redis is loading the dataset in memory")

    with pytest.raises(StoreError, match="loading"):
        store.renew_many(claims)

    proxy.heal()
    assert store.renew_many(claims) == [True] * renewed


def test_a_primary_that_becomes_a_replica_refuses_commands_until_it_is_promoted(
    server, client, new_store
):
    store = new_store(server.url())
    store.acquire(LockRequest(KEY, "a", 60.0, ME))
    client.replicaof("127.0.0.1", "1")
    try:
        for ask in VERBS.values():
            with pytest.raises(StoreError, match=r"is a replica|refused: .*read only replica"):
                ask(store)
        with pytest.raises(StoreError, match=r"is a replica|refused: .*read only replica"):
            store.acquire(LockRequest("singleton:{7}:1:free", "a", 60.0, ME))
    finally:
        client.replicaof("NO", "ONE")

    assert store.renew(KEY, "a", 60.0)
    assert store.release(KEY, "a")


def test_a_server_out_of_memory_refuses_new_locks_and_keeps_existing_ones(
    server, client, new_store
):
    other = "singleton:{7}:1:other"
    store = new_store(server.url())
    store.acquire(LockRequest(KEY, "a", 60.0, ME))
    client.config_set("maxmemory", 1)
    try:
        with pytest.raises(StoreError, match=r"refused: .*(OOM|maxmemory)"):
            store.acquire(LockRequest(other, "b", 60.0, YOU))
        assert store.renew(KEY, "a", 60.0)
        assert store.release(KEY, "a")
    finally:
        client.config_set("maxmemory", 0)

    assert store.holder(other) is None, "nothing was half taken"
    assert store.acquire(LockRequest(other, "b", 60.0, YOU)).is_acquired


@pytest.mark.usefixtures("long_lines")
def test_a_server_out_of_memory_still_hands_locks_over_and_honours_minimum_holds(
    server, client, new_store
):
    other = "singleton:{7}:1:other"
    store = new_store(server.url())
    store.acquire(LockRequest(KEY, "a", 60.0, ME))
    store.acquire(LockRequest(KEY, "b", 60.0, YOU, Place()))
    store.acquire(LockRequest(other, "c", 60.0, ME))
    client.config_set("maxmemory", 1)
    try:
        assert store.release(KEY, "a")
        assert store.holder(KEY).task_id == YOU.task_id
        assert store.release(other, "c", at_least_for=30.0)
        assert client.pttl(other) <= 30_000
        assert client.hget(other, "owner_token") == ""
    finally:
        client.config_set("maxmemory", 0)


@pytest.mark.parametrize("may_wait", [False, True], ids=["fast", "after waiting"])
def test_a_server_out_of_memory_still_frees_the_lock_and_writes_the_success_marker(
    server, client, new_store, may_wait
):
    mark = Mark("singleton:{7}:done:1", 60.0, is_needed=True)
    store = new_store(server.url())
    store.acquire(LockRequest(KEY, "a", 60.0, ME))
    client.config_set("maxmemory", 1)
    try:
        assert store.release(KEY, "a", may_wait=may_wait, mark=mark)
        assert not store.release(KEY, "a", may_wait=may_wait, mark=mark)
    finally:
        client.config_set("maxmemory", 0)

    assert store.holder(KEY) is None
    assert client.exists(mark.key)


@pytest.mark.parametrize("before", ["", "0ld-pw"], ids=["none", "another"])
def test_a_changed_password_is_a_store_error_that_shows_no_password(
    server, client, new_store, before
):
    # This client's connection stays what it is, whatever password is set.
    client.config_set("requirepass", before)
    store = new_store(server.url().replace("//", f"//:{before}@" if before else "//"))
    store.acquire(LockRequest(KEY, "a", 60.0, ME))
    client.config_set("requirepass", PASSWORD)
    client.client_kill_filter(_type="normal", skipme=True)
    try:
        for ask in VERBS.values():
            # The first one finds that its connection was ended.
            with pytest.raises(StoreError, match=r"refused|closed|reset") as caught:
                ask(store)
            assert not any(word and word in str(caught.value) for word in (PASSWORD, before))
        with pytest.raises(StoreError, match="refused"):
            store.acquire(LockRequest(KEY, "a", 60.0, ME))

        client.config_set("requirepass", before)
        assert store.release(KEY, "a")
    finally:
        client.config_set("requirepass", "")
