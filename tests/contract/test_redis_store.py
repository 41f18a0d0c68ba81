"""What only the Redis store promises."""

from __future__ import annotations

import json
import math
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from importlib.resources import files

import pytest
import redis

from celery_singleton_lock.errors import ConfigurationError, Holder, StoreError
from celery_singleton_lock.locking import stores
from celery_singleton_lock.locking.keys import sibling_key
from celery_singleton_lock.locking.stores import redis as redis_store
from celery_singleton_lock.locking.stores import store_from_url
from celery_singleton_lock.locking.stores.base import (
    Claim,
    Claimant,
    Doze,
    Generation,
    LockRequest,
    Mark,
    Parked,
    ParkedRun,
    Place,
    Reserved,
    Window,
)
from celery_singleton_lock.locking.stores.calls import QueuedCall
from celery_singleton_lock.locking.stores.client.cluster import ClusterRoute
from celery_singleton_lock.locking.stores.client.connections import NotConnectedError
from celery_singleton_lock.locking.stores.data import Success
from celery_singleton_lock.locking.stores.limits import Override
from celery_singleton_lock.locking.stores.scripts import build_script
from celery_singleton_lock.locking.stores.scripts.constants import LINE_LIVES, LONGEST_DOZE
from celery_singleton_lock.locking.stores.workflows import Report, Workflow
from redis_server import RedisServer
from support.contract.stopped_time import StoppedTime
from support.reserving import reserve
from support.servers import LEAST_PRIVILEGES
from support.waiting import wait_until

KEY = "singleton:{7}:1:report:42"
PROBE = "singleton:{0}:check:1"
ME = Claimant("me", "celery@here", 11)


@pytest.fixture
def store(redis_server):
    redis_server.client().flushdb()
    store = store_from_url(redis_server.url(), "the test")
    yield store
    store.close()


@pytest.fixture
def client(redis_server):
    with redis_server.client() as client:
        client.flushall()  # other tests have had locks there
        yield client


def calls(client) -> dict[str, int]:
    """Commands that the server has run since its last CONFIG RESETSTAT, by name."""
    return {
        name.removeprefix("cmdstat_"): figures["calls"]
        for name, figures in client.info("commandstats").items()
    }


def expires_in(client, key, seconds, began):
    """Whether a key lives for so long from then on, however late one looks."""
    late = time.monotonic() - began
    return seconds - late - 0.1 < client.pttl(key) / 1000 <= seconds


@pytest.mark.quick
def test_a_held_lock_is_one_key_that_expires(store, client):
    began = time.monotonic()
    store.acquire(LockRequest(KEY, "a", 60.0, ME))

    assert set(client.keys()) == {KEY, "singleton:{7}:fencing"}
    assert expires_in(client, KEY, 60, began)
    store.release(KEY, "a")
    assert client.keys() == ["singleton:{7}:fencing"]


def test_fencing_tokens_are_microseconds_to_the_last_digit(store, client):
    token = store.acquire(LockRequest(KEY, "a", 60.0, ME)).holder.fencing_token
    seconds, microseconds = client.time()

    assert re.fullmatch(r"\d{16}", client.hget(KEY, "fencing_token"))
    bucket = client.hgetall("singleton:{7}:fencing")
    assert bucket == {"fencing_token": str(token), "epoch": str(token)}
    assert 0 <= seconds * 1_000_000 + microseconds - token < 60_000_000


@pytest.mark.quick
def test_fencing_tokens_keep_growing_after_all_data_is_lost(store, client):
    before = store.acquire(LockRequest(KEY, "a", 60.0, ME)).holder.fencing_token
    client.flushall()

    assert store.acquire(LockRequest(KEY, "b", 60.0, ME)).holder.fencing_token > before


@pytest.mark.quick
def test_a_lock_is_restored_into_a_server_that_came_back_with_an_old_snapshot(store, client):
    store.check(KEY)
    snapshot = client.hgetall("singleton:{7}:fencing")
    _, holder, epoch, *_ = store.acquire(LockRequest(KEY, "a", 60.0, ME))
    client.delete(KEY)
    client.hset("singleton:{7}:fencing", mapping=snapshot)

    assert store.restore(KEY, "a", 60.0, holder, epoch) == epoch == snapshot["epoch"]
    assert client.hget("singleton:{7}:fencing", "fencing_token") == str(holder.fencing_token)


