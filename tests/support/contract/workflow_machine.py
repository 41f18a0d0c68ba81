"""Workflows want one lock, while their reports come twice, late and in any order.

The machine knows which messages are in the broker, which executions go on, and what each was
answered. It checks that against the limit and the store.
"""

from __future__ import annotations

import math
import sys
from dataclasses import dataclass, field
from itertools import count

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from celery_singleton_lock.locking.stores.base import (
    Acquisition,
    Claimant,
    Generation,
    LockRequest,
    Place,
)
from celery_singleton_lock.locking.stores.scripts.constants import REMEMBERED_FOR
from celery_singleton_lock.locking.stores.workflows import (
    Report,
    Workflow,
    execution_name,
)
from support.contract.seats_machine import BEAT, KEY, TICK, anybody, flags, one_of

#: Seconds. None is a multiple of a beat, so nothing expires just now.
TTL, PATIENCE, COUNTDOWN = 1.0, 3.0, 2.0

kinds = st.sampled_from(["whole", "seats", "interrupt", "minimum"])
countdowns = st.lists(st.sampled_from([0.0, 0.0, COUNTDOWN]), max_size=2)
with_runs = precondition(lambda self: self.runs)
with_messages = precondition(lambda self: self.broker)
with_holders = precondition(lambda self: self.holders)


@dataclass(eq=False)
class Flow:
    """A workflow, and what the store has promised it."""

    header: Workflow
    taken: Acquisition
    #: The steps that the store has to wait for.
    owed: set[str] = field(default_factory=set)
    #: Step → the last event that was reported of it.
    last_event: dict[str, str] = field(default_factory=dict)
    has_left: bool = False
    is_stopped: bool = False
    active_at: float = 0.0
    #: Seconds for which the lock may outlast the workflow, because the store has missed something.
    grace: float = 0.0

    def excuse(self, seconds=PATIENCE + COUNTDOWN):
        self.grace = max(self.grace, seconds)


@dataclass(eq=False)
class Run:
    """A first run, or one execution of a step."""

    flow: Flow
    step: str = ""
    name: str = ""
    again_for: float = 0.0
    #: Until when it may rely on the lock.
    until: float = 0.0
    unreported: list[tuple[str, float]] = field(default_factory=list)

    def report(self, event):
        step = "" if event == "renew" else self.step
        again_for = PATIENCE if event == "put_off" else self.again_for
        return Report(self.flow.header, event, self.name, step, again_for, [*self.unreported])


