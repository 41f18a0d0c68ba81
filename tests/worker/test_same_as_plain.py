"""Each way to the lock, with each ending, beside a plain task: only what is listed differs."""

from __future__ import annotations

import json
import re
from contextlib import ExitStack, contextmanager
from datetime import datetime, timedelta, timezone
from functools import cache, partial
from itertools import product
from uuid import uuid4

import celery
import pytest

from celery_singleton_lock import DuplicateTaskError
from support.tasks import twin_tasks as tasks
from support.tasks.twin_tasks import seen
from support.waiting import DEADLINE, wait_until
from support.worker.tiers import IN_CI, QUICK, SLOW, row

pytestmark = pytest.mark.by_version

#: What may differ, as patterns for "event.field.field". If users have to know of a new one, add it
#: to docs/reference/differences-from-plain-celery.md too.
LISTED = [
    r"\w+\.request\.singleton_run:",  # the state of the lock
    r"\w+\.request\.headers\.is None:",  # or Celery would take the next attribute for a header
    r"\w+\.request\.properties\.(message_id|delivery_info|application_h)",  # of a requeued message
    r"\w+\.request\._children:",  # a retry's result is a SingletonResult
    # These signals come before our hook, or from the main process.
    r"task_(received|prerun|failure|revoked)\.request\.(\w+\.)?singleton_",
    r"task_failure\.traceback:",  # one more frame, because __call__ is wrapped
]
#: What also differs between two calls of one plain task.
UNIQUE = (
    r"\w+\.request\.properties\.(delivery_tag|expiration):|on_replace\.args\.options\.reply_to:"
)
ENDINGS = ["return", "error", "retry", "replace", "Ignore", "Reject", "soft time limit"]
#: These cost a process, and the last one takes seconds.
KILLS = ["killed", "terminated", "hard time limit"]
NOW = datetime.now(timezone.utc)
#: What callers send.
OPTIONS = [
    {},
    {
        "eta": NOW - timedelta(hours=1),
        "expires": NOW + timedelta(days=1),
        "headers": {"tenant": "acme", "baggage": {"user": [7]}},
        "stamp": "a stamp",
        "stamped_headers": ["stamp"],
        "parent_id": "its parent",
        "root_id": "its root",
        "group_id": "its group",
        "group_index": 3,
        "soft_time_limit": 500,
        "priority": 5,
        "shadow": "its other name",
        "compression": "gzip",
        "link": [tasks.replacement.si().set(task_id="its link")],
    },
]


@pytest.fixture(scope="module")
def fleet_on(open_fleet):
    """One worker for each kind of broker and each message protocol, started on first use."""
    with ExitStack() as stack:

        @cache
        def fleet_on(kind, protocol=2):
            settings = {
                "patched": {"worker.waiting.overflow.LONGEST_LINE": 2},
                "task_protocol": protocol,
            }
            fleet = stack.enter_context(
                open_fleet(kind, True, include=["support.tasks.twin_tasks"], **settings)
            )
            fleet.start(concurrency=3)
            in_fleet(fleet, tasks.skipping)  # so that it can be paused by its name
            return fleet

        yield fleet_on


def has_asked(call):
    """Whether a call has tried to get its lock from a slot, and was requeued."""
    return any(event.get("retval") == "<Requeued>" for event in seen(call))


def is_waiting(fleet, key, call):
    """In a flood, a worker parks calls before they have asked for their locks."""
    return has_asked(call) or fleet.locks.line(key)


# --- the ways. The calls are sent in the block, and each function returns only once they wait ---


@contextmanager
def at_once(fleet, task, labels, calls):
    yield


@contextmanager
def behind_a_holder(fleet, task, labels, calls):
    locks = [in_fleet(fleet, task).lock(label, "") for label in labels]
    leases = [lock.acquire() for lock in locks]
    yield
    for lock, call in zip(locks, calls, strict=True):
        wait_until(partial(is_waiting, fleet, lock.key, call), "the call waits")
    for lease in leases:
        lease.release()


@contextmanager
def in_a_backlog(fleet, task, labels, calls):
    labels[:] = [labels[0]] * len(labels)
    with (lock := in_fleet(fleet, task).lock(labels[0], "")):
        fleet.publish(task.name, labels[0], "return", count=20)
        wait_until(fleet.in_backlogs, "there is a backlog")
        yield
        count = 20 + len(calls)
        wait_until(lambda: fleet.locks.status(lock.key).waiting == count, "all calls wait")