@pytest.mark.usefixtures("long_lines")
def test_a_restored_lock_is_handed_to_the_waiters_in_the_snapshot(store, client):
    store.check(KEY)
    snapshot = client.hgetall("singleton:{7}:fencing")
    _, holder, epoch, *_ = store.acquire(LockRequest(KEY, "a", 60.0, ME))
    store.acquire(LockRequest(KEY, "b", 60.0, ME._replace(task_id="b"), Place()))
    client.delete(KEY)
    client.hset("singleton:{7}:fencing", mapping=snapshot)

    store.restore(KEY, "a", 60.0, holder, epoch)
    store.release(KEY, "a")

    assert store.holder(KEY).task_id == "b"


def test_an_overwritten_lock_is_not_restored(store, client):
    _, holder, epoch, *_ = store.acquire(LockRequest(KEY, "a", 60.0, ME))
    client.flushdb()
    client.set(KEY, "somebody else's data")

    assert store.restore(KEY, "a", 60.0, holder, epoch) is None
    assert client.get(KEY) == "somebody else's data"


def test_a_lock_that_an_operator_deleted_is_not_restored(store, client):
    _, holder, epoch, *_ = store.acquire(LockRequest(KEY, "a", 60.0, ME))
    client.delete(KEY)

    assert store.restore(KEY, "a", 60.0, holder, epoch) is None


def test_fencing_tokens_grow_even_if_the_server_clock_is_behind(store, client):
    ahead = 9_000_000_000_000_000  # below 2**53, far in the future
    client.hset("singleton:{7}:fencing", "fencing_token", ahead)

    assert store.acquire(LockRequest(KEY, "a", 60.0, ME)).holder.fencing_token == ahead + 1


@pytest.mark.quick
def test_acquire_and_release_take_one_round_trip_each(store, client):
    store.acquire(LockRequest(KEY, "warm", 60.0, ME))
    store.release(KEY, "warm")
    client.config_resetstat()

    store.acquire(LockRequest(KEY, "a", 60.0, ME))
    store.release(KEY, "a")

    sent = calls(client)
    assert sent["evalsha"] == 2
    assert not {"eval", "script|load", "hello", "client|setinfo"} & sent.keys()


@pytest.mark.quick
def test_a_thousand_leases_are_renewed_in_one_round_trip(store, client, monkeypatch):
    claims = [Claim(f"singleton:{{{n % 64}}}:1:report:{n}", "a", 60.0) for n in range(1000)]
    for claim in claims:
        store.acquire(LockRequest(*claim, ME))
    store.renew_many(claims)
    sent = []
    send = redis.Connection.send_packed_command
    monkeypatch.setattr(
        redis.Connection, "send_packed_command", lambda *a, **k: sent.append(1) or send(*a, **k)
    )

    assert store.renew_many(claims) == [True] * 1000
    assert len(sent) == 1


@pytest.mark.quick
def test_scripts_are_sent_again_after_a_script_flush(store, client):
    store.acquire(LockRequest(KEY, "a", 60.0, ME))

    client.script_flush()
    assert store.renew(KEY, "a", 60.0)
    client.script_flush()
    assert store.release(KEY, "a")
    client.script_flush()
    assert store.acquire(LockRequest(KEY, "b", 60.0, ME)).is_acquired


def test_an_unreachable_server_is_a_store_error_that_names_it(nowhere):
    store = store_from_url(f"redis://{nowhere}/3", "the test")

    for ask in (
        lambda: store.acquire(LockRequest(KEY, "a", 1.0, ME)),
        lambda: store.renew_many([Claim(KEY, "a", 1.0)]),
        lambda: store.release(KEY, "a"),
        lambda: store.holder(KEY),
        lambda: store.check(PROBE),
    ):
        with pytest.raises(StoreError, match=f"redis://{nowhere}/3 did not answer") as caught:
            ask()
        assert caught.value.__cause__ is not None


def test_a_missing_or_wrong_password_is_a_store_error_that_does_not_show_it():
    with RedisServer("--requirepass", "s3cr3t-pw") as server:
        right, wrong = server.url().replace("//", "//:s3cr3t-pw@"), "wr0ng-pw"
        for url in (server.url(), right.replace("s3cr3t-pw", wrong)):
            with pytest.raises(StoreError) as caught:
                store_from_url(url, "the test").check(PROBE)
            assert wrong not in str(caught.value)

        store = store_from_url(right, "the test")
        store.check(PROBE)
        store.close()
        assert "s3cr3t-pw" not in str(store)