class WorkflowMachine(RuleBasedStateMachine):
    """For any store. If the clock is a ``StoppedTime``, the keys of Redis are checked too."""

    def __init__(self, store, clock, lose_data):
        super().__init__()
        self.store, self.clock, self.lose_data, self.numbers = store, clock, lose_data, count()
        #: Fencing token → workflow.
        self.flows = {}
        self.waiting, self.runs, self.broker, self.holders = [], [], [], []
        #: Reports that have not reached the store yet, and those that may reach it once more.
        self.on_the_way, self.sent = [], []
        self.paused_until = self.newest = 0

    # What runs do

    @initialize(kind=kinds, due=countdowns, has_quick_step=flags)
    def begin(self, kind, due, has_quick_step):
        self.kind, self.limit = kind, 2 if kind == "seats" else 1
        self.call()
        self.publish(0, [0.0, *due])
        if has_quick_step:
            self.run_a_step(0, due)

    @rule()
    def call(self):
        name = f"flow-{next(self.numbers)}"
        request = LockRequest(
            KEY, f"2.{name}" if self.limit > 1 else name, TTL, Claimant(name, "w", 7)
        )
        if self.kind == "interrupt":
            request = request._replace(generation=Generation("nightly", self.now_us()))
        self.ask(request if request.generation else request._replace(place=Place()))

    @with_runs
    @rule(which=anybody, due=countdowns)
    def publish(self, which, due):
        run = one_of(self.runs, which)
        for due_in in due:
            step = f"step-{next(self.numbers)}"
            run.unreported.append((step, due_in))
            self.broker.append((run.flow, step))

    @with_messages
    @rule(which=anybody, acks_late=flags, is_answer_lost=flags)
    def start(self, which, acks_late=False, is_answer_lost=False):
        flow, step = self.broker.pop(which % len(self.broker))
        run = Run(
            flow, step, execution_name(str(next(self.numbers)), "w", step), PATIENCE * acks_late
        )
        if is_answer_lost:
            self.send(run.report("start"))
        if self.send(run.report("start")) == "held":
            run.until = self.clock() + TTL
            self.runs.append(run)

    @with_runs
    @rule(which=anybody, due=countdowns, is_late=flags, will_run_again=flags)
    def end(self, which, due=(), is_late=False, will_run_again=False):
        self.publish(which, due)
        run = self.runs.pop(which % len(self.runs))
        if run.step and will_run_again:
            self.broker.append((run.flow, run.step))
        event = "leave" if not run.step else "put_off" if will_run_again else "end"
        (self.on_the_way.append if is_late else self.send)(run.report(event))
        if run.step and not is_late:  # its end has overtaken a renewal
            renewal = run.report("renew")._replace(published=())
            assert self.send(renewal) == "lost", "an ended step was renewed"

    @with_messages
    @rule(which=anybody, due=countdowns)
    def run_a_step(self, which, due=()):
        before = len(self.runs)
        self.start(which)
        if len(self.runs) > before:
            self.end(before, due)

    @with_messages
    @rule(which=anybody)
    def revoke(self, which):
        flow, step = self.broker.pop(which % len(self.broker))
        self.send(Run(flow, step).report("end"))

    @with_messages
    @rule(which=anybody)
    def wait_for_another_lock(self, which):
        self.send(Report(one_of(self.broker, which)[0].header, "wait"))

    @rule()
    def beat(self):
        self.stall(1)
        for run in self.runs:
            self.renew(run)
        self.all_look()

    # What happens to them

    @precondition(lambda self: self.on_the_way)
    @rule(which=anybody)
    def report_arrives(self, which):
        self.send(self.on_the_way.pop(which % len(self.on_the_way)))

    @precondition(lambda self: self.sent)
    @rule(which=anybody)
    def report_arrives_again(self, which):
        report = one_of(self.sent, -1 - which)
        if report.event == "start":  # the store cannot distinguish it from a run that was killed
            self.flows[report.workflow.fencing_token].excuse()
        self.send(report)

    @with_messages
    @rule(which=anybody, meanwhile=st.sampled_from(["others run", "others ran", "pause", ""]))
    def queue_lags(self, which, meanwhile):
        self.end_all_runs()
        self.stall(8)
        for _ in range(self.limit * meanwhile.startswith("others")):
            self.call()
        if meanwhile == "others ran":
            self.end_all_runs()
            self.stall(3)
        elif meanwhile == "pause":
            self.pause_or_resume()
        self.start(which)

    @with_holders
    @rule(which=anybody)
    def renewal_of_a_first_run_arrives_late(self, which):
        flow = one_of(self.holders, which)
        if self.store.renew(KEY, flow.header.owner_token, TTL):
            flow.active_at = self.clock()

    @with_runs
    @rule(which=anybody)
    def kill(self, which):
        run = self.runs.pop(which % len(self.runs))
        run.flow.excuse(TTL)
        if run.again_for:
            self.broker.append((run.flow, run.step))
        elif any(report.event == "put_off" for report in self.sent + self.on_the_way):
            run.flow.excuse()  # a late report of an earlier execution may promise another one

    @with_messages
    @rule(which=anybody, is_lost=flags)
    def lose_or_copy_a_message(self, which, is_lost):
        if is_lost:
            self.broker.pop(which % len(self.broker))[0].excuse()
        else:
            self.broker.append(one_of(self.broker, which))

    @rule(beats=st.sampled_from([2, 8, 3]))
    def stall(self, beats):
        self.clock.advance(beats * BEAT)
        self.look_at_the_lock()

    @rule()
    def pause_or_resume(self):
        if self.store.resume(KEY):
            self.paused_until = 0
        else:
            self.store.pause(KEY, "ann", 7, PATIENCE)
            self.paused_until = self.clock() + PATIENCE

    @with_holders
    @rule(which=anybody)
    def force_release(self, which):
        flow = one_of(self.holders, which)
        (holder,) = (holder for holder, _ in self.seats() if holder.task_id == flow.header.task_id)
        assert self.store.force_release(KEY, holder)
        flow.is_stopped, flow.owed = True, set()
        self.holders.remove(flow)
        self.check_that_no_seat_is_idle()
        assert not any(self.renew(run) for run in self.runs if run.flow is flow), "it is back"
        if self.broker:
            self.start(which)

    @precondition(lambda self: self.kind == "interrupt" and self.holders)
    @rule()
    def interrupt(self):
        (flow,) = self.holders
        assert not self.store.stop_steps(KEY, "nightly", flow.taken.generation, TTL)
        is_stopped = self.store.stop_steps(KEY, "nightly", self.now_us() + 1, TTL)
        is_paused = bool(self.store.status(KEY).pause)
        assert not is_stopped if is_paused else is_stopped != flow.is_stopped or flow.grace
        if is_stopped:
            flow.is_stopped, flow.owed, flow.active_at = True, set(), self.clock()
        self.look_at_the_lock()
        self.call()

    @rule(first=anybody, has_intruder=flags)
    def lose_all_data(self, first, has_intruder):
        runs = self.confirmed()
        self.lose_data()
        self.holders, self.paused_until, self.newest = [], 0, 0
        for flow in self.flows.values():
            flow.owed, flow.last_event, flow.has_left, flow.is_stopped = set(), {}, False, False
            flow.excuse()
        if has_intruder:
            self.call()
        is_renewed = [self.renew(one_of(runs, first - index)) for index in range(len(runs))]
        assert all(is_renewed) or has_intruder, "a lock was not restored"

    # What is promised

    @invariant()
    def no_more_workflows_run_than_the_limit_allows_and_each_has_the_lock(self):
        self.look_at_the_lock()
        flows = {run.flow for run in self.confirmed()}
        assert len(flows) <= self.limit, "workflows overlap"
        assert flows <= set(self.holders), "a run has no lock"

    @invariant()
    def the_lock_does_not_outlast_its_workflow(self):
        busy = {flow for flow, _ in self.broker if not flow.is_stopped}
        busy |= {run.flow for run in self.runs}
        busy |= {self.flows[report.workflow.fencing_token] for report in self.on_the_way}
        for flow in set(self.holders) - busy:
            assert self.clock() < flow.active_at + flow.grace, "the lock stays"

    @invariant()
    def each_key_expires(self):
        expiries = getattr(self.clock, "expiries", dict)()
        for_ever = {key for key, at in expiries.items() if at == math.inf}
        assert for_ever <= {"singleton:{7}:fencing"}, "a key never expires"

    def look_at_the_lock(self):
        """Update ``holders``. A lock may have expired only if its steps have been silent."""
        self.clock.now += TICK
        holders = [
            self.flows[holder.fencing_token] for holder, _ in self.seats() if holder.state == "held"
        ]
        for flow in set(self.holders) - set(holders):
            is_recent = self.clock() < flow.active_at + PATIENCE
            assert not (flow.owed and is_recent), "a queued step has no lock"
            flow.owed = set()
        self.holders = holders

    def check_the_answer(self, flow, report, state):
        had_lock = flow in self.holders
        self.look_at_the_lock()
        if (report.event, state) != ("start", "held"):
            assert (flow in self.holders) == had_lock, "the lock has changed hands without a word"
        if report.event == "start" and (had_lock or flow.is_stopped):
            assert (state == "held") != flow.is_stopped, "a start got the wrong answer"
        elif report.event == "start" and state == "held":
            assert self.paused_until < self.clock(), "a paused lock was taken back"
            is_newest = flow.header.fencing_token >= self.newest
            assert is_newest or self.limit > 1, "a lock was taken back after a newer workflow"
            flow.excuse()  # the store may have missed the end of other steps
        assert state != "held" or flow in self.holders, "a step has no lock"

    def check_the_release(self, flow):
        assert flow in self.holders, "the lock was released twice"
        assert not flow.owed, "the lock was released before the last step"
        self.look_at_the_lock()
        assert flow not in self.holders
        self.check_that_no_seat_is_idle()

    def check_that_no_seat_is_idle(self):
        if self.store.lines([KEY])[0] and self.paused_until < self.clock():
            assert len(self.seats()) == self.limit, "a run waits for a free lock"

    def teardown(self):
        """If all goes well from now on, each workflow ends. Then nothing is left in the store."""
        if sys.exc_info()[0]:
            return
        while self.runs or self.broker or self.on_the_way:
            (self.run_a_step if self.broker else self.end if self.runs else self.report_arrives)(0)
            self.no_more_workflows_run_than_the_limit_allows_and_each_has_the_lock()
            self.the_lock_does_not_outlast_its_workflow()
        self.stall(8)
        assert self.holders == []
        self.clock.advance(REMEMBERED_FOR + PATIENCE)
        assert set(getattr(self.clock, "expiries", dict)()) <= {"singleton:{7}:fencing"}

    # How runs talk to the store

    def ask(self, request):
        self.clock.now += TICK
        answer = self.store.acquire(request)
        if not answer.is_acquired:
            self.waiting.append(request._replace(place=answer.place))
            return
        number, since_us = answer.holder.fencing_token, round(answer.holder.since * 1_000_000)
        names = KEY, request.owner_token, "nightly", request.claimant.task_id
        header = Workflow(
            *names, number, since_us, TTL, PATIENCE, 2 * TTL * (self.kind == "minimum")
        )
        self.flows[number] = Flow(header, answer, active_at=self.clock())
        self.runs.append(Run(self.flows[number], until=self.clock() + TTL))
        self.look_at_the_lock()

    def end_all_runs(self):
        while self.runs:
            self.end(0)

    def all_look(self):
        waiting, self.waiting = self.waiting, []
        for request in waiting[-3:]:  # the others have been killed
            self.ask(request)

    def send(self, report):
        flow = self.flows[report.workflow.fencing_token]
        state = self.store.report_steps([report])[0].state
        self.sent.append(report)
        if report.step and state != "lost" and not flow.is_stopped:
            is_over = report.event == "put_off" and flow.last_event.get(report.step) == "end"
            flow.last_event[report.step] = "end" if is_over else report.event
            flow.owed.discard(report.step)
            if report.again_for and flow.last_event[report.step] != "end":
                flow.owed.add(report.step)
        if state in ("held", "ended") and not flow.is_stopped:
            flow.owed |= {step for step, _ in report.published if step not in flow.last_event}
        if state == "ended":
            self.check_the_release(flow)
        else:
            self.check_the_answer(flow, report, state)
        if state != "lost":
            flow.active_at = self.clock()
            flow.has_left |= report.event == "leave"
            if report.event != "wait" and (report.event, state) != ("start", "interrupted"):
                self.newest = max(self.newest, flow.header.fencing_token)
        return state

    def renew(self, run):
        """As a worker does. Returns whether the run has its lock."""
        is_held = bool(run.step) or self.renew_the_lease(run)
        state = self.send(run.report("renew"))
        if state != "lost":
            run.unreported = []
        elif run.step and self.send(run.report("start")._replace(published=())) != "held":
            is_held = False
        run.until = (self.clock() + TTL) * is_held
        return is_held

    def renew_the_lease(self, run):
        flow, token = run.flow, run.flow.header.owner_token
        if self.store.renew(KEY, token, TTL):
            return True
        is_in_time = run.until > self.clock()
        epoch = is_in_time and self.store.restore(
            KEY, token, TTL, flow.taken.holder, flow.taken.epoch
        )
        flow.taken = flow.taken._replace(epoch=epoch or flow.taken.epoch)
        self.look_at_the_lock()
        return bool(epoch)

    def confirmed(self):
        return [run for run in self.runs if run.until > self.clock()]

    def seats(self):
        return self.store.seats([KEY])[0]

    def now_us(self):
        return int(self.clock() * 1_000_000)
