"""Whatever happens to published calls, in whatever order, none is dropped in vain or runs twice.

A state machine over publish, start, end, retry, revoke, expiry, crash, redelivery and purge. It
knows only what a user could see: the messages, the bodies that run, and what ``delay()`` returns.
"""

from __future__ import annotations

import sys
from contextlib import suppress

import pytest
from celery import uuid
from celery.worker import state as worker_state
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    precondition,
    rule,
    run_state_machine_as_test,
)
from kombu.exceptions import SerializerNotInstalled

from support.contract.scope_fleet import (
    OVERDUE_AFTER,
    TICK,
    Delivery,
    Fleet,
    Run,
    dies,
    dies_once_it_is_stored,
    in_ticks,
)

LIFETIME, QUEUED = "one_in_total", "one_queued_one_running"

#: Of the thorough profile: they take a few minutes.
MOST_EXAMPLES = 1_000

#: In ticks: of anything that a lock leaves behind, but its bucket.
LONGEST_LIFE = 40
#: In ticks: for how long the store knows that a call was sent twice.
SPARES_KNOWN_FOR = 24

countdowns = st.integers(0, 3)
#: Which of those that there are.
any_of_them = st.integers(0, 9)


class ScopeMachine(RuleBasedStateMachine):
    """One call, and all that becomes of it.

    Args:
        fleet: Where; begun afresh.
    """

    def __init__(self, fleet: Fleet) -> None:
        super().__init__()
        fleet.start_afresh()
        self.fleet = fleet
        self.queue: list[Delivery] = []
        self.runs: list[Run] = []
        #: Not acknowledged, by a worker that is gone.
        self.unacknowledged: list[Delivery] = []
        #: Task id → the tick from which no caller may be left waiting for it, because it is lost.
        self.lost: dict[str, int] = {}
        #: The task ids whose messages the broker has copied. They may start twice.
        self.copied: set[str] = set()
        #: An attempt → the tick at which it was last sent.
        self.sent_at: dict[tuple[str, int], int] = {}
        self.started: set[tuple[str, int]] = set()

    # publishing ----------------------------------------------------------------------------------

    @rule(countdown=countdowns, expires=st.none() | st.integers(1, 8))
    def publish(self, countdown, expires):
        result = self.fleet.publish(countdown=countdown * TICK, expires=expires and expires * TICK)
        published = self._take_published()
        assert [delivery.task_id for delivery in published] in ([], [result.id])
        if published:
            assert not (result.is_duplicate and expires), "a spare message must not expire"
            return
        assert result.is_duplicate
        is_alive = any(one.task_id == result.id for one in [*self.queue, *self.runs])
        assert is_alive or self.fleet.now < self.lost.get(result.id, 0), "it is dropped in vain"

    @rule()
    def publish_twice(self):
        """Whatever has happened before, the second of two calls adds no message."""
        self.publish(0, None)
        length = len(self.queue)
        self.publish(0, None)
        assert len(self.queue) == length

    @rule()
    def publish_what_somebody_waits_for(self):
        """A call that is published whatever is reserved, and finds the lock when it starts."""
        task_id = uuid()
        assert not self.fleet.publish(task_id=task_id).is_duplicate
        assert [delivery.task_id for delivery in self._take_published()] == [task_id]

    @rule()
    def fail_to_publish(self):
        with suppress(SerializerNotInstalled):
            assert self.fleet.publish(serializer="there is none such").is_duplicate
        assert self.fleet.published() == []

    # starting ------------------------------------------------------------------------------------

    # Three rules: Hypothesis leaves out some at a time, and without a start little happens.

    @precondition(lambda self: self._due())
    @rule(which=any_of_them)
    def start(self, which):
        self._start(self._take(self._due(), which))

    @precondition(lambda self: self._due())
    @rule()
    def start_what_came_last(self):
        self._start(self._take(self._due(), -1))

    @rule()
    def publish_and_start(self):
        self.publish(0, None)
        if self._due():
            self.start_what_came_last()

    def _start(self, delivery):
        run = Run(delivery, self.fleet.request(delivery))
        has_begun = run.begins()
        requeued = self.fleet.published()
        self.queue += requeued
        if not has_begun:
            has_other_message = any(one.task_id == run.task_id for one in self.queue)
            has_started = any(task_id == run.task_id for task_id, _ in self.started)
            assert has_other_message or has_started or self.fleet.is_finished(run.task_id)
            return
        assert not requeued
        assert not any(other.is_renewed for other in self.runs), "two bodies overlap"
        is_remembered = self.fleet.now < self.sent_at[delivery.attempt] + SPARES_KNOWN_FOR
        if is_remembered and run.task_id not in self.copied:
            assert delivery.attempt not in self.started, "a spare message runs too"
        self.started.add(delivery.attempt)
        self.runs.append(run)

    @precondition(lambda self: self._due())
    @rule(which=any_of_them, how=st.sampled_from(["unknown", "terminated", "lost"]))
    def die_before_the_start(self, which, how):
        """Or come to a worker that does not know the task."""
        delivery = self._take(self._due(), which)
        if how == "unknown":
            self.fleet.throw_away(delivery)
            self.fleet.task.backend.mark_as_failure(delivery.task_id, KeyError())  # as Celery does
        elif self.fleet.report_death(self.fleet.request(delivery), is_lost=how == "lost"):
            self._come_again(delivery)

    # ending --------------------------------------------------------------------------------------

    @precondition(lambda self: self.runs)
    @rule(which=any_of_them, is_failure=st.booleans())
    def end(self, which, is_failure):
        self._end(self._any_run(which), _fail if is_failure else _return)

    @precondition(lambda self: self.runs)
    @rule(which=any_of_them, countdown=countdowns, is_thrown=st.booleans())
    def retry(self, which, countdown, is_thrown):
        run = self._any_run(which)

        def order(task):
            task.retry(countdown=countdown * TICK, throw=is_thrown)

        assert run.does(order) is not is_thrown
        assert [delivery.task_id for delivery in self._take_published()] == [run.task_id]
        if is_thrown:
            self.runs.remove(run)
        else:
            self.copied.add(run.task_id)  # it may send the same retry again

    # dying ---------------------------------------------------------------------------------------

    @precondition(lambda self: self.runs)
    @rule(
        which=any_of_them,
        is_stored=st.booleans(),
        how=st.sampled_from(["terminated", "lost", "with its worker"]),
    )
    def die(self, which, is_stored, how):
        run = self._any_run(which)
        self._end(run, dies_once_it_is_stored if is_stored else dies)
        if how == "with its worker":
            self.unacknowledged.append(run.delivery)
            self._note_loss(run.task_id, self.fleet.now + 1)  # from then on, it is silent
        elif self.fleet.report_death(run.request, is_lost=how == "lost"):
            self._come_again(run.delivery)

    @precondition(lambda self: self.runs)
    @rule(which=any_of_them)
    def stall(self, which):
        """Its process is paused for longer than its ttl, or cannot reach Redis."""
        self._any_run(which).is_renewed = False

    # what the broker does ------------------------------------------------------------------------

    @precondition(lambda self: self.runs or self.unacknowledged)
    @rule(which=any_of_them)
    def redeliver(self, which):
        deliveries = [run.delivery for run in self.runs] + self.unacknowledged
        delivery = deliveries[which % len(deliveries)]
        if delivery in self.unacknowledged:
            self.unacknowledged.remove(delivery)
        self._come_again(delivery)

    @precondition(lambda self: self.queue)
    @rule(which=any_of_them, is_purged=st.booleans())
    def lose_or_revoke(self, which, is_purged):
        delivery = self.queue[which % len(self.queue)]
        if is_purged:
            self.queue.remove(delivery)
            self._note_loss(delivery.task_id, max(delivery.due_at, self.fleet.now) + OVERDUE_AFTER)
        else:
            worker_state.revoked.add(delivery.task_id)

    @rule(ticks=st.integers(1, 4))
    def let_time_pass(self, ticks):
        for _ in range(ticks):
            self.fleet.pass_tick([run for run in self.runs if run.is_renewed])

    def teardown(self):
        has_failed = sys.exc_info()[0] is not None
        for run in list(self.runs):
            self._end(run, _return)
        if has_failed:
            return
        self.let_time_pass(LONGEST_LIFE)
        # Marks go by the broker's time, which does not pass here.
        left = [key for key in self.fleet.client.scan_iter() if "}:done:" not in key]
        assert [key for key in left if not key.endswith(":fencing")] == []

    # means ---------------------------------------------------------------------------------------

    def _take_published(self):
        published = self.fleet.published()
        self.queue += published
        self.sent_at.update((delivery.attempt, self.fleet.now) for delivery in published)
        return published

    def _note_loss(self, task_id, tick):
        self.lost[task_id] = max(tick, self.lost.get(task_id, 0))

    def _due(self):
        return [delivery for delivery in self.queue if delivery.due_at <= self.fleet.now]

    def _take(self, deliveries, which):
        delivery = deliveries[which % len(deliveries)]
        self.queue.remove(delivery)
        return delivery

    def _any_run(self, which):
        return self.runs[which % len(self.runs)]

    def _end(self, run, order):
        self.runs.remove(run)
        assert not run.does(order)
        assert self.fleet.published() == []

    def _come_again(self, delivery):
        self.copied.add(delivery.task_id)
        self.queue.append(Delivery(delivery.message, self.fleet.now, delivery.expires_at, True))