def test_a_server_that_cannot_write_is_a_store_error(redis_server):
    with RedisServer("--maxmemory", "1", "--maxmemory-policy", "noeviction") as server:
        store = store_from_url(server.url(), "the test")
        with pytest.raises(StoreError, match=r"OOM|maxmemory"):
            store.acquire(LockRequest(KEY, "a", 60.0, ME))
        store.close()


def test_a_key_of_the_wrong_type_is_a_store_error_not_a_free_lock(store, client):
    client.set(KEY, "somebody else's data")

    with pytest.raises(StoreError, match="WRONGTYPE"):
        store.acquire(LockRequest(KEY, "a", 60.0, ME))


def test_an_overwritten_lock_is_lost_without_affecting_other_renewals(store, client):
    other = "singleton:{7}:1:report:43"
    store.acquire(LockRequest(KEY, "a", 60.0, ME))
    store.acquire(LockRequest(other, "a", 60.0, ME))
    client.set(KEY, "somebody else's data")

    answers = store.renew_many([Claim(KEY, "a", 60.0), Claim(other, "a", 60.0)])

    assert answers == [False, True]
    client.delete(KEY, other)


PLACE, MARK = Place(7, 1, 2.0), Mark("singleton:{7}:done:abc", 60.0, True)
UPDATE, RESERVED = (
    Generation("shop.buy", 8, True),
    Reserved("singleton:{7}:queued:1:report:42", 9.0, 0, "m"),
)
HOLDER = Holder("a", "b", 1, 2.0, 3)
FLOW = Workflow(KEY, "flow-a", "shop.buy", "a", 3, 2_000_000, 60.0, 60.0, generation=1)
WINDOW = Window("singleton:{7}:succeeded:1:report:42:c1", 1, 2, True, 60.0, "a1")
QUEUED_CALL = QueuedCall(
    "singleton:{7}:first:1:report:42:c1",
    "singleton:{7}:queued:1:report:42",
    arrival_us=1,
    window=WINDOW,
    uncounted=1,
)
PARKED_RUN = ParkedRun(1, "a", "task")
#: Script → a question for which the store has to give it all that its header names.
ASKED = {
    redis_store.lease.ACQUIRE: lambda store: store.acquire(
        LockRequest(
            KEY, "a", 60.0, ME, PLACE, RESERVED, UPDATE, MARK, "m", 1.0, WINDOW, False, True
        )
    ),
    redis_store.buckets.OPEN_BUCKET: lambda store: store.open_buckets([KEY]),
    redis_store.lease.RENEW: lambda store: store.renew(KEY, "a", 60.0),
    redis_store.lease.RENEW_SEAT: lambda store: store.renew(KEY, "2.a", 60.0),
    redis_store.admin.HOLDERS: lambda store: store.seats([KEY]),
    redis_store.lease.RELEASE: lambda store: store.record_and_release(
        Success(Window(KEY, 1, 1, False, 60.0), HOLDER, retry_key=KEY), KEY, "a", MARK
    ),
    redis_store.line.DECLINE: lambda store: store.decline(KEY, "a", "task", PLACE),
    redis_store.lease.HOLD: lambda store: store.hold(KEY, "a", 60.0),
    redis_store.lease.RESERVE: lambda store: store.reserve(KEY, ME, QUEUED_CALL),
    redis_store.lease.IS_SPARE: lambda store: store.is_spare(RESERVED, "a", PLACE),
    redis_store.lease.MAKE_OVERDUE: lambda store: store.make_overdue(KEY, "a"),
    redis_store.lease.RECORD_SUCCESS: lambda store: store.record_success(WINDOW, HOLDER),
    redis_store.lease.FIND_SUCCESS: lambda store: store.find_success(WINDOW),
    redis_store.checks.AGREE: lambda store: store.agree([KEY]),
    redis_store.line.PARK: lambda store: store.park(
        [Parked(KEY, "m", "w", 7, [PARKED_RUN], last=PARKED_RUN, reserved_us=1)]
    ),
    redis_store.line.DOZE: lambda store: store.doze(KEY, "a", 60.0),
    redis_store.line.DOZE_ON: lambda store: store.doze_on("m", {KEY: Doze(LONGEST_DOZE)}),
    redis_store.line.ROUSE: lambda store: store.rouse(KEY),
    redis_store.lease.CANCEL: lambda store: store.cancel(KEY, "a", 1.0, PLACE),
    redis_store.lease.RESTORE: lambda store: store.restore(KEY, "a", 60.0, HOLDER, "4"),
    redis_store.admin.STATUS: lambda store: store.status(KEY),
    redis_store.admin.PLACES: lambda store: store.lines([KEY]),
    redis_store.admin.FORCE_RELEASE: lambda store: store.force_release(KEY, HOLDER),
    redis_store.admin.PAUSE: lambda store: store.back_off(KEY, "w", 7, 60.0),
    redis_store.admin.OVERRIDE: lambda store: store.set_override(KEY, Override(2, True, "w", 60.0)),
    redis_store.admin.LIMITS: lambda store: store.limits([KEY]),
    redis_store.admin.PAUSES: lambda store: store.pauses([KEY]),
    redis_store.admin.RESUME: lambda store: store.resume(KEY),
    redis_store.features.STEP: lambda store: store.report_steps(
        [Report(FLOW, "leave", published=[("b", 0.0)], mark=MARK)]
    ),
    redis_store.features.ADMIT: lambda store: store.take_start_back(KEY, "a/1/1000", 7),
    redis_store.features.STOP_STEPS: lambda store: store.stop_steps(KEY, "shop.buy", 8, 60.0),
    redis_store.features.SHOW_STEPS: lambda store: store.workflows([KEY]),
}


