"""A call is dropped only if another does all its work, and gets no other call's result (R16).

The store's clock stands still, so a holder falls silent only if a test lets time pass.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import datetime, timedelta, timezone
from itertools import product
from threading import Event
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest
from celery import chain, chord, group

from celery_singleton_lock import DuplicateTaskError, LockHeldError, SingletonTask, locks
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.locking.stores.base import Parked, ParkedRun
from celery_singleton_lock.publishing import revoked
from celery_singleton_lock.worker.revoke_record import RevokeRecord
from celery_singleton_lock.worker.waiting.overflow import has_waiting_tasks
from support.contract.both_stores import clock, store_and_clock
from support.contract.both_stores import store_by_stopped_clock as store
from support.contract.box_office import BoxOffice
from support.contract.scope_fleet import dies
from support.waiting import DEADLINE

__all__ = ["clock", "store", "store_and_clock"]

CALL = "gig", "Bob's"
DEFAULT = {"on_conflict": None, "lock_args": ("event", "order")}
SCOPES = ["one_running", "one_queued_one_running", "one_in_total", "workflow"]
#: The scopes in which a running call covers an equal one.
SKIPPING_SCOPES = ["one_running", "one_in_total"]


class Office(BoxOffice):
    """Also has ``refund``, which shares the locks of ``buy``, and the plain task ``mail``.

    Attributes:
        done: The name of each task whose body has ended, and each address that has got a mail.
        is_failing: Whether the next body of ``buy`` raises an error.
    """

    def __init__(self, store, clock, **options):
        super().__init__(store, **DEFAULT | options)
        self.clock, self.options = clock, DEFAULT | options
        self.done, self.is_failing = [], False
        self.refund = self.define("refund", **self.options)
        self.mail = self.app.task(name="mail", shared=False, lazy=False)(self._mail())

    def _mail(self):
        def mail(to):
            self.done.append(to)

        return mail

    def define(self, name, **options):
        task = super().define(name, **options)
        body = task.run

        def run(event, order):
            body(event, order)
            self.done.append(name)
            if self.is_failing and name == "buy":
                raise KeyError("on purpose")
            return f"{name} {order}"

        task.run = run
        return task

    def deliver(self):
        """Deliver each message that is in the queue once."""
        for _ in range(self.queued()):
            self.clock.advance(0.001)  # or two calls would have come at the same time
            self.run()

    @contextmanager
    def running(self, call):
        """Send this signature, and have it hold its lock in the block."""
        has_begun, may_end = Event(), Event()
        self.script = [lambda _: has_begun.set() or may_end.wait(DEADLINE)]
        result = call.delay()
        with ThreadPoolExecutor(1) as slot:
            slot.submit(self.run, self.take())
            try:
                assert has_begun.wait(DEADLINE)
                yield result
            finally:
                may_end.set()

    @contextmanager
    def manual_lock(self):
        """Hold the lock in another thread, because it is re-entrant in this one."""
        lock = self.buy.lock(*CALL)
        with ThreadPoolExecutor(1) as thread:
            thread.submit(lock.__enter__).result()
            yield
            thread.submit(lock.__exit__, None, None, None).result()

    @contextmanager
    def dead_run(self):
        """An equal call was killed with its worker. Its lock expires after the block."""
        self.script = [dies]
        self.buy.delay(*CALL)
        with patch.object(AppLocks, "start_renewing"):
            self.run_in_other_slot()
        self.clock.advance(3.0)
        yield
        self.clock.advance(self.buy.lock_ttl)

    @contextmanager
    def terminated_run(self, by_this_process=True):
        """An equal call has been terminated, and cleans up during the block."""
        with self.running(self.buy.si(*CALL)) as result:
            if by_this_process:
                result.revoke(terminate=True)
            else:
                self.clock.advance(0.1)
                record = RevokeRecord(SimpleNamespace(app=self.app, timer=Mock()), False)
                record.add([revoked.terminated_entry(result.id)])
            yield
        self.done.clear()


@pytest.fixture(autouse=True)
def no_earlier_revokes(monkeypatch):
    monkeypatch.setattr(revoked, "_sent", revoked._Sent())
    monkeypatch.setattr(revoked, "READ_AGAIN_AFTER", 0.0)


@pytest.fixture
def new_office(store, clock):
    offices = []
    yield lambda **options: offices.append(Office(store, clock, **options)) or offices[-1]
    for office in offices:
        office.close()


@contextmanager
def other_arguments(office):
    """By default, only another task can have the lock for other arguments."""
    with office.running(office.rebook.si("gig", "Ann's")):
        yield


HOLDERS = {
    "an equal call": lambda office: office.running(office.buy.si(*CALL)),
    "another task": lambda office: office.running(office.refund.si(*CALL)),
    "other arguments": other_arguments,
    "a manual lock": Office.manual_lock,
    "a dead run": Office.dead_run,
    "a terminated run": Office.terminated_run,
    "a run that another process has terminated": lambda office: office.terminated_run(False),
}
#: What waits for a call → the call with that, given the signature of a mail.
FOLLOW_UPS = {
    "nothing": lambda call, mail: call,
    "a link": lambda call, mail: call.set(link=mail),
    "an errback": lambda call, mail: call.set(link_error=mail),
    "a chain": lambda call, mail: call | mail,
    "a chord": lambda call, mail: chord([call], mail),
}


# --- the table ---


@pytest.mark.parametrize("scope", SCOPES)
@pytest.mark.parametrize("follow_up", FOLLOW_UPS)
@pytest.mark.parametrize("holder", HOLDERS)
def test_by_default_the_work_of_a_call_is_done(new_office, holder, follow_up, scope):
    office = new_office(lock_scope=scope)
    office.rebook = office.define("rebook", lock_args=lambda event, order: CALL)

    with HOLDERS[holder](office):
        office.is_failing = follow_up == "an errback"
        FOLLOW_UPS[follow_up](office.buy.si(*CALL), office.mail.si("Bob")).delay()
        office.deliver()
        assert office.done == []
    office.run_all()

    is_covered = (holder, follow_up) == ("an equal call", "nothing")
    is_skipped = is_covered and scope != "one_queued_one_running"
    runs_of_holder = 1 if holder == "an equal call" else 0
    assert office.done.count("buy") == runs_of_holder + (0 if is_skipped else 1)
    assert office.done.count("Bob") == (0 if follow_up == "nothing" else 1)
    assert list(locks(office.app)) == []


POLICIES_BY_SCOPE = [
    *product(["skip", "fail", "wait", "join", lambda _: "skip"], SKIPPING_SCOPES),
    ("rerun", "one_running"),
    ("wait", "one_queued_one_running"),
]


@pytest.mark.parametrize(("policy", "scope"), POLICIES_BY_SCOPE)
@pytest.mark.parametrize("holder", [name for name in HOLDERS if name != "an equal call"])
def test_with_any_policy_a_caller_gets_no_other_calls_result(new_office, holder, policy, scope):
    office = new_office(lock_scope=scope, on_conflict=policy, lock_args="event")
    office.rebook = office.buy

    with HOLDERS[holder](office):
        try:
            result = office.buy.delay(*CALL)
        except DuplicateTaskError:
            assert (policy, scope) == ("fail", "one_in_total")
            assert "run" not in holder
            return
        office.deliver()
    office.run_all()

    outcome = result.get(propagate=False)
    may_be_dropped = policy in ("skip", "fail") or callable(policy)
    if may_be_dropped and "run" not in holder:
        assert isinstance(outcome, LockHeldError)
    else:
        assert outcome == "buy Bob's"


@pytest.mark.parametrize("is_ignored", [False, True])
def test_a_call_that_is_dropped_for_a_different_one_stays_out_of_the_queue(new_office, is_ignored):
    office = new_office(lock_scope="one_in_total", on_conflict="skip", lock_args="event")
    first = office.buy.delay("gig", "Ann's")

    second = office.buy.apply_async(CALL, ignore_result=is_ignored)

    assert (office.queued(), second.is_duplicate, second.holder.task_id) == (1, True, first.id)
    assert second.id != first.id
    stored = office.app.AsyncResult(second.id)
    assert stored.state == ("PENDING" if is_ignored else "REVOKED")
    if is_ignored:
        assert second.get() is None
    else:
        assert stored.result.task_id == first.id


# --- of equal calls, one is enough ---


@pytest.mark.parametrize("scope", SKIPPING_SCOPES)
@pytest.mark.parametrize("policy", [None, "skip", "fail"])
@pytest.mark.parametrize("holder", ["a dead run", "a run that another process has terminated"])
def test_of_the_equal_calls_behind_a_holder_that_is_gone_one_runs(
    new_office, holder, policy, scope
):
    office = new_office(lock_scope=scope, on_conflict=policy)

    with HOLDERS[holder](office):
        for number in range(5):
            office.buy.apply_async(CALL, task_id=f"{holder} {policy} {scope} {number}")
        office.deliver()
        assert office.queued() == 1
    office.run_all()

    assert office.done == ["buy"]


@pytest.mark.parametrize("scope", SKIPPING_SCOPES)
@pytest.mark.parametrize("follow_up", ["nothing", "a link", "an errback", "a chain"])
@pytest.mark.parametrize("holder", ["another task", "a manual lock", "a terminated run"])
def test_of_equal_ticks_only_one_waits(new_office, holder, follow_up, scope):
    office = new_office(lock_scope=scope)

    with HOLDERS[holder](office):
        for _ in range(5):
            FOLLOW_UPS[follow_up](office.buy.si(*CALL), office.mail.si("Bob")).delay()
            office.deliver()
        assert office.queued() == 1
    office.run_all()

    assert office.done.count("buy") == 1


@pytest.mark.parametrize(("silent_for", "waits"), [(2.0, False), (3.0, True)])
@pytest.mark.parametrize("limit", [1, 2])
def test_a_holder_counts_as_alive_until_it_has_missed_two_renewals(
    new_office, limit, silent_for, waits
):
    office = new_office(lock_limit=limit)
    office.script = [dies] * limit
    for _ in range(limit):
        office.buy.delay(*CALL)
        with patch.object(AppLocks, "start_renewing"):
            office.run_in_other_slot()
    office.clock.advance(silent_for)

    office.buy.delay(*CALL)
    office.deliver()

    assert office.queued() == waits


@pytest.mark.parametrize("options", [{}, {"lock_scope": "one_in_total"}])
def test_a_call_runs_after_a_holder_that_was_only_frozen(new_office, store, options):
    office = new_office(**options)
    with (
        patch.object(AppLocks.of(office.app)._renewer, "add") as renewing,
        office.running(office.buy.si(*CALL)),
    ):
        office.clock.advance(28.0)
        result = office.buy.delay(*CALL)
        office.deliver()
        assert store.renew_many([renewing.call_args.args[0].claim]) == [True]
        office.deliver()
        assert (office.ran, result.state) == (["Bob's"], "PENDING")
    office.run_all()

    assert result.get() == "buy Bob's"


def test_a_repeat_of_a_dead_order_is_sent_once(new_office):
    office = new_office(lock_idempotency_key="order")

    with office.dead_run():
        results = [office.buy.delay(*CALL) for _ in range(3)]
        office.deliver()
    office.run_all()

    assert [result.get() for result in results] == ["buy Bob's"] * 3
    assert office.done == ["buy"]


def test_a_lock_that_was_restored_still_covers_equal_calls(new_office, store):
    office = new_office()
    with (
        patch.object(AppLocks.of(office.app)._renewer, "add") as renewing,
        office.running(office.buy.si(*CALL)),
    ):
        lease = renewing.call_args.args[0]
        store.force_release(lease.key, store.holder(lease.key))
        lease._epoch = "before a loss of data"
        assert lease.restore()

        result = office.buy.delay(*CALL)
        office.deliver()

    assert result.state == "REVOKED"


# --- only the newest call covers another ---


@pytest.mark.parametrize("scope", SKIPPING_SCOPES)
@pytest.mark.parametrize("delivers_at_once", [False, True])
@pytest.mark.parametrize("policy_of_other", [None, "wait"])
def test_the_last_call_runs_last(new_office, scope, delivers_at_once, policy_of_other):
    office = new_office(lock_scope=scope)
    if policy_of_other:
        office.refund = office.define("cancel", **DEFAULT | {"on_conflict": policy_of_other})
    if scope == "one_in_total" and policy_of_other and not delivers_at_once:
        pytest.skip("delay() cannot see a queued call of a task that reserves nothing")

    for event, tasks in enumerate(product([office.buy, office.refund], repeat=4)):
        with office.running(office.buy.si(event, 0)):
            for task in tasks:
                task.delay(event, 0)
                office.clock.advance(0.001)
                if delivers_at_once:
                    office.deliver()
            office.deliver()
            waiting = sorted(
                (office.take() for _ in range(office.queued())),
                key=lambda message: message.headers["singleton_waiting"][4],  # its place in line
            )
        for message in waiting:
            office.run(message)

        names = ["buy", *(task.name for task in tasks)]
        kept = [
            name
            for before, name in zip([None, *names], names, strict=False)
            if name != before or name == "cancel"
        ]
        assert (office.done, office.queued()) == (kept, 0)
        office.done.clear()


def test_a_call_that_has_come_just_before_counts_although_the_store_does_not_know_it(new_office):
    office = new_office()
    parking = Mock(**{"on_arrival.side_effect": [(number, False) for number in (1, 2, 3)]})

    with (
        patch("celery_singleton_lock.worker.request.get_parking", return_value=parking),
        office.running(office.buy.si(*CALL)),
    ):
        office.refund.delay(*CALL)
        last = office.buy.delay(*CALL)
        requests = [office.hands.request(office.take()) for _ in range(2)]
        for request in reversed(requests):  # the second process is quicker
            request.execute()

    assert (last.state, office.queued()) == ("PENDING", 2)


@pytest.mark.parametrize("last_call", ["", "an equal one"])
def test_the_end_of_a_long_line_in_another_worker_counts(new_office, store, last_call):
    office = new_office()
    digest = office.buy._singleton_options.call_digest(CALL, {})
    with office.manual_lock():
        office.buy.delay(*CALL)
        office.run()
        office.take()
        now = store.holder(office.buy.lock(*CALL).key).since * 1_000_000
        early = [ParkedRun(number, f"token-{number}", f"id {number}") for number in range(1, 11)]
        last = ParkedRun(int(now) + 10**9, "token-last", "the last", last_call and digest)
        store.park([Parked(office.buy.lock(*CALL).key, "box", "w", 7, early, in_all=99, last=last)])

        result = office.buy.delay(*CALL)
        office.run()

    assert result.state == ("REVOKED" if last_call else "PENDING")


def in_seconds(seconds):
    return datetime.now(timezone.utc) + timedelta(seconds=seconds)


@pytest.mark.parametrize(
    ("mishap", "is_covered"),
    [("none", True), ("revoked", False), ("lost", False), ("may expire", False)],
)
def test_a_waiting_call_covers_nothing_if_it_may_never_run(new_office, mishap, is_covered):
    office = new_office(lock_ttl=3600)
    with office.manual_lock():
        first = office.buy.apply_async(CALL, expires=600 if mishap == "may expire" else None)
        office.run()
        office.take()
        if mishap == "revoked":
            first.revoke()
        if mishap == "lost":
            office.clock.advance(120.0)

        second = office.buy.delay(*CALL)
        office.run()

    assert second.state == ("REVOKED" if is_covered else "PENDING")


@pytest.mark.parametrize(
    ("first", "second", "survivor"), [(None, 5, 0), (60, 5, 0), (5, 60, 1), (5, None, 1)]
)
def test_in_a_pause_the_equal_call_that_lasts_longer_runs(new_office, first, second, survivor):
    office = new_office()
    key = office.buy.lock(*CALL).key
    locks(office.app).pause(key, 600)
    results = []
    for seconds in (first, second):
        expires = seconds and in_seconds(seconds * 10)
        results.append(office.buy.apply_async(CALL, expires=expires))
        office.deliver()
    locks(office.app).resume(key)
    office.run_all()

    assert [result.state == "SUCCESS" for result in results] == [survivor == 0, survivor == 1]


def test_in_a_pause_each_follow_up_waits_once(new_office):
    office = new_office()
    key = office.buy.lock(*CALL).key
    locks(office.app).pause(key, 600)
    for to in "Ann", "Ann", "Bob", "Bob":
        (office.buy.si(*CALL) | office.mail.si(to)).delay()
        office.deliver()
    locks(office.app).resume(key)
    office.run_all()

    assert sorted(office.done) == ["Ann", "Bob", "buy", "buy"]


def test_lock_wait_timeout_ends_the_wait(new_office):
    office = new_office(lock_wait_timeout=1e-6)
    with office.manual_lock():
        result = office.buy.delay(*CALL)
        office.run_all()

    assert isinstance(result.result, LockHeldError)
    assert result.state == "FAILURE"
    assert list(locks(office.app)) == []


# --- follow-ups ---

#: Shapes of a canvas that begins with ``call``, given a function that makes a mail's signature.
SHAPES = {
    "a long chain": lambda call, mail: chain(call, *(mail() for _ in range(20))),
    "a link with a link": lambda call, mail: call.set(link=mail().set(link=mail())),
    "a chain with an errback": lambda call, mail: (call | mail()).on_error(mail()),
    "a group after it": lambda call, mail: call | group(mail(), mail()),
    "a chord after it": lambda call, mail: call | chord([mail(), mail() | mail()], mail()),
    "two chords": lambda call, mail: call | group(mail(), mail()) | group(mail(), mail()) | mail(),
    "a signature as an argument": lambda call, mail: call | mail().replace(args=[frozen(mail())]),
}


def frozen(step):
    step.freeze()
    return step


@pytest.mark.by_version
@pytest.mark.parametrize("protocol", [1, 2])
@pytest.mark.parametrize("to", ["Ann", "Bob"])
@pytest.mark.parametrize("shape", SHAPES)
def test_a_follow_up_is_compared_at_any_depth_without_its_ids(new_office, shape, to, protocol):
    office = new_office()
    office.app.conf.task_protocol = protocol
    del office.app.amqp

    def canvas(last_address):
        mails = []
        SHAPES[shape](office.buy.si(*CALL), lambda: mails.append(0) or office.mail.si("Ann"))
        addresses = iter(["Ann"] * (len(mails) - 1) + [last_address])
        return SHAPES[shape](office.buy.si(*CALL), lambda: office.mail.si(next(addresses)))

    with office.running(canvas("Ann")):
        canvas(to).delay()
        office.run()
        assert office.queued() == (0 if to == "Ann" else 1)


MEMBERS = {
    "a member": lambda call, mail: chord([call], mail()),
    "a step of a member": lambda call, mail: chord([call | mail()], mail()),
    "a step before a chord in a member": lambda call, mail: chord(
        [call | chord([mail(), mail()], mail())], mail()
    ),
    "a member of a group in a chain": lambda call, mail: group([call, call.clone()]) | mail(),
}


@pytest.mark.by_version
@pytest.mark.parametrize("shape", MEMBERS)
def test_no_part_of_a_chord_is_skipped_even_for_an_equal_chord(new_office, shape):
    office = new_office()

    def canvas():
        return MEMBERS[shape](office.buy.si(*CALL), lambda: office.mail.si("Bob"))

    with office.running(canvas()):
        canvas().delay()
        queued = office.queued()
        office.deliver()
        assert office.queued() == queued


def test_a_member_of_a_plain_group_is_an_ordinary_call(new_office):
    office = new_office()
    with office.running(office.buy.si(*CALL) | office.mail.si("Ann")):
        results = group(office.buy.si(*CALL) for _ in range(3)).delay()
        office.deliver()

    assert [result.state for result in results] == ["REVOKED"] * 3


def test_an_argument_that_is_called_task_id_is_compared(new_office):
    office = new_office()
    with office.running(office.buy.si(*CALL) | office.mail.si({"task_id": 1})):
        (office.buy.si(*CALL) | office.mail.si({"task_id": 2})).delay()
        office.deliver()
        assert office.queued() == 1


@pytest.mark.parametrize("is_step", [False, True])
def test_an_eager_step_of_a_chain_waits_too(new_office, is_step):
    office = new_office()
    office.app.conf.singleton_longest_wait = 0
    call = office.buy.si(*CALL)

    with office.running(call.clone()), pytest.raises(LockHeldError) as raised:
        (call | office.mail.si("Bob") if is_step else call).apply().get()

    assert isinstance(raised.value, DuplicateTaskError) is not is_step


# --- costs ---


def test_a_free_lock_takes_two_round_trips_and_a_duplicate_one(new_office, monkeypatch):
    monkeypatch.setattr(revoked, "READ_AGAIN_AFTER", 3600.0)
    office = new_office()
    (office.buy.si(*CALL) | office.mail.si("Bob")).delay()
    with office.counting() as for_free_lock:
        office.run_all()

    with (
        patch.object(AppLocks.of(office.app)._renewer, "add"),
        office.running(office.buy.si(*CALL)),
        office.counting() as for_storm,
    ):
        for _ in range(20):
            office.buy.delay(*CALL)
        office.deliver()

    assert for_free_lock == ["acquire", "release"]
    assert sorted(for_storm) == ["acquire"] * 20 + ["run_operations"]  # one read of the revokes


@pytest.mark.parametrize(("lock_name", "has_backlogs"), [(None, False), ("syncs", True)])
def test_only_a_task_with_a_lock_name_gets_backlogs(new_office, lock_name, has_backlogs):
    office = new_office(on_conflict="skip")

    @office.app.task(base=SingletonTask, lock_name=lock_name, shared=False)
    def sync():
        pass

    assert has_waiting_tasks(office.app) is has_backlogs


# --- stamps and autoretry_for ---


@pytest.mark.parametrize("scope", ["one_in_total", "one_queued_one_running"])
def test_a_queued_call_with_stamps_covers_nothing(new_office, scope):
    office = new_office(lock_scope=scope)
    stamped = office.buy.si(*CALL)
    stamped.stamp(batch="monday")
    stamped.delay()

    assert not office.buy.delay(*CALL).is_duplicate


def test_after_a_terminate_by_stamp_the_worker_decides(new_office):
    office = new_office(lock_scope="one_in_total")
    with office.running(office.buy.si(*CALL)):
        office.app.control.revoke_by_stamped_headers({"batch": "monday"}, terminate=True)

        assert not office.buy.delay(*CALL).is_duplicate


@pytest.mark.by_version
@pytest.mark.parametrize(
    ("options", "state"),
    [
        ({"autoretry_for": (LockHeldError,)}, "SUCCESS"),
        ({"autoretry_for": [LockHeldError], "retry_backoff": True}, "SUCCESS"),
        (
            {"autoretry_for": (LockHeldError,), "on_conflict": "wait", "lock_wait_timeout": 1e-6},
            "SUCCESS",
        ),
        ({"autoretry_for": (LockHeldError,), "max_retries": 0}, "FAILURE"),
        ({"autoretry_for": (LockHeldError,), "dont_autoretry_for": (LockHeldError,)}, "FAILURE"),
        ({"autoretry_for": (Exception,)}, "FAILURE"),
    ],
)
def test_autoretry_for_retries_a_call_whose_lock_is_held(new_office, options, state):
    office = new_office(**{"on_conflict": "fail", **options})
    with office.manual_lock():
        result = (office.buy.si(*CALL) | office.mail.si("Bob")).delay()
        office.deliver()
        office.deliver()
    office.run_all()

    assert (result.parent.state, result.state) == (state, state)
    assert office.done == (["buy", "Bob"] if state == "SUCCESS" else [])
