"""``why``, ``list`` and ``release`` reach the reservation and the success of a single call."""

from __future__ import annotations

import json

import pytest

from celery_singleton_lock import SingletonTask
from celery_singleton_lock.inspection.descriptions import short
from celery_singleton_lock.testing import held


@pytest.fixture
def order(app):
    options = {"lock_args": "event", "on_conflict": "wait", "lock_scope": "one_in_total"}

    @app.task(base=SingletonTask, name="order", shared=False, lock_duplicate_window=600, **options)
    def order(event, buyer): ...

    yield order
    with app.connection() as connection:
        connection.default_channel.queue_purge("celery")


def test_a_calls_reservation_is_shown_on_request_and_released_alone(order, singleton_says):
    buyers = "Ann", "Bob", "Cy"
    ids = [order.delay("gig", buyer).id for buyer in buyers]

    def listed(*filters):
        rows = json.loads(singleton_says("list", "--json", *filters)[1])
        return [row["holder"]["task_id"] for row in rows]

    assert listed() == ids[:1]
    assert listed("--state", "reserved") == ids
    assert "equal calls are dropped for another" in singleton_says("why", ids[1][:8])[1]
    assert singleton_says("release", ids[1], answer="n")[0] == 1
    assert singleton_says("release", ids[1], "--yes")[0] == 0
    assert [order.delay("gig", buyer).is_duplicate for buyer in buyers] == [True, False, True]


@pytest.mark.parametrize("how", ["id", "start of id", "error", "lock and id"])
@pytest.mark.parametrize("task_id", [None, "evt:0123abcd4567"])
def test_a_success_is_released_although_another_call_has_the_lock(
    order, singleton_says, how, task_id
):
    order.apply(("gig", "Ann"))
    first = order.apply(("gig", "Bob"), task_id=task_id)
    lock = order.lock("gig", None)
    words = {
        "id": [first.id],
        "start of id": [first.id[:8] + "..."],
        "error": [str(order.apply(("gig", "Bob")).result)],
        "lock and id": [short(lock.key), "--holder", first.id],
    }

    with held(lock) as holder:
        code, said = singleton_says("release", *words[how], "--yes", "--force")
        assert lock.holder() == holder

    assert code == 0, said
    assert [order.apply(("gig", buyer)).state for buyer in ("Ann", "Bob")] == ["REVOKED", "SUCCESS"]


def test_a_free_lock_stands_for_its_only_success_and_several_are_listed(order, singleton_says):
    ids = [order.apply(("gig", buyer)).id for buyer in ("Ann", "Bob")]
    order.apply(("opera", "Ann"))

    code, said = singleton_says("release", order.lock("gig", None).key, "--yes")
    singleton_says("release", order.lock("opera", None).key, "--yes")

    assert code == 1
    assert all(f"--holder {task_id}" in said for task_id in ids)
    assert order.apply(("gig", "Ann")).state == "REVOKED"
    assert order.apply(("opera", "Ann")).state == "SUCCESS"


def test_why_names_the_run_that_succeeded_and_how_to_release_it(app, order, singleton_says):
    first = order.apply(("gig", "Bob"))
    repeat = order.apply(("gig", "Bob"))
    app.backend.store_result(repeat.id, repeat.result, repeat.state)

    said = singleton_says("why", repeat.id)[1]

    assert f"skipped because an equal call had already succeeded as task {first.id}" in said
    assert f"singleton release {first.id}" in said
    assert f"singleton release {first.id}" in singleton_says("why", first.id)[1]


def test_list_shows_a_queued_order_only_if_nothing_else_shows_its_lock(order, singleton_says):
    at_gig, at_opera = (order.delay(event, "Ann").id for event in ("gig", "opera"))

    with held(order.lock("gig", None)):
        _, text = singleton_says("list", "--json")

    assert at_opera in text
    assert at_gig not in text


@pytest.mark.parametrize(("lock_args", "typed"), [("event", "gig"), (None, "evt_1")])
def test_the_lock_of_a_task_with_a_key_is_found_without_its_other_arguments(
    app, singleton_says, lock_args, typed
):
    options = {"lock_args": lock_args, "lock_idempotency_key": "event_id"}

    @app.task(base=SingletonTask, name="hook", shared=False, **options)
    def hook(event, event_id, payload): ...

    with held(hook.lock("gig", "evt_1", {})) as holder:
        assert holder.task_id in singleton_says("holder", "hook", typed, "--json")[1]


@pytest.mark.parametrize(
    "options",
    [
        {"lock_scope": "one_in_total"},
        {"lock_scope": "one_in_total", "lock_args": "shop", "on_conflict": "skip"},
        {"lock_scope": "one_in_total", "lock_args": "shop", "on_conflict": "wait"},
        {"lock_scope": "one_queued_one_running"},
        {"lock_idempotency_key": "shop"},
    ],
    ids=str,
)
def test_each_command_shows_a_queued_call_and_it_can_be_released(
    app, order, singleton_says, options
):
    @app.task(base=SingletonTask, name="sync", shared=False, **options)
    def sync(shop, reason=""): ...

    lost = sync.delay(17)

    for words in ("holder", "sync", "17"), ("why", "sync"), ("list",):
        code, said = singleton_says(*words)
        assert (code, lost.id[:8] in said) == (0, True), said
    assert "has not started yet" in singleton_says("why", lost.id)[1]
    assert singleton_says("holder", "sync", "18")[0] == 1
    assert singleton_says("release", short(sync.lock(17).key), "--yes")[0] == 0
    assert not sync.delay(17).is_duplicate


@pytest.mark.parametrize("lock_args", [None, "event"])
@pytest.mark.parametrize("scope", ["one_in_total", "one_queued_one_running"])
def test_a_queued_call_is_listed_explained_and_released_under_the_name_of_its_free_lock(
    app, singleton_says, scope, lock_args
):
    @app.task(base=SingletonTask, name="sync", shared=False, lock_scope=scope, lock_args=lock_args)
    def sync(event): ...

    queued = sync.delay("gig")

    (row,) = singleton_says("list")[1].splitlines()[1:]
    name, state, task_id, *_ = row.split()
    assert (name, state, task_id) == (short(sync.lock("gig").key), "reserved", queued.id)
    for typed in name, "sync", sync.lock("gig").key:
        said = singleton_says("why", typed)[1]
        assert said.startswith(f"{name}\n  The lock is reserved for task {queued.id}"), typed
    assert singleton_says("release", name, "--yes")[0] == 0
    assert not sync.delay("gig").is_duplicate