@pytest.fixture
def call_for(monkeypatch):
    """Returns the script call that a store makes for a request. Nothing is sent."""
    calls = []

    def note(route, call):
        calls.append(call)
        raise NotConnectedError from OSError("nothing is sent")

    # A cluster, where the keys of a script have to lie in one slot
    monkeypatch.setattr(ClusterRoute, "run", note)
    monkeypatch.setattr(ClusterRoute, "run_many", lambda route, calls: note(route, calls[0]))
    store = store_from_url("redis+cluster://127.0.0.1:1?confirm=0", "the test")

    def call_for(ask):
        with pytest.raises(StoreError, match="nothing is sent"):
            ask(store)
        return calls.pop()

    return call_for


@pytest.mark.parametrize("script", ASKED, ids=lambda script: script.source.splitlines()[-1])
def test_a_script_is_given_every_value_in_its_header_and_uses_them_all(script, call_for):
    call = call_for(ASKED[script])
    code = re.split(
        r"unpack\((?:KEYS|ARGV)\)(?:\nif .* = nil end)*", re.sub("--.*", "", script.source)
    )[-1]

    assert call.script is script
    assert call.key_count == len(script.keys)
    assert len(call.values) == len(script.keys + script.args)
    assert all("{7}" in key for key in call.values[: call.key_count])
    unused = [name for name in script.keys + script.args if not re.search(rf"\b{name}\b", code)]
    assert unused == []
    assert "KEYS[" not in code
    assert "ARGV[" not in code


def test_a_plain_run_sends_only_the_keys_and_values_that_it_needs(call_for):
    acquire = call_for(lambda store: store.acquire(LockRequest(KEY, "a", 60.0, ME)))
    release = call_for(lambda store: store.release(KEY, "a"))

    assert (acquire.key_count, len(acquire.values)) == (3, 9)
    assert (release.key_count, len(release.values)) == (2, 3)


@pytest.mark.parametrize("names", [["own_tokn"], ["own_token", "may_wat"], ["mark_ms"]])
def test_a_misspelt_or_missing_script_parameter_is_an_error(names):
    with pytest.raises(TypeError, match=names[-1]):
        redis_store.lease.RELEASE.argument_order(*names)


@pytest.mark.parametrize(
    "named", [{}, {"last": "3"}, {"other": f"{KEY}:other"}, {"last": "3", "first": "1"}]
)
def test_an_optional_value_that_is_left_out_is_nil_in_the_script(store, named):
    script = build_script(
        "-- KEYS  lock\n-- KEYS  [gap]\n-- KEYS  [other]\n-- ARGV  [first]\n-- ARGV  [last]\n"
        "return cjson.encode({gap = gap, other = other, first = first, last = last})"
    )

    assert json.loads(store._client.run(script, KEY, **named)) == named


