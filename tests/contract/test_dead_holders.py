"""The commands take a holder for dead just when the scripts do. Only ``release`` waits longer."""

from __future__ import annotations

import json
from types import SimpleNamespace

import pytest

from celery_singleton_lock import SingletonTask, locks
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.inspection import liveness
from celery_singleton_lock.inspection.queues import Queues
from celery_singleton_lock.locking.renewal import LONGEST_INTERVAL, RENEW_AFTER
from celery_singleton_lock.locking.stores.base import Claimant, LockRequest
from celery_singleton_lock.locking.stores.workflows import (
    Report,
    Workflow,
    execution_name,
    step_name,
)
from support.contract.both_stores import clock, store_and_clock
from support.reserving import reserve
from support.unit.cli_of_one_app import THERE, app, singleton_says

__all__ = ["app", "clock", "singleton_says", "store_and_clock"]

pytestmark = pytest.mark.quick

#: Those of which the scripts know whether they live. With a queued step, a workflow covers calls.
JUDGED_BY_SCRIPTS = ["a task", "a seat", "a manual lock", "a first run", "a step", "taken back"]
KINDS = [*JUDGED_BY_SCRIPTS, "a step before another", "a first run before a step"]


class Holding:
    """A holder of one of the ``KINDS``, whose worker does not answer."""

    def __init__(self, store, key, kind, ttl):
        self.key = key
        self._store = store
        self._ttl = ttl
        self._token = "2.secret" if kind == "a seat" else "secret"
        self._report = None
        self.interval = min(LONGEST_INTERVAL, ttl * RENEW_AFTER)
        is_workflow = kind not in ("a task", "a seat", "a manual lock")
        if is_workflow:
            self._token = "flow-secret"
        claimant = Claimant("" if kind == "a manual lock" else "holder", THERE, 7)
        holder = store.acquire(LockRequest(key, self._token, ttl, claimant)).holder
        if is_workflow and kind != "a first run":
            self._send_steps(kind, holder.fencing_token)

    def _send_steps(self, kind, fencing_token):
        flow = Workflow(self.key, self._token, "sync", "holder", fencing_token, 0, self._ttl, 9000)
        step, later = (step_name(f"message {n}", "load", f"step {n}") for n in (1, 2))
        published = [(step, 0.0), (later, 0.0)] if "before" in kind else [(step, 0.0)]
        if kind == "a first run before a step":
            self._report = Report(flow, "renew")
            self.interval = self._ttl * RENEW_AFTER
            self._store.report_steps([self._report._replace(published=published)])
            return
        self._store.report_steps([Report(flow, "leave", published=published)])
        if kind == "taken back":
            self.lose_data()
        self._report = Report(flow, "renew", execution_name("secret", THERE, step))
        self._store.report_steps([self._report._replace(event="start", step=step)])

    def lose_data(self):
        self._store.run_operation('-- KEYS  own\nredis.call("DEL", own)', self.key)

    def renew(self):
        if self._report:
            assert self._store.report_steps([self._report])[0].state == "held"
        else:
            assert self._store.renew(self.key, self._token, self._ttl)


@pytest.fixture
def hold(app, store_and_clock, monkeypatch):
    """Makes a holder. The app of the commands has a ttl of 30 s, whatever the holder has."""
    store, _ = store_and_clock
    store.is_shared_between_processes = True
    AppLocks.of(app).store = store
    monkeypatch.setattr(Queues, "count", lambda *_: 0)  # other tests share the broker in memory

    @app.task(base=SingletonTask, name="sync", shared=False)
    def sync():
        """Does nothing."""

    return lambda kind, ttl: Holding(store, sync.lock().key, kind, ttl)


@pytest.fixture(autouse=True)
def while_waiting(clock, monkeypatch):
    """A list of what happens each time that a command has slept.

    The commands go by the store's clock. Otherwise a workflow that is no older at their second look
    would seem to have reported meanwhile.
    """
    events = []

    def sleep(seconds):
        clock.advance(seconds)
        for event in events:
            event()

    monkeypatch.setattr(liveness, "time", SimpleNamespace(monotonic=clock, sleep=sleep))
    return events