@contextmanager
def in_a_pause(fleet, task, labels, calls):
    fleet.locks.pause(task.name, 600)
    yield
    wait_until(lambda: all(map(has_asked, calls)), "all calls were requeued")
    fleet.locks.resume(task.name)


@contextmanager
def in_an_outage(fleet, task, labels, calls):
    fleet.lock_server.kill()
    try:
        yield
        wait_until(lambda: all(map(has_asked, calls)), "all calls were requeued")
    finally:
        fleet.lock_server.restart()


@contextmanager
def under_a_rate(fleet, task, labels, calls):
    labels[:] = [labels[0]] * len(labels)
    yield


def in_fleet(fleet, task):
    """The task, as the fleet's caller has it."""
    return tasks.bound_to(fleet.app, task)


WAYS = {
    "free": (at_once, tasks.skipping),
    "line": (behind_a_holder, tasks.waiting),
    "polling": (behind_a_holder, tasks.polling),
    "backlog": (in_a_backlog, tasks.waiting),
    "pause": (in_a_pause, tasks.skipping),
    "outage": (in_an_outage, tasks.skipping),
    "rate": (under_a_rate, tasks.rated),
    "reserved": (behind_a_holder, tasks.reserved),
    "callables": (behind_a_holder, tasks.by_callables),
    "rerun": (behind_a_holder, tasks.rerun),
    "interrupt": (behind_a_holder, tasks.interrupting),
    "debounce": (at_once, tasks.debounced),
}


def send(fleet, task, label, ending, options):
    """Through the queue's exchange, which a requeue does not use."""
    if ending == "hard time limit":  # Celery would wait for the soft limit first
        options = {**options, "time_limit": 3, "soft_time_limit": None}
    route = {"exchange": fleet.queue, "routing_key": fleet.queue}
    (call,) = fleet.publish(in_fleet(fleet, task), label, ending, **options, **route)
    return call


def has_ended(fleet, call, ending):
    last, events = {"killed": "task_failure", "terminated": "task_revoked"}, seen(call)
    if ending == "hard time limit":  # before Celery 5.7, that sends no signal
        return fleet.app.backend.get_state(call) == "FAILURE"
    if ending in last:
        return any(event["event"] == last[ending] for event in events)
    ends = [e for e in events if e["event"] == "task_postrun" and e["retval"] != "<Requeued>"]
    return len(ends) >= 1 + (ending == "retry")


def comparable(call, task, label):
    """What a call has seen, without its id, its name, and its tries to get the lock."""
    text = json.dumps(seen(call))
    for own, common in ((call, "ID"), (task.name, "TASK"), (label, "LABEL")):
        text = text.replace(own, common)
    events = json.loads(text)
    tries = {event["attempt"] for event in events if event.get("retval") == "<Requeued>"}
    in_tries = {event["event"] for event in events if event["attempt"] in tries}
    assert in_tries <= {"task_prerun", "before_start", "task_postrun"}
    # Each delivery is received. The first one of each retry count is the caller's message.
    received = [event for event in reversed(events) if event["event"] == "task_received"]
    first = {event["request"]["retries"]: event for event in received}.values()
    rest = [event for event in events if event["attempt"] not in tries and event not in received]
    rest.sort(key=lambda event: not event["attempt"])  # the main process reports last
    ordered = sorted([*first, *rest], key=lambda event: event["request"].get("retries", 0))
    return [{**event, "attempt": bool(event["attempt"])} for event in ordered]


def names(events):
    return [event["event"] for event in events]


def differences(ours, plain, path):
    """The paths at which two values differ."""
    if isinstance(ours, dict) and isinstance(plain, dict):
        for name in ours.keys() | plain.keys():
            yield from differences(ours.get(name, ...), plain.get(name, ...), f"{path}.{name}")
    elif isinstance(ours, list) and isinstance(plain, list) and len(ours) == len(plain):
        for one, other in zip(ours, plain, strict=True):
            yield from differences(one, other, path)
    elif ours != plain:
        is_empty = path.endswith(".headers") and plain is None
        yield from (
            differences(ours, {"is None": True}, path)
            if is_empty
            else [f"{path}: {ours} != {plain}"]
        )