def _return(task):
    return True


def _fail(task):
    raise KeyError("on purpose")


@pytest.fixture(params=[LIFETIME, QUEUED])
def fleet(request, redis_server, monkeypatch):
    in_ticks(monkeypatch)
    fleet = Fleet(redis_server, request.param)
    yield fleet
    fleet.close()


@pytest.mark.parametrize("is_lost", [True, False])
def test_a_run_that_died_with_its_success_stored_leaves_no_reservation(fleet, is_lost):
    fleet.publish()
    [delivery] = fleet.published()
    run = Run(delivery, fleet.request(delivery))
    assert run.begins()
    run.does(dies_once_it_is_stored)

    fleet.report_death(run.request, is_lost=is_lost)

    assert not fleet.publish().is_duplicate


@pytest.mark.parametrize("fleet", [LIFETIME], indirect=True)
def test_a_copy_of_a_run_that_has_succeeded_leaves_the_reservation_of_its_retry(fleet):
    machine = ScopeMachine(fleet)
    machine.publish_what_somebody_waits_for()
    machine.start(0)
    machine.retry(0, countdown=1, is_thrown=False)
    machine.redeliver(0)
    machine.end(0, is_failure=False)

    machine.start_what_came_last()

    assert fleet.publish().is_duplicate


def test_no_call_is_dropped_in_vain_or_runs_twice_under_random_events(fleet):
    run_state_machine_as_test(
        lambda: ScopeMachine(fleet),
        settings=settings(
            max_examples=min(settings().max_examples // 4, MOST_EXAMPLES),
            stateful_step_count=40,
            suppress_health_check=list(HealthCheck),
        ),
    )
