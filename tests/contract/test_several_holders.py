"""The verbs, for locks that several runs have at once, and for debounced calls."""

from __future__ import annotations

import json
import re

import pytest
from celery import states

from celery_singleton_lock import DuplicateTaskError, Holder, SingletonTask, locks
from celery_singleton_lock.inspection import liveness as alive
from celery_singleton_lock.locking.stores.base import Claimant, LockRequest, Place
from support.contract.both_stores import store_by_real_clock as store
from support.unit.cli_of_one_app import HERE, THERE, app, singleton_says, take

__all__ = ["app", "singleton_says", "store", "take"]


@pytest.fixture
def key(app):
    """A lock with three seats. The worker HERE runs all that it is asked about; THERE is silent."""

    @app.task(base=SingletonTask, name="sync", shared=False, lock_limit=3, on_conflict="wait")
    def sync(account):
        """Does nothing."""

    app.control.say["query_task"] = {HERE: lambda ids: dict.fromkeys(ids, ("active", {}))}
    return sync.lock(7).key


@pytest.fixture
def ask(store, key):
    """Has runs take a seat, or wait. "3.a" is run a with a limit of 3; "3.1" is code by hand."""

    def ask(owners, worker=HERE, ttl=600.0):
        for owner in owners.split():
            claimant = Claimant(owner.lstrip("0123456789."), worker, 7)
            store.acquire(LockRequest(key, owner, ttl, claimant, Place()))

    return ask


@pytest.fixture
def one_is_dead(ask, store, key):
    ask("3.first")
    ask("3.second", THERE)
    store.renew(key, "3.second", 200.0)  # as if that had been 400 s ago


def ids(app, key):
    return [holder.task_id for holder in locks(app).holders(key)]


def test_list_has_a_row_for_each_holder(singleton_says, one_is_dead):
    rows = [re.split("  +", line) for line in singleton_says("list")[1].splitlines()]

    assert [(*row[1:3], row[-1]) for row in rows] == [
        ("STATE", "TASK ID", "SEATS"),
        ("held", "first", "2 of 3"),
        ("dead", "second", "2 of 3"),
    ]


@pytest.mark.parametrize("words", [("--state", "dead"), ("--worker", THERE)])
def test_filters_find_a_holder_that_is_not_the_oldest(singleton_says, app, one_is_dead, words):
    app.control.say["active"] = {HERE: [{"id": "first", "args": "[7]", "kwargs": "{}"}]}

    (lock,) = json.loads(singleton_says("list", "--json", "--args", *words)[1])

    assert (lock["holder"]["task_id"], lock["is_alive"], lock["limit"]) == ("second", False, 3)
    holders = [(holder["is_alive"], holder["arguments"]) for holder in lock["holders"]]
    assert holders == [(True, "[7] {}"), (False, None)]
    assert "first" not in singleton_says("list", *words)[1]


@pytest.mark.parametrize("words", [("holder", "sync", "7"), ("why", "sync")])
def test_all_holders_are_listed_and_the_dead_one_is_marked(singleton_says, one_is_dead, words):
    said = singleton_says(*words)[1]

    assert re.search("(?s)2 of 3 seats.*task first.*task second.*not renewed its seat", said)
    assert said.count("dead") == 1


@pytest.mark.parametrize("typed", ["second", "sec"])
def test_why_finds_a_holder_that_is_not_the_oldest(singleton_says, app, one_is_dead, typed):
    app.control.say["query_task"] = {}

    assert re.search(
        f"(?s)The task has held .*{THERE}.* dead.*2 of 3", singleton_says("why", typed)[1]
    )


@pytest.mark.parametrize(
    ("owners", "limit_of_first", "text"),
    [
        ("3.a 3.b 3.c 3.me", 3, "3 of 3 seats are taken"),
        ("a 3.me", 3, "That holder needs the whole lock"),
        ("3.a b 3.me", 1, "First in line is task b, which needs the whole lock"),
        ("3.a b 3.me", None, "task b, which may need the whole lock"),
        ("3.a 1 3.me", None, "First in line is a manual lock"),
        ("3.a me", 1, "This task needs the whole lock"),
        ("3.a 3.b 2.me", 2, "This task has lock_limit=2"),
    ],
)
def test_why_explains_what_keeps_a_run_from_a_seat(
    singleton_says, app, ask, owners, limit_of_first, text
):
    app.control.say["singleton_parked"] = {HERE: {"lock_limit": limit_of_first}}
    ask(owners)

    assert text in singleton_says("why", "me")[1]


