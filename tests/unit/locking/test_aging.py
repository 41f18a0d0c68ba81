"""``let_time_pass()`` moves back each expiry and each stored time, or has a reason not to."""

from __future__ import annotations

import re
from functools import cache

import pytest
from lupa.lua51 import lua_type

from celery_singleton_lock.features.delivery_limit import count_start
from celery_singleton_lock.features.join import _stand_in_key
from celery_singleton_lock.locking import keys
from celery_singleton_lock.locking.stores.base import LockRequest, Window
from celery_singleton_lock.locking.stores.calls import QueuedCall
from celery_singleton_lock.locking.stores.memory import MemoryStore
from celery_singleton_lock.locking.stores.memory.embedded import EmbeddedEndpoint, EmbeddedRedis
from celery_singleton_lock.locking.stores.redis import RedisStore
from celery_singleton_lock.worker import revoke_record
from celery_singleton_lock.worker.backlog import record as backlog_record
from support.fake_clock import FakeClock
from support.key_kinds import REGISTERED, kinds_of
from support.releases.left_in_redis import HOLDER, LOCK, PUBLISHED, SLOT, STATES, report
from support.reserving import reserve

NOW = 1_800_000_000
DIGEST = "77c1" * 10


def succeeded_twice(store):
    window = Window(keys.success_key(LOCK, DIGEST), NOW * 1_000_000, 90_000_000, False, 90.0)
    for claimant in (HOLDER, SLOT):
        run = store.acquire(LockRequest(LOCK, "a", 60.0, claimant)).holder
        store.record_success(window, run)
        store.release(LOCK, "a")


def only_queued_steps(store):
    STATES["held by a workflow"](store)
    report(store, "end", "running")


def revoked(store):
    args = {"task_ids": "a", "after_us": 0, "count": 9, "most": 9, "lives_ms": 600_000}
    store.run_operation(revoke_record.EXCHANGE, keys.revoked_key("singleton:"), **args)


def with_backlog(store):
    args = {"names": "a", "gone": "", "most": 9, "lives_ms": 600_000}
    store.run_operation(backlog_record.EXCHANGE, keys.backlogs_key("singleton:", "/"), **args)


def sent_twice(store):
    queued = QueuedCall(keys.first_call_key(LOCK, DIGEST), seconds=120.0, patience=60.0, attempt=0)
    first = PUBLISHED._replace(call=DIGEST)
    store.reserve(LOCK, first, queued)
    store.make_overdue(queued.call_key, first.task_id)
    assert store.reserve(LOCK, first._replace(task_id="second"), queued).is_to_be_resent


SCENES = STATES | {
    "succeeded twice": succeeded_twice,
    "only queued steps": only_queued_steps,
    "revoked": revoked,
    "with a backlog": with_backlog,
    "a call is reserved, and sent twice": sent_twice,
    "a start is counted": lambda store: count_start(
        store, keys.message_key(LOCK, "starts", DIGEST), "a", 600.0
    ),
    "a run stands in": lambda store: store.acquire(
        LockRequest(_stand_in_key(LOCK, "joined"), "a", 600.0, HOLDER)
    ),
}

#: Patterns for the names of :func:`times_in`, with L for the lock → why that time stays.
STAYS = {
    r"held (L|line:L:seat:.*) expiry": "its run would have renewed it",
    r"line:L:seats(:since|:limits)? expiry|line:L:seat-of:.*": "only the seats count",
    r"line:L:seats line:L:seat:.*": "the expiry of a seat that is held",
    r"line:L(:queue)? .*|line:L:(served|roll-call) expiry": "waiting runs go by the real clock",
    r"place .* (expiry|due_ms|number)|.*:wake expiry|calls:.*": "so do their places",
    r"(burst|called|waiting|backlogs|revoked)\b.*": "so do the messages that a worker has",
    r"running line:L:flow:.* expiry|.*:flow:.*:running .*": "its step would have renewed it",
    r".*:flow:.*:seen message of .*": "a running step may have yet to report that one",
    r".* (fencing_token|epoch|restored|ttl)|.*:flow:last value": "a fencing token is no time",
    r".* was_kept": "it begins with a fencing token",
    r".* next since_us": "it is compared with numbers in line",
}


def played(scene):
    """A store in which processes may doze, its stand-in for Redis, and its clock."""
    clock = FakeClock(NOW)
    redis = EmbeddedRedis(clock, tick_us=1)
    store = RedisStore(EmbeddedEndpoint(redis))
    SCENES[scene](store)
    return store, redis, clock


def fields_of(value):
    if lua_type(value) != "table":
        return {"value": value}
    return dict(value["scores"] or value)