def test_a_refusal_preserves_any_text_and_large_numbers(store, client):
    text, ahead = 'a "b" \\ / {\x00\x7f\r\n} µ \u2028 🔒', 9_000_000_000_000_001
    client.hset("singleton:{7}:fencing", "fencing_token", ahead)
    holder = store.acquire(LockRequest(KEY, "a", 60.0, Claimant(text, text, 1, text))).holder
    store.pause(KEY, text, 2, 60.0)

    refused = store.acquire(LockRequest(KEY, "b", 60.0, ME, Place(ahead)))

    assert refused.holder == holder == Holder(text, text, 1, holder.since, ahead + 1)
    assert (refused.place.number, refused.pause.worker) == (ahead, text)


def test_every_script_documents_what_it_returns():
    commands = [*(files(stores.scripts) / "commands").iterdir()]

    assert len(commands) == len(ASKED) + 1  # replica.lua, which no method of the store sends
    assert all("-- Returns " in path.read_text("utf-8") for path in commands)


@pytest.mark.parametrize("interrupted", ["send_packed_command", "read_response"])
def test_a_signal_between_command_and_reply_does_not_mix_up_later_replies(
    store, monkeypatch, interrupted
):
    # Given a connection that has been used, and a soft time limit in the middle of a command
    store.acquire(LockRequest(KEY, "a", 60.0, ME))
    method = getattr(redis.Connection, interrupted)

    def interrupt(connection, *args, **kwargs):
        monkeypatch.undo()
        if interrupted == "send_packed_command":
            method(connection, *args, **kwargs)
        raise SystemExit

    monkeypatch.setattr(redis.Connection, interrupted, interrupt)
    with pytest.raises(SystemExit):
        store.release(KEY, "not ours")

    # Then each later command gets its own answer
    assert store.renew_many([Claim("singleton:{7}:1:nobody", "a", 60.0)]) == [False]
    assert store.holder(KEY).task_id == "me"
    assert store.release(KEY, "a") is True


def test_the_store_serves_150_threads_at_once(redis_server):
    store = store_from_url(redis_server.url() + "?socket_timeout=60", "the test")
    client = redis_server.client()
    together = threading.Barrier(150)
    client.client_pause(300, all=False)  # so that all of them ask at once

    def ask(number):
        together.wait()
        return store.acquire(
            LockRequest(f"singleton:{{7}}:1:many:{number}", "a", 60.0, ME)
        ).is_acquired

    with ThreadPoolExecutor(150) as threads:
        assert all(threads.map(ask, range(150)))
    store.close()


@pytest.mark.parametrize(
    ("rules", "message"),
    [
        (["~*", "+@all", "-evalsha"], "refused.*evalsha"),
        (["~other:*", "+@all"], "refused"),
        (["~*", "+@all", "-hset"], "refused"),
    ],
)
def test_the_check_detects_a_user_without_the_permissions_to_lock(
    redis_server, client, rules, message
):
    client.execute_command("ACL", "SETUSER", "limited", "reset", "on", ">s3cr3t-pw", *rules)
    url = redis_server.url().replace("//", "//limited:s3cr3t-pw@")
    store = store_from_url(url, "the test")

    with pytest.raises(StoreError, match=message):
        store.check(PROBE)

    store.close()
    client.execute_command("ACL", "DELUSER", "limited")


@pytest.mark.parametrize(("confirm", "more"), [("1", []), ("all", ["+role"])])
def test_a_least_privilege_user_can_use_replica_confirmation(redis_server, client, confirm, more):
    rules = [*LEAST_PRIVILEGES.split(" "), "+wait", "+persist", *more]
    client.execute_command("ACL", "SETUSER", "limited", "reset", "on", ">pw", *rules)
    with RedisServer("--replicaof", "127.0.0.1", str(redis_server.port)):
        client.set("a", 1)
        wait_until(lambda: client.wait(1, 1000), "the replica is there")
        url = redis_server.url().replace("//", "//limited:pw@")
        store = store_from_url(f"{url}?confirm={confirm}", "the test")

        assert store.acquire(LockRequest(KEY, "a", 60.0, ME)).is_acquired
        assert not store.acquire(LockRequest(KEY, "b", 60.0, ME)).is_acquired
        assert not store.renew(KEY, "b", 60.0)
        assert store.renew(KEY, "a", 60.0)
        assert store.release(KEY, "a")
        answers = store.report_steps(
            [Report(FLOW, event, "b") for event in ("start", "end", "end")]
        )
        assert [answer.state for answer in answers] == ["held", "ended", "lost"]

        store.close()
    client.execute_command("ACL", "DELUSER", "limited")


