"""Whatever happens to published runs, in whatever order: what is reserved is what should be.

A state machine over publish, start, end, retry, revoke, expiry, crash, redelivery and purge, whose
model says who has the lock and the reservation, and until when; after each step Redis says the
same. What the model leaves open is who goes first of those that stand in line (test_line.py).
"""

from __future__ import annotations

import math
import sys
from dataclasses import dataclass

import pytest
from celery import uuid
from celery.worker import state as worker_state
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)
from kombu.exceptions import SerializerNotInstalled

from support.contract.scope_fleet import (
    LOCK_TTL,
    RESERVATION_TTL,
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

countdowns = st.integers(0, 3)
#: Which of those that there are.
any_of_them = st.integers(0, 9)


@dataclass
class Slot:
    """The lock, or the reservation beside it, as the model has it.

    Attributes:
        task_id: Whose it is.
        until: The tick at which it is over unless something is done.
        run: Which execution has it; ``None``: it is kept for one that is to come.
        kept_for: Ticks that it is to be kept once that one gives it back.
        is_new: Whether no run of that task id has had it yet.
    """

    task_id: str
    until: int
    run: Run | None = None
    kept_for: int = 0
    is_new: bool = False


class ScopeMachine(RuleBasedStateMachine):
    """One call, and all that becomes of it.

    Args:
        fleet: Where; begun afresh.
    """

    def __init__(self, fleet: Fleet) -> None:
        super().__init__()
        fleet.start_afresh()
        self.fleet = fleet
        self.is_lifetime = fleet.task.lock_scope == LIFETIME
        self.queue: list[Delivery] = []
        self.runs: list[Run] = []
        #: Not acknowledged, by a worker that is gone.
        self.unacknowledged: list[Delivery] = []
        self.lock: Slot | None = None
        #: Beside the lock; always ``None`` where that is what is reserved.
        self.waiting: Slot | None = None
        #: The call's own key, which is reserved if the other one is taken.
        self.own: Slot | None = None
        #: Task id → the tick until which it had a reservation that an older call has taken.
        self.displaced: dict[str, int] = {}

    # publishing ----------------------------------------------------------------------------------

    @precondition(lambda self: not self._is_covered())
    @rule(countdown=countdowns, expires=st.none() | st.integers(1, 8))
    def publish(self, countdown, expires):
        self._publish(countdown, expires)

    def _publish(self, countdown, expires):
        in_line = self.fleet.is_anybody_in_line()
        is_leaving = self._is_leaving()
        result = self.fleet.publish(
            countdown=countdown * TICK, expires=None if expires is None else expires * TICK
        )
        published = self.fleet.published()
        if self.is_lifetime and in_line and result.is_duplicate:
            # Whoever is due in the line goes before.
            assert self.lock is None
            assert not published
        else:
            assert not result.is_duplicate
            assert [delivery.task_id for delivery in published] == [result.id]
            assert published[0].is_reserved is not is_leaving
            self.queue += published
            assert published[0].has_own_key is is_leaving
            life = min(countdown + RESERVATION_TTL, expires or math.inf)
            if is_leaving:
                self.own = Slot(result.id, self.fleet.now + life)
            else:
                self._reserve(result.id, life)

    @rule()
    def publish_what_somebody_waits_for(self):
        """A call that is published whatever is reserved, and finds the lock when it starts."""
        task_id = uuid()
        assert not self.fleet.publish(task_id=task_id).is_duplicate
        [delivery] = self.fleet.published()
        assert delivery.task_id == task_id
        assert not delivery.is_reserved
        self.queue.append(delivery)

    @precondition(lambda self: not self._is_covered() and not self.fleet.is_anybody_in_line())
    @rule()
    def fail_to_publish(self):
        with pytest.raises(SerializerNotInstalled):
            self.fleet.publish(serializer="there is none such")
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

    @precondition(lambda self: not self._is_covered())
    @rule()
    def publish_and_start(self):
        self._publish(0, None)
        if self._due():
            self._start(self._take(self._due(), -1))

    def _start(self, delivery):
        run = Run(delivery, self.fleet.request(delivery))
        in_line = self.fleet.is_anybody_in_line()
        has_succeeded = self.fleet.has_succeeded(run)
        has_begun = run.begins()
        published = self.fleet.published()
        if self._is_void(delivery) or (delivery.is_known_as_redelivered and has_succeeded):
            assert not has_begun
            assert not published
            self._cancel(delivery, ends_the_run=self._is_void(delivery))
        elif self._has_successor(delivery):
            assert not has_begun
            assert not published
        elif has_begun:
            self._take_reservation(delivery)
            assert self.lock is None or self._is_kept_for(self.lock, run.task_id)
            assert not published
            self._take_lock(run)
        else:
            self._take_reservation(delivery)
            assert self.lock is not None or in_line
            assert not self._is_kept_for(self.lock, run.task_id)
            self._refused(delivery, published)

    @precondition(lambda self: self._due())
    @rule(which=any_of_them, how=st.sampled_from(["unknown", "terminated", "lost"]))
    def die_before_the_start(self, which, how):
        """Or come to a worker that does not know the task."""
        delivery = self._take(self._due(), which)
        if how == "unknown":
            self.fleet.throw_away(delivery)
            self._cancel(delivery, ends_the_run=False)
        else:
            request = self.fleet.request(delivery)
            is_released = self.fleet.report_death(request, is_lost=how == "lost")
            self._come_again(delivery, is_released)
        if how == "terminated":
            self._cancel(delivery)

    # ending --------------------------------------------------------------------------------------

    @precondition(lambda self: self.runs)
    @rule(which=any_of_them, is_failure=st.booleans())
    def end(self, which, is_failure):
        run = self._any_run(which)
        self._end(run, _fail if is_failure else _return)
        self._release_logged(run)

    @precondition(lambda self: self.runs)
    @rule(which=any_of_them, countdown=countdowns, is_thrown=st.booleans())
    def retry(self, which, countdown, is_thrown):
        run = self._any_run(which)

        def order(task):
            task.retry(countdown=countdown * TICK, throw=is_thrown)

        assert run.does(order) is not is_thrown
        published = self.fleet.published()
        assert [delivery.task_id for delivery in published] == [run.task_id]
        self.queue += published
        self._reserve_retry(run, countdown + RESERVATION_TTL)
        assert published[0].is_reserved is self.is_lifetime
        if is_thrown:
            self.runs.remove(run)
            self._release_logged(run)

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
            return
        has_succeeded = self.fleet.has_succeeded(run)
        is_released = self.fleet.report_death(run.request, is_lost=how == "lost")
        self._come_again(run.delivery, is_released)
        if self._has_lock(run):
            if how == "lost" and self.is_lifetime and not has_succeeded:
                self.lock.kept_for = RESERVATION_TTL
            self._release_logged(run)
        elif how == "terminated":
            self._cancel(run.delivery)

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
        self._come_again(delivery, True)

    @precondition(lambda self: self.queue)
    @rule(which=any_of_them, is_purged=st.booleans())
    def lose_or_revoke(self, which, is_purged):
        delivery = self.queue[which % len(self.queue)]
        if is_purged:
            self.queue.remove(delivery)
        else:
            worker_state.revoked.add(delivery.task_id)

    @rule(ticks=st.integers(1, 4))
    def let_time_pass(self, ticks):
        for _ in range(ticks):
            self._pass_tick()

    # what always holds ---------------------------------------------------------------------------

    @invariant()
    def redis_says_the_same(self):
        self._check_slot(self.fleet.lock_key, self.lock)
        self._check_slot(self.fleet.own_key, self.own)
        if not self.is_lifetime:
            self._check_slot(self.fleet.reserved_key, self.waiting)

    @invariant()
    def what_is_covered_is_not_published(self):
        if self._is_covered():
            # One that may expire itself, because what covers it may.
            self._is_a_duplicate(self.fleet.publish(expires=3600), self.fleet.published())

    def teardown(self):
        has_failed = sys.exc_info()[0] is not None
        for run in list(self.runs):
            self._end(run, _return)
            self._release_logged(run)
        if not has_failed:
            self._check_that_nothing_is_left()

    def _check_that_nothing_is_left(self):
        for delivery in self.queue:
            worker_state.revoked.add(delivery.task_id)
            Run(delivery, self.fleet.request(delivery)).begins()
            self._cancel(delivery)
        self.redis_says_the_same()
        for _ in range(LONGEST_LIFE):
            self._pass_tick()
        # Marks go by the broker's time, which does not pass here.
        left = [key for key in self.fleet.client.scan_iter() if "}:done:" not in key]
        assert [key for key in left if not key.endswith(":fencing")] == []

    # the model -----------------------------------------------------------------------------------

    def _is_covered(self):
        return self._covering() is not None

    def _covering(self):
        slot = self.lock if self.is_lifetime else self.waiting
        return slot if slot and not self._is_leaving() else self.own

    def _has_successor(self, delivery):
        """Whether a call that may be skipped has lost its own key to an equal call."""
        may_be_skipped = self.is_lifetime and not delivery.is_known_as_redelivered
        is_anothers = self.own and self.own.task_id != delivery.task_id
        return may_be_skipped and delivery.is_promised and delivery.has_own_key and is_anothers

    def _take_reservation(self, delivery):
        """A call that was reserved does not give way to one that is only queued."""
        is_anothers = self.lock and self.lock.is_new and self.lock.task_id != delivery.task_id
        is_on_time = self.displaced.get(delivery.task_id, 0) > self.fleet.now
        if is_anothers and not is_on_time and (delivery.is_reserved or delivery.has_own_key):
            self.displaced[self.lock.task_id] = self.lock.until
            self.lock = None

    def _free_own_key(self, delivery):
        if delivery.has_own_key and self._is_kept_for(self.own, delivery.task_id):
            self.own = None

    def _is_leaving(self):
        """Whether the lock's holder is silent, or its result is there: then a call counts (R5)."""
        has_begun = self.is_lifetime and self.lock is not None and self.lock.run is not None
        return has_begun and (self._is_silent() or self.fleet.has_body_ended(self.lock.task_id))

    def _is_silent(self):
        has_begun = self.lock is not None and self.lock.run is not None
        return has_begun and self.lock.until < self.fleet.now + LOCK_TTL

    def _is_a_duplicate(self, result, published):
        assert published == []
        assert result.is_duplicate
        assert result.id == result.holder.task_id
        may_be_in_line = self.is_lifetime and not self.lock and self.fleet.is_anybody_in_line()
        assert result.id == self._covering().task_id or may_be_in_line

    def _is_kept_for(self, slot, task_id):
        return slot is not None and slot.run is None and slot.task_id == task_id

    def _has_lock(self, run):
        return self.lock is not None and self.lock.run is run

    def _is_void(self, delivery):
        is_over = delivery.expires_at is not None and delivery.expires_at <= self.fleet.now
        return is_over or delivery.task_id in worker_state.revoked

    def _reserve(self, task_id, ticks):
        slot = Slot(task_id, self.fleet.now + ticks, is_new=True)
        if self.is_lifetime:
            self.lock = slot
        else:
            self.waiting = slot

    def _reserve_retry(self, run, ticks):
        if self.is_lifetime and self._has_lock(run):
            self.lock.kept_for = ticks

    def _take_lock(self, run):
        self.lock = Slot(run.task_id, self.fleet.now + LOCK_TTL, run)
        self.runs.append(run)
        self._free_own_key(run.delivery)
        if run.delivery.is_reserved and self._is_kept_for(self.waiting, run.task_id):
            self.waiting = None

    def _refused(self, delivery, published):
        task_id = delivery.task_id
        is_with_itself = self.lock is not None and self.lock.task_id == task_id
        may_be_skipped = self.is_lifetime and not delivery.is_promised and not is_with_itself
        if may_be_skipped and self._is_silent() and published:
            if not delivery.is_reserved:  # it covers the equal calls now
                life = min(RESERVATION_TTL, (delivery.expires_at or math.inf) - self.fleet.now)
                self.own = Slot(task_id, self.fleet.now + life)
        elif may_be_skipped:
            assert not self._is_silent() or self.own.task_id != task_id
            assert published == []
            assert self.fleet.is_finished(task_id)
            self._free_own_key(delivery)
            return
        assert [delivery.task_id for delivery in published] == [task_id]
        assert published[0].is_reserved is delivery.is_reserved
        self.queue += published
        until = min(self.fleet.now + RESERVATION_TTL, delivery.expires_at or math.inf)
        if delivery.is_reserved and self._is_kept_for(self.waiting, task_id):
            self.waiting.until = until
        if delivery.has_own_key and self._is_kept_for(self.own, task_id) and not self.is_lifetime:
            self.own.until = until

    def _release_logged(self, run):
        if not self._has_lock(run):
            return
        kept_for = self.lock.kept_for
        self.lock = Slot(run.task_id, self.fleet.now + kept_for) if kept_for else None

    def _cancel(self, delivery, ends_the_run=True):
        """Free what was reserved for a message that is thrown away.

        If the run was revoked or has expired, so will its copies and retries be. A worker that
        knows the task then also frees what is kept for that id, in its queue or for a lifetime.
        """
        self._free_own_key(delivery)
        is_kept = ends_the_run and (delivery.stands_in_line or self.is_lifetime)
        is_lock_cancelled = is_kept or (self.is_lifetime and delivery.is_reserved)
        if is_lock_cancelled and self._is_kept_for(self.lock, delivery.task_id):
            self.lock = None
        if delivery.is_reserved and self._is_kept_for(self.waiting, delivery.task_id):
            self.waiting = None

    def _pass_tick(self):
        renewed = [run for run in self.runs if run.is_renewed]
        self.fleet.pass_tick(renewed)
        self.lock, self.waiting = self._unless_over(self.lock), self._unless_over(self.waiting)
        self.own = self._unless_over(self.own)
        if self.lock is not None and self.lock.run in renewed:
            self.lock.until = self.fleet.now + LOCK_TTL

    def _unless_over(self, slot):
        return slot if slot is not None and slot.until > self.fleet.now else None

    # means ---------------------------------------------------------------------------------------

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

    def _come_again(self, delivery, is_redelivered):
        if is_redelivered:
            again = Delivery(delivery.message, self.fleet.now, delivery.expires_at, True)
            self.queue.append(again)

    def _check_slot(self, key, slot):
        owner_token, task_id = self.fleet.client.hmget(key, "owner_token", "task_id")
        if slot is None:
            assert task_id is None, f"{key} should be free"
            return
        assert task_id == slot.task_id
        assert owner_token == (slot.run.owner_token if slot.run else "")
        left = (slot.until - self.fleet.now) * TICK
        assert left - TICK / 2 < self.fleet.client.pttl(key) / 1000 <= left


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

    machine.redis_says_the_same()
    assert fleet.publish().is_duplicate


def test_reservations_match_the_model_under_random_events(fleet):
    run_state_machine_as_test(
        lambda: ScopeMachine(fleet),
        settings=settings(
            max_examples=min(settings().max_examples // 4, MOST_EXAMPLES),
            stateful_step_count=40,
            suppress_health_check=list(HealthCheck),
        ),
    )