def times_in(redis):
    """Each expiry, and each number that looks like a time in ms or µs: its name → seconds."""
    values, found = dict(redis._db["values"]), {}
    is_step_running = any(key.endswith(":running") for key in values)
    for key, value in values.items():
        fields = fields_of(value)
        name = f"held {key}" if fields.get("owner_token") else key
        if '"due_ms":' in fields.get("value", ""):
            name = f"place {key}"
        if is_step_running and ":flow:" in key and not key.endswith(":last"):
            name = f"running {key}"
        if expiry := redis._db["expiries"][key]:
            found[f"{name} expiry", 0] = expiry / 1_000_000
        for field, text in fields.items():
            numbers = re.findall(r'(?:"(\w+)":"?)?\b(1[78]\d{11})(\d{3})?\b', str(text))
            for index, (inner, ms, us) in enumerate(numbers):
                label = f"{field} {inner}".removeprefix("value ") if inner else field
                found[f"{name} {label}", index] = float(f"{ms}.{us or 0}") / 1000
    return found


@cache
def unchanged_in(scene):
    """The names of the times that stay. All others have to move back by what has passed."""
    _, redis, _ = played(scene)
    before = times_in(redis)
    redis.call("grow_older", 500_000)
    after = times_in(redis)
    moves = {place: round(before[place] - after[place], 1) for place in before}
    assert set(moves.values()) <= {0.0, 0.5}, moves
    return {
        re.sub(r"singleton:({\d+}:)?", "", name).replace(LOCK.partition("}:")[2], "L")
        for (name, _), move in moves.items()
        if not move
    }


@pytest.mark.parametrize("scene", SCENES)
def test_each_time_in_each_key_moves_back_or_has_a_reason_to_stay(scene):
    not_aged = [
        name
        for name in unchanged_in(scene)
        if not any(re.fullmatch(pattern, name) for pattern in STAYS)
    ]

    assert not not_aged, "Add a rule to locking/stores/memory/aging.lua, or a reason to STAYS"


def test_the_scenes_write_each_kind_of_key_and_need_each_reason():
    written = kinds_of(key for scene in SCENES for key in played(scene)[1]._db["values"])
    unchanged = {name for scene in SCENES for name in unchanged_in(scene)}

    assert written == REGISTERED - {"check", "calls"}
    assert [one for one in STAYS if not any(re.fullmatch(one, name) for name in unchanged)] == []


def shown_by(store):
    (limits,) = store.limits([LOCK])
    seats = [(seat.holder.task_id, seat.holder.state) for seat in store.seats([LOCK])[0]]
    rates = [(use.used, round(use.next_in)) for use in limits.rates]
    operator = [bool(found) for found in (store.status(LOCK).pause, *limits[1:])]
    return seats, bool(store.holder(LOCK)), rates, operator


@pytest.mark.parametrize("scene", [name for name in SCENES if "workflow" not in name])
def test_a_lock_shows_the_same_as_if_its_holders_had_renewed_it_for_so_long(scene):
    store, redis, _ = played(scene)
    control, its_redis, clock = played(scene)
    for _ in range(15):
        redis.call("grow_older", 47_000_000)
        for value in list(its_redis._db["values"].values()):
            owner_token = fields_of(value).get("owner_token", "")
            if owner_token[-1:] not in ("", "*", "+"):  # a run has it
                control.renew(LOCK, owner_token, 60.0)
        clock.advance(47.0)

        assert shown_by(store) == shown_by(control)
    if not store.status(LOCK).waiting:  # in the control, nobody has renewed their places
        ours, theirs = (reserve(each, LOCK, SLOT, 9.0) for each in (store, control))
        assert ours.is_reserved == theirs.is_reserved


def test_a_kept_seat_is_free_when_its_time_is_over_although_a_held_one_expires_sooner():
    store = MemoryStore()

    def ask(owner):
        return store.acquire(LockRequest(LOCK, owner, 60.0, HOLDER._replace(task_id=owner)))

    ask("2.held"), ask("2.kept")
    store.release(LOCK, "2.kept", at_least_for=90.0)
    store.grow_older(89.0)
    assert not ask("2.early").is_acquired

    store.grow_older(1.0)

    assert ask("2.next").is_acquired


@pytest.mark.parametrize(
    "name", ["etl:flow", "a:flow:b", "a:seat-of:b", "}:instead:", "a:*", DIGEST]
)
def test_no_lock_name_is_taken_for_a_kind_of_key(name):
    store = MemoryStore()
    key = keys.named_lock_key("singleton:", name, DIGEST)
    store.acquire(LockRequest(key, "2.a/1/60000", 30.0, HOLDER))
    store.pause(key, "ann", 7, 60.0)
    store.pause(keys.wildcard_of(key), "ann", 7, 60.0)

    store.grow_older(60.0)

    assert store.acquire(LockRequest(key, "2.b/1/60000", 30.0, SLOT)).is_acquired
    assert [seat.holder.task_id for seat in store.seats([key])[0]] == ["holder", "in a slot"]


@pytest.mark.parametrize("calls_before", [0, 1, 3000])
def test_a_period_ends_when_a_frozen_clock_is_moved_by_just_that_much(calls_before):
    store = MemoryStore(clock := FakeClock(NOW))
    for _ in range(calls_before):
        store.holder(LOCK)
    store.acquire(LockRequest(LOCK, "a/1/60000", 30.0, HOLDER))
    store.release(LOCK, "a/1/60000", at_least_for=60.0)

    clock.advance(60.0)

    assert store.acquire(LockRequest(LOCK, "b/1/60000", 30.0, SLOT)).is_acquired