@pytest.fixture(params=["remote control", "none"])
def _with_and_without_remote_control(app, request):
    app.conf.worker_enable_remote_control = request.param != "none"


@pytest.mark.usefixtures("_with_and_without_remote_control")
@pytest.mark.parametrize(("silent_for", "is_dead"), [(2.0, False), (3.0, True)])
@pytest.mark.parametrize("ttl", [5.0, 30.0, 3600.0])
@pytest.mark.parametrize("kind", JUDGED_BY_SCRIPTS)
def test_list_and_why_agree_with_the_scripts(
    app, hold, clock, singleton_says, kind, ttl, silent_for, is_dead
):
    key = hold(kind, ttl).key
    clock.advance(silent_for)

    listed = json.loads(singleton_says("list", "--state", "dead", "--json")[1])
    why = singleton_says("why", "sync")[1]

    assert (bool(listed), "appears to be dead" in why) == (is_dead, is_dead), why
    store, caller = AppLocks.of(app).store, Claimant("another", "web", 8)
    if kind == "a seat":
        assert store.acquire(LockRequest(key, "another's", ttl, caller)).is_silent == is_dead
    elif kind != "a manual lock":  # no call is dropped for that anyway
        assert reserve(store, key, caller, 60.0).is_silent == is_dead


@pytest.mark.parametrize("ttl", [1.0, 30.0, 3600.0])
@pytest.mark.parametrize("kind", KINDS)
def test_a_holder_is_not_dead_just_before_its_next_renewal(hold, clock, singleton_says, kind, ttl):
    clock.advance(hold(kind, ttl).interval)

    assert singleton_says("list", "--state", "dead", "--json")[1] == "[]\n"


@pytest.mark.usefixtures("_with_and_without_remote_control")
@pytest.mark.parametrize("ttl", [30.0, 90.0])
@pytest.mark.parametrize("kind", KINDS)
def test_release_spares_a_holder_that_was_frozen_for_less_than_half_its_ttl(
    app, hold, clock, while_waiting, singleton_says, kind, ttl
):
    holding = hold(kind, ttl)
    thaws_at = clock() + 0.47 * ttl
    while_waiting.append(lambda: clock() > thaws_at and holding.renew())
    clock.advance(0.43 * ttl)

    code, said = singleton_says("release", holding.key, "--yes")

    assert (code, len(locks(app).holders(holding.key))) == (1, 1), said


@pytest.mark.parametrize("dead_for", [13.0, 20.0])
@pytest.mark.parametrize("kind", KINDS)
def test_release_frees_a_dead_holder_after_half_its_ttl(
    app, hold, clock, singleton_says, kind, dead_for
):
    key, died_at = hold(kind, 30.0).key, clock()
    clock.advance(dead_for)

    code, said = singleton_says("release", key, "--yes")

    assert (code, locks(app).holders(key)) == (0, []), said
    assert clock() - died_at == pytest.approx(max(15.0, dead_for), abs=liveness.POLL_INTERVAL)
    assert ("Waiting" in said) == (dead_for < 15.0)


@pytest.mark.parametrize("part_of_interval", [0.0, 0.5, 0.99])
@pytest.mark.parametrize("ttl", [1.0, 1.5, 30.0, 3600.0])
def test_release_sees_a_renewal_at_any_point_of_its_cycle(
    hold, clock, while_waiting, singleton_says, ttl, part_of_interval
):
    holding = hold("a task", ttl)
    due_at = clock() + holding.interval
    while_waiting.append(lambda: clock() >= due_at and holding.renew())
    clock.advance(part_of_interval * holding.interval)

    assert "is renewing the lock" in singleton_says("release", holding.key, "--yes")[1]