def test_a_lock_whose_expiry_cannot_be_set_is_not_left_behind(redis_server, client):
    client.execute_command(
        "ACL", "SETUSER", "limited", "reset", "on", ">pw", "~*", "+@all", "-pexpire"
    )
    store = store_from_url(redis_server.url().replace("//", "//limited:pw@"), "the test")

    with pytest.raises(StoreError, match="refused"):
        store.acquire(LockRequest(KEY, "a", 60.0, ME))

    assert not client.exists(KEY)
    store.close()
    client.execute_command("ACL", "DELUSER", "limited")


def test_the_check_detects_a_replica(redis_server):
    with RedisServer("--replicaof", "127.0.0.1", str(redis_server.port)) as replica:
        store = store_from_url(replica.url(), "the test")
        with pytest.raises(StoreError, match="is a replica"):
            store.check(PROBE)
        store.close()


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("has_all_slots", [False, True])
def test_the_check_refuses_a_cluster_node_and_suggests_the_cluster_url(has_all_slots, protocol):
    with RedisServer("--cluster-enabled", "yes") as node:
        if has_all_slots:  # and would keep each lock, as long as it has them all
            client = node.client()
            client.execute_command("CLUSTER", "ADDSLOTS", *range(16384))
            wait_until(lambda: client.cluster("info")["cluster_state"] == "ok", "it serves")
        store = store_from_url(f"{node.url()}?protocol={protocol}", "the test")
        with pytest.raises(
            StoreError, match=r"is a Redis Cluster node\. Add \+cluster to the scheme"
        ):
            store.check(PROBE)
        store.close()


def test_a_publisher_that_hits_a_cluster_node_gets_an_error_that_suggests_the_cluster_url():
    # It checks nothing first. Without slots, every key belongs to somebody else.
    with RedisServer("--cluster-enabled", "yes") as node:
        store = store_from_url(node.url(), "the test")
        with pytest.raises(
            StoreError, match=r"is a Redis Cluster node\. Add \+cluster to the scheme"
        ):
            reserve(store, KEY, ME, 60.0)
        store.close()


def test_a_user_that_may_not_run_hello_passes_the_check(redis_server, client):
    client.acl_setuser("locks", enabled=True, nopass=True, keys="*", commands=["+@all", "-hello"])
    url = redis_server.url().replace("redis://", "redis://locks:any@") + "?protocol=2"

    store = store_from_url(url, "the test")

    store.check(PROBE)
    store.close()
    client.acl_deluser("locks")


def test_a_value_that_the_client_cannot_send_is_no_outage(store):
    with pytest.raises(ValueError, match="Cannot send a value"):
        store.acquire(LockRequest(KEY, "a", 60.0, ME._replace(task_id=object())))


def test_a_store_error_records_whether_the_command_was_sent(redis_server, store, nowhere):
    absent = store_from_url(f"redis://{nowhere}/0", "the test")
    with pytest.raises(StoreError, match=r"refused$") as caught:
        absent.holder(KEY)
    assert caught.value.is_unsent

    redis_server.client().set("text", "x")
    with pytest.raises(StoreError) as caught:
        store.holder("text")
    assert not caught.value.is_unsent


@pytest.mark.nightly(part="order")
def test_a_waiting_run_is_not_cut_off_by_the_socket_timeout(redis_server):
    store = store_from_url(redis_server.url() + "?socket_timeout=4", "the test")

    store.await_turn(KEY, "a", 10.0)

    store.close()


