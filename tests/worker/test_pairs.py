"""Promises add up (R14): each pair of features is refused, or keeps both promises.

All pairs go through the same scenario, each with a lock of its own, side by side on two workers.
A first call runs and waits at a gate, more calls arrive, and then the gate opens. A feature adds
its options, something that a body or an operator does, and its promise.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import defaultdict
from contextlib import suppress
from functools import cache
from multiprocessing.pool import ThreadPool
from typing import Any, NamedTuple
from uuid import uuid4

import pytest
from celery import Celery, states

from celery_singleton_lock import ConfigurationError
from celery_singleton_lock.features.join import JOIN_GRACE
from support.apps.worker_app import open_gate
from support.tasks.pair_tasks import (
    BACK_OFF,
    FEATURES,
    HOLD,
    MERGING,
    NEWEST_WINS,
    PAIRS,
    PERIOD,
    RATE,
    STARTS,
    STRANGER,
    TENANT,
    TRIPLES,
    Pair,
    bodies,
    define,
    forget,
    was,
)
from support.waiting import DEADLINE, wait_until

#: How many scenarios run at once. Each needs up to three worker processes.
AT_ONCE = 8


def rows(pairs, *marks):
    return [pytest.param(pair, id=pair.name, marks=marks) for pair in pairs]


@pytest.mark.quick
@pytest.mark.parametrize("pair", rows(pair for pair in PAIRS if pair.is_refused))
def test_a_pair_that_cannot_keep_both_promises_is_refused_with_both_options_and_a_reason(pair):
    app = Celery(backend="cache+memory://", set_as_current=False)

    with pytest.raises(ConfigurationError, match=r"cannot be combined with .*, because ") as error:
        define(app, pair)

    assert all(option in str(error.value) for feature in pair for option in FEATURES[feature])


@pytest.mark.parametrize(
    "pair",
    rows(pair for pair in PAIRS if not pair.is_refused)
    + rows(TRIPLES, pytest.mark.nightly(part="slow")),
)
def test_any_other_pair_keeps_both_promises(outcome, pair):
    it = outcome(pair)

    promises = [promise for feature in (None, *pair) for promise in PROMISES[feature]]
    broken = {promise.__name__: found for promise in promises if (found := list(promise(it)))}

    assert not broken, "\n".join(map(str, [*it.calls, *it.bodies]))


@pytest.fixture(scope="module")
def outcome(request, open_fleet):
    """Runs the scenario of a row, and starts those of the next rows beside it.

    It does not start all of them, because xdist gives some rows to other processes.
    """
    items = [item for item in request.session.items if item.path == request.path]
    items = [item for item in items if "outcome" in item.fixturenames]
    pairs = [item.callspec.params["pair"] for item in items]
    settings = {
        "include": ["support.tasks.pair_tasks"],
        "pairs": pairs,
        "patched": {
            "worker.waiting.overflow.LONGEST_LINE": 1,
            "worker.backlog.fetcher.FETCHED_PER_SLOT": 0,
        },
    }
    with open_fleet(own_lock_server=True, **settings) as fleet:
        fleet.start(2, concurrency=max(3, min(AT_ONCE, len(pairs)) * 3 // 2))
        scenarios = {pair: Scenario(fleet, pair) for pair in pairs}
        with ThreadPool(AT_ONCE) as threads:
            start = cache(lambda pair: threads.apply_async(scenarios[pair].run))

            def outcome(pair):
                started = [start(row) for row in pairs[pairs.index(pair) :][: 4 * AT_ONCE]]
                return started[0].get()

            yield outcome
        threads.join()


# --- the scenario ---


class Call(NamedTuple):
    """One ``delay()``. A duplicate has the id of the call that covers it."""

    id: str
    features: tuple[str, ...]
    is_duplicate: bool


def soon(condition, what):
    return wait_until(lambda: condition() or time.sleep(0.05), what)  # each look takes CPU


class Scenario:
    """What happens to one pair.

    Attributes:
        calls: In their order.
        ended: Task id → its state and its result.
        urgent: The id of the call with a higher priority than the others.
        manual: When a coroutine held the lock.
        revoked: The id of the call that was revoked before it could start.
        changed: When an operator had paused or overridden the lock, and when that was undone.
    """

    def __init__(self, fleet, pair: Pair) -> None:
        self.fleet, self.pair, self.tasks = fleet, pair, define(fleet.app, pair)
        self.lock = self.tasks[0].lock()
        if "headers" in pair:
            self.lock = self.lock.with_headers({"tenant": TENANT})
        self.key, self.urgent, self.manual = self.lock.key, None, None
        self.calls: list[Call] = []
        self.ended: dict[str, tuple[str, Any]] = {}
        self.revoked, self.changed = "", (math.inf, math.inf)

    def run(self):
        forget(self.pair)
        try:
            self.call(self.tasks[0])
            soon(lambda: bodies(self.pair), "the first call is running")
            self.more_calls_arrive()
            self.others_arrive()
        finally:
            open_gate(self.pair.name)
        if "pause" in self.pair:
            soon(lambda: all(body.end < math.inf for body in bodies(self.pair)), "none is running")
            time.sleep(0.5)  # in which others would start
            self.changed = self.changed[0], time.time()
            assert self.fleet.locks.resume(self.key)
        if "async lock" in self.pair:
            self.manual = asyncio.run(self.hold_manually())
        self.all_calls_end()
        self.bodies = bodies(self.pair)
        self.last = self.call(self.tasks[0], is_counted=False)
        self.all_calls_end(self.last)
        return self

    def more_calls_arrive(self):
        pair, operator = self.pair, self.fleet.locks
        if "pause" in pair:
            operator.pause(self.key, 3600)
        if "override" in pair:
            operator.set_limit(self.key, seconds=3600, limit=1, rate=RATE)
        self.changed = time.time(), math.inf
        for number in range(1, 5):
            self.call(self.tasks[number % len(self.tasks)])
            if number == 1 and "limit" in pair and not {"pause", "override"} & {*pair}:
                soon(lambda: len(bodies(pair)) == 2, "the second call is running too")
        soon(self.have_arrived, "the calls have arrived")
        if "revoke" in pair:
            self.revoke()
        if "interrupt" in self.calls[0].features and "pause" in pair:
            time.sleep(2.5)  # in which it would be interrupted
        elif "interrupt" in self.calls[0].features:
            soon(lambda: bodies(pair)[0].was_interrupted, "the first call is interrupted")

    def others_arrive(self):
        if "priority" in self.pair:
            self.urgent = self.call(self.tasks[0], priority=0).id
            if "join" in self.pair:
                soon(lambda: was("refused", self.urgent), "it has joined")
            else:
                soon(self.is_urgent_call_first, "it is first in line")
        if "headers" in self.pair:  # it ends although the lock of the others is held, or paused
            self.stranger = self.call(self.tasks[0], False, headers={"tenant": STRANGER})
            soon(lambda: self.has_ended(self.stranger.id), "another tenant's call has ended")
        if "async lock" in self.pair:
            asyncio.run(self.wait_in_vain())

    def is_urgent_call_first(self):
        """Not while it is on its way through the queue, because then others may overtake it."""
        first = self.fleet.locks.line(self.key)[:1]
        return [(waiter.task_id, waiter.state) for waiter in first] == [(self.urgent, "parked")]

    async def wait_in_vain(self):
        """A coroutine joins the line, and is cancelled."""
        with suppress(asyncio.TimeoutError):
            if lease := await asyncio.wait_for(self.lock.acquire_async(DEADLINE), 0.3):
                await lease.release_async()  # there was room for it
        assert all(waiter.task_id for waiter in self.fleet.locks.line(self.key))

    async def hold_manually(self):
        async with self.lock:
            start = time.time()
            await asyncio.sleep(0.1)
            return start, time.time()

    def call(self, task, is_counted=True, **options):
        options = {"headers": {"tenant": TENANT}} | options if "headers" in self.pair else options
        options = {"priority": 9} | options if "priority" in self.pair else options  # low, on Redis
        result = task.apply_async(**options)
        result.backend.remove_pending_result(result)
        result.backend = None  # as in Fleet.publish()
        call = Call(result.id, task.features, result.is_duplicate)
        self.calls += [call] * is_counted
        return call

    def have_arrived(self):
        """For a backlog, it sends more calls. There is none if calls are merged, however many."""
        if "backlog" not in self.pair or MERGING & {*self.pair}:
            signal = "refused" if "join" in self.calls[0].features else "received"
            later = (call for call in self.calls if call.id != self.calls[0].id)
            return all(was(signal, call.id) for call in later)
        with self.fleet.broker() as broker:
            counts = broker.counts([self.fleet.queue])
        has_backlog = any(count for backlog, count in counts.items() if backlog.key == self.key)
        return has_backlog or not self.call(self.tasks[0])

    def revoke(self):
        """The last call, which is waiting; or a new one before it is sent, if it would not wait."""
        is_new = "interrupt" in self.pair or self.calls[-1].id == self.calls[0].id
        self.revoked = str(uuid4()) if is_new else self.calls[-1].id
        self.ask_workers("revoke", self.revoked)
        if is_new:
            self.call(self.tasks[0], task_id=self.revoked)
        else:
            # As with any task, a revoke does not reach a call that is already in the pool. If it is
            # trying for its lock just now, the gate has to stay closed until that try has failed.
            soon(lambda: not any(self.ask_workers("is_in_pool", self.revoked)), "its try is over")

    def ask_workers(self, command, task_id):
        """The answer of each worker to a remote command."""
        workers = len(self.fleet.workers)
        replies = self.fleet.app.control.broadcast(
            command, {"task_id": task_id}, reply=True, limit=workers, timeout=DEADLINE
        )
        assert len(replies) == workers
        return [answer for reply in replies for answer in reply.values()]

    def all_calls_end(self, *more):
        for call in (*self.calls, *more):
            soon(lambda call=call: self.has_ended(call.id), f"{call} has ended")
        soon(lambda: not self.fleet.locks.holders(self.key), "the lock is free")

    def has_ended(self, task_id):
        meta = self.fleet.app.backend.get_task_meta(task_id, cache=False)
        self.ended[task_id] = meta["status"], meta["result"]
        return meta["status"] in states.READY_STATES

    def spans(self):
        """The first body of each call, with the end of the last. Without a workflow: all bodies."""
        spans = {}
        for body in self.bodies:
            is_workflow = "workflow" in self.features(body.call) and "replace" not in self.pair
            name = body.call if is_workflow else body.granted
            whole = spans.setdefault(name, body)
            spans[name] = whole._replace(end=max(whole.end, body.end))
        return list(spans.values())

    def features(self, task_id):
        return next(call.features for call in self.calls if call.id == task_id)


# --- the promises. Each yields what contradicts it ---

PROMISES = defaultdict(list)


def promise(*features):
    """Of each of these features; without any, of every lock."""

    def add(function):
        for feature in features or [None]:
            PROMISES[feature].append(function)
        return function

    return add


def beside(body, others):
    return [other for other in others if other.start < body.start < other.end]


@promise()
def no_more_run_at_once_than_the_limit_allows(it):
    spans, limit = it.spans(), 2 if "limit" in it.pair and "override" not in it.pair else 1
    yield from (span for span in spans if len(beside(span, spans)) >= limit)


@promise()
def each_call_succeeds_unless_it_gives_way_or_is_revoked(it):
    for call in (*it.calls, it.last):
        may_be_revoked = call.id == it.revoked or (
            NEWEST_WINS & {*call.features} and call != it.last
        )
        if "window" in it.pair:
            may_be_revoked = True  # its own promise says which calls are
        if it.ended[call.id][0] not in (states.SUCCESS, may_be_revoked and states.REVOKED):
            yield call, it.ended[call.id]


@promise()
def a_call_that_succeeds_does_each_part_of_its_work_once(it):
    for call in it.calls:
        does = {*call.features}
        parts = (
            ["first"] + ["replacement"] * ("replace" in does) + ["step"] * 2 * ("workflow" in does)
        )
        own = [body for body in it.bodies if body.call == call.id]
        is_interrupted = any(body.was_interrupted for body in own)
        if it.ended[call.id] == (states.SUCCESS, call.id) and not is_interrupted:
            done = [body.part for body in own if not body.was_retried]
            if sorted(done) != parts and not {"interrupt", "workflow"} <= does:
                yield call, done


@promise("workflow")
def steps_with_the_lock_of_their_workflow_run_one_at_a_time(it):
    steps = [body for body in it.bodies if body.part == "step"]
    yield from (step for step in steps if step.call in {b.call for b in beside(step, steps)})


@promise("rate", "override")
def no_period_has_more_starts_than_the_rate_allows(it):
    """A start is counted between the grant of the lock and the first line of the body."""
    counted = [body for body in it.bodies if "rate" in it.pair or body.granted > it.changed[0]]
    for first in counted:
        within = [
            b for b in counted if first.granted <= b.granted and b.start < first.granted + PERIOD
        ]
        yield from [within] * (len(within) > STARTS)


@promise("back-off")
def nothing_starts_during_a_back_off(it):
    back_offs = [body.backed_off for body in it.bodies if body.backed_off]
    yield from ["no body has backed off"] * (not back_offs)
    for began, returned in back_offs:
        yield from (b for b in it.bodies if returned < b.granted and b.start < began + BACK_OFF)


@promise("pause")
def a_pause_lets_nothing_start_and_stops_nothing(it):
    paused, resumed = it.changed
    yield from (body for body in it.bodies if paused < body.granted and body.start < resumed)
    yield from (body for body in it.bodies if body.was_interrupted and body.end < resumed)


@promise("minimum hold")
def calls_start_no_closer_than_the_minimum_hold(it):
    firsts = {body.call: body for body in reversed(it.bodies)}
    starts = sorted(firsts.values(), key=lambda body: body.granted)
    seats = 2 if {"limit", "override"} & {*it.pair} else 1
    pairs = zip(starts, starts[seats:], strict=False)
    yield from ((one, other) for one, other in pairs if other.start < one.granted + HOLD)


@promise(*NEWEST_WINS)
def the_newest_call_runs_and_no_older_one_after_it(it):
    for features in filter(NEWEST_WINS.intersection, it.pair.tasks):
        *_, newest = (call for call in it.calls if call.features == features)
        ran = [body.call for body in it.bodies if it.features(body.call) == features]
        # Revoking the newest call does not bring back the older ones. Except under "interrupt", a
        # replacement is a call of its own, and newer than the calls that came during its run.
        is_excused = newest.id == it.revoked or (
            "replace" in features and "interrupt" not in features
        )
        if not is_excused and (it.ended[newest.id][0], ran[-1]) != (states.SUCCESS, newest.id):
            yield newest, it.ended[newest.id]


@promise("join")
def calls_that_join_get_the_result_of_the_running_one(it):
    """While the lock is free for a retry, or paused, one of them may run and share its own.

    They wait for a replacement, unless it is late or something else takes the lock before it.
    """
    first, may_run = it.calls[0], {"retry", "back-off", "pause"} & {*it.pair}
    if not may_run and "replace" in it.pair and "workflow" not in it.pair:
        body, replacement = (body for body in it.bodies if body.call == first.id)
        may_run = "async lock" in it.pair or replacement.granted > body.end + JOIN_GRACE / 2
    results = {body.call for body in it.bodies} if may_run or len(it.tasks) > 1 else {first.id}
    joined = (call for call in it.calls if "join" in call.features and call.id != it.revoked)
    yield from (call for call in joined if it.ended[call.id][1] not in results)


@promise("one_queued", "one_in_total")
def duplicates_are_not_published(it):
    features = it.calls[0].features
    sent = [call for call in it.calls if call.features == features and not call.is_duplicate]
    most = 1 if "one_in_total" in features else 2 if "one_queued" in features else math.inf
    if "one_queued" in features:  # after a call of the other task, it is no longer the newest
        most += sum(call.features != features and not call.is_duplicate for call in it.calls)
    yield from [call for call in sent if call.id != it.revoked][most:] if most < math.inf else ()


@promise("window")
def one_call_succeeds_and_all_others_name_it(it):
    """A call that replaces itself records nothing, but the replacements are equal calls too."""
    if "key" in it.pair:
        return  # its own promise says more
    ended = {call.id: it.ended[call.id] for call in (*it.calls, it.last) if call.id != it.revoked}
    succeeded = [task_id for task_id, (state, _) in ended.items() if state == states.SUCCESS]
    named = {error.holder.task_id for state, error in ended.values() if state != states.SUCCESS}
    if len(succeeded) != 1 or named - {*succeeded}:
        yield succeeded, named


@promise("key")
def the_work_is_done_once_and_every_call_has_its_result(it):
    last_part = "replacement" if "replace" in it.pair else "first"
    done = [body.call for body in it.bodies if body.part == last_part and not body.was_retried]
    yield from done[1:]
    calls = (call for call in (*it.calls, it.last) if call.id != it.revoked)
    yield from (call for call in calls if it.ended[call.id] != (states.SUCCESS, done[0]))


@promise("revoke")
def a_revoked_call_does_not_start(it):
    yield from (body for body in it.bodies if body.call == it.revoked)
    yield from [it.ended[it.revoked]] * (it.ended[it.revoked][0] != states.REVOKED)


@promise("priority")
def an_urgent_call_starts_before_those_that_waited_when_it_came(it):
    """With two seats, another call gets one at the same moment, and may be quicker to take it.

    Then the scenario only shows that the urgent call was first in line.
    """
    calls = list(dict.fromkeys(body.call for body in it.bodies))
    if "window" in it.pair and it.urgent not in calls:
        return  # it was first in line, and then a duplicate
    if "join" not in it.pair and ("limit" not in it.pair or "override" in it.pair):
        yield from calls[1 : calls.index(it.urgent)]


@promise("headers")
def the_call_of_another_tenant_runs_at_once(it):
    yield from {it.ended[it.stranger.id]} - {(states.SUCCESS, STRANGER)}


@promise("async lock")
def a_coroutine_counts_as_a_holder(it):
    start, end = it.manual
    limit = 2 if "limit" in it.pair and "override" not in it.pair else 1
    for moment in (start, end):
        running = [span for span in it.spans() if span.start < moment < span.end]
        yield from running[limit - 1 :]