def unlisted_differences(fleet, way, endings):
    block, task = WAYS[way]
    twin = tasks.plain_late if task.acks_late else tasks.plain
    cases = list(product(endings, OPTIONS))
    labels, calls = [uuid4().hex for _ in cases], []
    with block(fleet, task, labels, calls):
        calls += (
            send(fleet, task, label, *case) for label, case in zip(labels, cases, strict=True)
        )
    twins = [send(fleet, twin, label, *case) for label, case in zip(labels, cases, strict=True)]

    found = set()
    for call, its_twin, label, (ending, _) in zip(calls, twins, labels, cases, strict=True):
        for task_id in (call, its_twin):
            wait_until(
                partial(has_ended, fleet, task_id, ending), f"{task_id} has ended ({ending})"
            )
        ours, plain = (
            partial(comparable, call, task, label),
            partial(comparable, its_twin, twin, label),
        )
        # The main process may send the last signal a moment later.
        wait_until(lambda: names(ours()) == names(plain()), f"the same is called ({ending})")  # noqa: B023
        for one, other in zip(ours(), plain(), strict=False):
            found.update(differences(one, other, one["event"]))
    known = [*LISTED, UNIQUE] + [r"\w+\.request\.(eta|properties)|task_received\.eta"] * (
        way == "debounce"
    )
    return sorted(path for path in found if not re.match("|".join(known), path))


def rows(kind, tier, **others):
    return [row(others.get(way, tier), kind, way) for way in WAYS]


@pytest.mark.parametrize(
    ("kind", "way"),
    [*rows("redis", IN_CI, line=QUICK), *rows("direct", IN_CI), *rows("quorum", SLOW)],
)
def test_a_task_sees_what_a_plain_task_sees_however_it_got_its_lock(fleet_on, kind, way):
    assert unlisted_differences(fleet_on(kind), way, ENDINGS) == []


@pytest.mark.parametrize(("kind", "way"), [*rows("redis", SLOW, line=IN_CI), *rows("direct", SLOW)])
def test_the_main_process_reports_a_killed_task_as_it_does_a_plain_one(fleet_on, kind, way):
    # With reject_on_worker_lost, a task that kills its process would be redelivered for ever.
    endings = KILLS[1:] if WAYS[way][1].reject_on_worker_lost else KILLS

    assert unlisted_differences(fleet_on(kind), way, endings) == []


@pytest.mark.parametrize("way", ["free", "line", "polling"])
def test_a_task_sees_the_same_with_message_protocol_1(fleet_on, way):
    # Before 5.7, Celery cannot retry a call of protocol 1 that expires.
    endings = [ending for ending in ENDINGS if ending != "retry" or celery.VERSION >= (5, 7)]

    assert unlisted_differences(fleet_on("redis", 1), way, endings) == []


def skip(fleet, label):
    with in_fleet(fleet, tasks.skipping).lock(label, ""):
        call = send(fleet, tasks.skipping, label, "return", {})
        fleet.final_state(call)
    return call


def supersede(task, fleet, label):
    with in_fleet(fleet, task).lock(label, ""):
        older, newer = (send(fleet, task, label, "return", {}) for _ in range(2))
        fleet.final_state(older)
    fleet.final_state(newer)
    return older


def interrupt(fleet, label):
    older = send(fleet, tasks.interrupting, label, "never", {})
    wait_until(lambda: "body" in names(seen(older)), "the older call runs")
    fleet.final_state(send(fleet, tasks.interrupting, label, "return", {}))
    return older


@pytest.mark.parametrize(
    "end",
    [
        row(QUICK, skip, id="skipped"),
        row(IN_CI, partial(supersede, tasks.rerun), id="superseded"),
        row(IN_CI, partial(supersede, tasks.debounced), id="debounced"),
        row(IN_CI, interrupt, id="interrupted"),
    ],
)
def test_a_call_that_ends_as_revoked_sends_task_revoked_once_and_keeps_its_error(fleet_on, end):
    fleet, label = fleet_on("redis"), uuid4().hex

    call = end(fleet, label)

    wait_until(lambda: "task_revoked" in names(seen(call)), "the signal is sent")
    fleet.app.control.revoke(call, terminate=True, reply=True, limit=1, timeout=DEADLINE)
    (sent,) = [event for event in seen(call) if event["event"] == "task_revoked"]
    assert (sent["terminated"], sent["signum"], sent["expired"]) == (False, None, False)
    assert sent["request"]["args"][0] == label
    if celery.VERSION >= (5, 7):  # before, the revoke above overwrites any result
        assert isinstance(fleet.app.AsyncResult(call).result, DuplicateTaskError)