def test_all_keys_of_a_line_expire(store, client, monkeypatch):
    clock = StoppedTime(client)
    clock.govern(redis_store, monkeypatch)

    # Given a line of one who is awake and one who is in its queue, and a lock that was handed over
    store.acquire(LockRequest(KEY, "a", 60.0, ME))
    for letter, due_in in [("b", None), ("c", None), ("d", 1.0)]:
        claimant = ME._replace(task_id=letter)
        store.acquire(LockRequest(KEY, letter, 60.0, claimant, Place(due_in=due_in)))
    store.release(KEY, "a")

    lives = {key: at - clock() for key, at in clock.expiries().items()}
    assert len(lives) == 8  # lock, bucket, two sets, count, two places, wake
    assert set(client.scan_iter()) == {*lives, "expiries"}
    assert all(key.startswith("singleton:{7}:") for key in lives)
    count = "singleton:{7}:line:1:report:42:served"
    assert lives.pop("singleton:{7}:fencing") == math.inf
    assert lives.pop(count) == 600  # it outlives what makes a run late: a busy slot
    assert max(lives.values()) <= LINE_LIVES
    clock.advance(1.0)
    store.acquire(LockRequest(KEY, "e", 60.0, ME._replace(task_id="e"), Place(due_in=1.0)))
    assert clock.expiries()[count] - clock() == 600
    client.flushdb()


def test_a_worker_refuses_to_work_with_a_newer_release(store, client):
    store.agree([KEY, PROBE])
    client.hset("singleton:{7}:fencing", "protocol", redis_store.checks.PROTOCOL + 1)

    with pytest.raises(ConfigurationError, match="Upgrade this worker"):
        store.agree([KEY, PROBE])

    assert client.hget("singleton:{7}:fencing", "protocol") == str(redis_store.checks.PROTOCOL + 1)


def test_expired_places_do_not_pile_up_behind_a_live_waiter(store, client):
    def ask(owner, due_in):
        claimant = ME._replace(task_id=owner)
        store.acquire(LockRequest(KEY, owner, 60.0, claimant, Place(due_in=due_in)))

    store.acquire(LockRequest(KEY, "a", 60.0, ME))
    ask("alive", 60.0)
    for number in range(2000):
        ask(f"dead{number}", 60.0)
    places = client.keys("*:line:*:dead*")
    client.delete(*places)  # as they lapse, all at once

    for _ in range(20):
        ask("alive", 60.0)

    assert client.zcard("singleton:{7}:line:1:report:42:queue") < 20


@pytest.mark.parametrize(
    ("policy", "maxmemory", "is_said"),
    [("volatile-lru", "1gb", True), ("noeviction", "1gb", False), ("volatile-lru", "0", False)],
)
def test_a_server_that_may_evict_locks_is_reported_as_a_concern(
    redis_server, policy, maxmemory, is_said
):
    with RedisServer("--maxmemory", maxmemory, "--maxmemory-policy", policy) as server:
        concerns = store_from_url(server.url(), "the test").concerns()

    assert [policy in line for line in concerns] == [True] * is_said


def test_no_concerns_are_reported_if_the_user_may_not_run_info(redis_server, client):
    client.acl_setuser("locks", enabled=True, nopass=True, keys="*", commands=["+@all", "-info"])
    url = redis_server.url().replace("redis://", "redis://locks:any@")

    store = store_from_url(url, "the test")

    assert store.concerns() == []
    client.acl_deluser("locks")


def test_the_key_that_records_the_newest_call_expires(store, client):
    began = time.monotonic()
    store.acquire(LockRequest(KEY, "a", 60.0, ME, generation=Generation("shop.index", 1)))
    store.release(KEY, "a")

    (remembered,) = set(client.keys()) - {"singleton:{7}:fencing"}
    assert remembered.startswith("singleton:{7}:newest:")
    assert expires_in(client, remembered, 3600, began)


def test_reservation_keys_expire(store, client):
    queued, began = "singleton:{7}:queued:1:report:42", time.monotonic()
    reserve(store, KEY, ME, 60.0)

    assert client.keys() == [queued]
    assert expires_in(client, queued, 60, began)


def test_a_field_that_a_later_release_adds_to_a_pause_is_ignored(store, client):
    pause = {"worker": "an operator", "pid": "7", "since_us": "1000000", "reason": "a deploy"}
    client.set(f"{sibling_key(KEY, 'line')}:paused", json.dumps(pause), ex=60)

    assert store.acquire(LockRequest(KEY, "a", 60.0, ME)).is_paused
    assert store.status(KEY).pause.worker == "an operator"