def test_why_warns_if_any_holder_has_published_the_waiting_run(singleton_says, app, ask):
    reply = {"parents": ["b"], "root": "b", "host": "here", "bodies": []}
    app.control.say["singleton_parked"] = {HERE: reply}
    ask("2.a 2.b 2.me")

    assert "this task was sent by one of the holders" in singleton_says("why", "me")[1]


def test_why_explains_debounced_calls(singleton_says, app):
    late = {"acks_late": True, "reject_on_worker_lost": True}

    @app.task(base=SingletonTask, name="index", shared=False, on_conflict="debounce", **late)
    def index():
        """Does nothing."""

    newer = Holder("new", HERE, 7, 1.0, 0)
    from celery_singleton_lock.features.debounce import Debounced

    error = DuplicateTaskError(
        Debounced.log_line % ("index", "old", index.lock().key, newer), newer
    )
    app.backend.store_result("old", error, states.REVOKED)
    message = {"id": "new", "name": "index", "args": [], "kwargs": {}}
    app.control.say.update(query_task={HERE: {}}, scheduled={HERE: [{"request": message}]})

    assert "debounced: the newer task new replaced it" in singleton_says("why", "old")[1]
    assert "a newer call may replace it" in singleton_says("why", "new")[1]


@pytest.mark.parametrize("typed", ["second", " 'second' ", "sec\u2026", "Task sync[second] got"])
def test_release_checks_and_frees_only_the_named_holder(
    singleton_says, app, key, one_is_dead, typed
):
    assert (
        "The task is still running" in singleton_says("release", key, "-y", "--holder", "first")[1]
    )
    assert singleton_says("release", key, "-y", "--holder", typed)[0] == 0
    assert ids(app, key) == ["first"]


@pytest.mark.parametrize("words", [(), ("--holder", "fir"), ("--holder", "")])
def test_release_lists_holder_options_that_also_work_for_manual_locks(
    singleton_says, app, key, ask, words
):
    ask("3.first 3.1 3.2")
    before = locks(app).holders(key)

    code, said = singleton_says("release", key, "-y", "--force", *words)

    choices = re.findall(r"--holder (\S+)", said)
    assert (code, len(choices), locks(app).holders(key)) == (1, 3, before)
    assert singleton_says("release", key, "-y", "--force", "--holder", choices[2])[0] == 0
    assert locks(app).holders(key) == before[:2]


@pytest.mark.parametrize(
    ("ttl", "text"), [(900.0, "is renewing the lock"), (15.0, "Released the seat of task b")]
)
def test_release_watches_the_renewals_of_the_named_holder(
    singleton_says, store, key, ask, monkeypatch, ttl, text
):
    def renew(_):
        store.renew(key, "3.a", 900.0)
        store.renew(key, "3.b", ttl)

    ask("3.a 3.b", THERE)
    monkeypatch.setattr(alive.time, "sleep", renew)

    assert text in singleton_says("release", key, "-y", "--holder", "b")[1]


def test_doctor_reports_the_unresponsive_worker_of_any_holder(singleton_says, one_is_dead):
    assert f"waiting tasks are not responding: {THERE}" in singleton_says("doctor")[1]


@pytest.mark.parametrize(
    ("limits", "differs"), [({"sync": 3}, []), ({"sync": 5}, ["5"]), ({}, ["1"])]
)
def test_doctor_compares_limits(singleton_says, app, key, limits, differs):
    def there(probe):
        setup = app.control.say["singleton_parked"][HERE](probe)["setup"]
        return {"setup": {**setup, "lock_limits": limits}}

    app.control.say["registered"] = {worker: ["sync [lock_name=sync]"] for worker in (HERE, THERE)}
    app.control.say["singleton_parked"][THERE] = there

    said = singleton_says("doctor")[1]

    assert (
        re.findall(rf"lock_limit of sync differs.*\n +{HERE}: 3\n +{THERE}: (\d)", said) == differs
    )


def test_doctor_knows_that_a_callable_may_wait_for_a_seat(singleton_says, app):
    options = {"on_conflict": lambda conflict: "wait", "lock_limit": 2, "rate_limit": "1/s"}

    @app.task(base=SingletonTask, name="fetch", shared=False, **options)
    def fetch():
        """Does nothing."""

    said = singleton_says("doctor")[1]

    assert "they have a rate_limit" in said
    assert "must not return 'join'" not in said  # nobody could mend that
