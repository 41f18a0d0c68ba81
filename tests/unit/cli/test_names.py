"""All verbs understand the same names, and none acts on a name that fits several locks."""

from __future__ import annotations

import pytest

from celery_singleton_lock import SingletonTask, lock, locks
from celery_singleton_lock.inspection.descriptions import short
from celery_singleton_lock.locking.stores.base import Claimant, LockRequest
from support.unit.cli_of_one_app import HERE

pytestmark = pytest.mark.lengthy

ID, OTHER = "7f9c5b6d-1f2e-4c3d-8b4a-5e6f7a8b9c0d", "7f9c0000-1f2e-4c3d-8b4a-5e6f7a8b9c0e"
FORCE = ("-y", "--force")


def report(number=1, year=2026):
    """Does nothing."""


@pytest.fixture
def hold(app, store):
    """Has a run take the lock of a call of a task, which is added if it is new."""

    def hold(name, *args, task_id=ID, owner="", **options):
        if name not in app.tasks:
            app.task(base=SingletonTask, name=name, shared=False, **options)(report)
        key = app.tasks[name].lock(*args).key
        store.acquire(LockRequest(key, owner + task_id, 30.0, Claimant(task_id, HERE, 7)))
        return key

    def running(ids):
        return {task_id: ("active", {}) for task_id in ids if task_id in (ID, OTHER)}

    app.control.say["query_task"] = {HERE: running}
    return hold


@pytest.mark.parametrize("typed", ["shop.report", "report", "REPORT", "crm.monthly", "monthly"])
def test_every_command_but_release_takes_a_task_name_a_lock_name_or_their_last_part(
    singleton_says, hold, typed
):
    name = short(hold("shop.report", 7, lock_name="crm.monthly"))

    assert name in singleton_says("why", typed)[1]
    assert name in singleton_says("list", "--task", typed)[1]
    assert f"Held by task {ID}" in singleton_says("holder", typed, "7")[1]
    assert singleton_says("pause", typed)[1].startswith("Paused all locks of crm.monthly")
    assert singleton_says("resume", typed)[1].startswith("Resumed all locks of crm.monthly")
    assert singleton_says("release", typed, *FORCE)[0] == 2  # a name is not one lock


@pytest.mark.parametrize("words", ["why", "holder", "pause", "resume"])
def test_a_name_that_matches_two_tasks_lists_them_and_changes_nothing(
    singleton_says, app, hold, words
):
    key = hold("shop.report")
    app.task(base=SingletonTask, name="crm.report", shared=False)(report)

    code, said = singleton_says(*words.split(), "report")

    assert (code > 0, "several names: crm.report, shop.report" in said) == (True, True), said
    assert [(status.key, status.pause) for status in locks(app)] == [(key, None)]


def test_only_read_only_commands_take_any_part_of_a_name(singleton_says, hold):
    name = short(hold("shop.report"))

    assert name in singleton_says("why", "repo")[1]
    assert singleton_says("pause", "repo")[0] == singleton_says("release", "repo", *FORCE)[0] == 2


def test_a_name_that_is_cut_in_the_middle_has_to_match_at_both_ends(singleton_says, hold):
    meant, *others = (short(hold(name)) for name in ("shop.report", "shop.mail", "crm.report"))

    said = singleton_says("list", "--task", "sh\u2026ort")[1]

    assert [name for name in (meant, *others) if name in said] == [meant]


@pytest.mark.parametrize("typed", ["'report'", "report.", " report "])
def test_a_name_may_be_pasted_with_quotes_punctuation_or_spaces_around_it(
    singleton_says, hold, typed
):
    hold("shop.report")

    assert singleton_says("pause", typed)[1].startswith("Paused all locks of shop.report")


@pytest.mark.parametrize(
    "typed",
    [
        *(ID, ID.upper(), f"Task shop.report[{ID}] received", ID[:8], ID[:5], "7f9c\u20269c0d"),
        *("{digest:.4}", "report:{digest:.5}", "SHOP.report:{digest:.8}", "{cut_key}"),
    ],
)
def test_release_takes_whatever_matches_one_lock_but_spares_a_live_run(
    singleton_says, hold, store, typed
):
    key, other = hold("shop.report", 7), hold("shop.report", 8, task_id=OTHER)
    typed = typed.format(digest=key[-40:], cut_key=key[:-35])

    assert "The task is still running" in singleton_says("release", typed, "-y")[1]
    assert singleton_says("release", typed, *FORCE) == (0, f"Released {short(key)}\n")
    assert store.holder(other)


@pytest.mark.parametrize("typed", ["7f9c", "report", "order-1", "7f9", "report:0000", "twice"])
def test_release_frees_nothing_unless_exactly_one_lock_matches(singleton_says, app, hold, typed):
    for number, task_id in enumerate([ID, OTHER, "order-12", "twice", "twice"]):
        hold("shop.report", number, task_id=task_id)

    assert singleton_says("release", typed, *FORCE)[0] > 0
    assert len(list(locks(app))) == 5


@pytest.mark.parametrize("words", [(OTHER,), (OTHER[:8],)])
def test_a_task_id_releases_only_the_seat_of_that_run(singleton_says, app, hold, words):
    for task_id in (ID, OTHER):
        key = hold("shop.report", task_id=task_id, owner="2.", lock_limit=2, on_conflict="wait")

    assert singleton_says("release", *words, *FORCE)[0] == 0
    assert [holder.task_id for holder in locks(app).holders(key)] == [ID]


@pytest.mark.parametrize(
    ("args", "typed"),
    [
        ((7,), "shop.report(7)"),
        ((7,), "report.delay(number=7)"),
        ((7, 1999), "report(7, year=1999)"),
        ((), "report()"),
        (("a, (b)=c",), "report('a, (b)=c')"),
        (("May",), "report(May)"),
        (("May 1",), "report(May 1)"),
        (([1, None],), "report([1, None])"),
    ],
)
def test_holder_takes_a_call_in_python_syntax(singleton_says, hold, args, typed):
    key = hold("shop.report", *args)

    code, said = singleton_says("holder", typed)

    assert (code, key in said) == (0, True), said


@pytest.mark.parametrize("words", [("stock", "7"), ("stock(7)",)])
@pytest.mark.parametrize("has_task", [False, True])
def test_holder_finds_a_manual_lock_by_its_name(singleton_says, app, hold, words, has_task):
    if has_task:  # whose call with 7 has another lock, because of its second argument
        hold("shop.report", 8, lock_name="stock")

    with lock(app, "stock", 7):
        assert "Held by a manual lock" in singleton_says("holder", *words)[1]
        assert singleton_says("holder", "stock", "9")[0] == 1
        assert singleton_says("holder", "stock(sku=7)")[0] == 2
