"""Today's code continues the work of a shop that was stopped on any release.

Each test restores a snapshot from ``left_by_a_stop.json``. No old code runs.
"""

from __future__ import annotations

import pytest
from celery import states

from celery_singleton_lock import locks
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.features.delivery_limit import count_start
from celery_singleton_lock.locking.keys import message_key
from celery_singleton_lock.worker.backlog.record import BacklogRecord
from celery_singleton_lock.worker.brokers.base import Backlog
from support.key_kinds import REGISTERED, kinds_of
from support.releases import records, snapshots
from support.releases.left_by_a_stop import HEADERS, ORDER, SCENES
from support.releases.released import CURRENT, PREVIOUS, RECORDED
from support.releases.stopped_shop import ELSEWHERE, Shop
from support.waiting import wait_until
from support.worker.local_nodes import close_app

LEFT = {release.commit: records.read(release, "by_a_stop") for release in RECORDED}


def after(*scenes):
    """Run a test for each release that had the feature of these scenes."""
    cases = [(commit, scene) for scene in scenes for commit in LEFT if scene in LEFT[commit]]
    assert {scene for _, scene in cases} == set(scenes)
    return pytest.mark.parametrize("reopen", cases, ids="-".join, indirect=True)


@pytest.fixture
def reopen(request, private_server):
    """Restores the snapshot, and opens the shop with today's code."""
    commit, scene = request.param

    def reopen(seconds_later=0, **options):
        shop = Shop(private_server.url(), SCENES[scene].tasks, **options)
        request.addfinalizer(shop.redis.close)
        request.addfinalizer(lambda: close_app(shop.app))
        shop.redis.flushall()
        snapshots.restore(LEFT[commit][scene], shop.redis, seconds_later)
        return shop

    return reopen


def wait_until_nothing_is_locked(shop):
    def in_use():
        return kinds_of(shop.redis.keys()) & {"1", "first", "queued"}

    wait_until(lambda: not in_use(), "no lock or reservation is left")


@after("queued_calls")
def test_queued_calls_cover_their_duplicates_and_run_once(reopen):
    shop = reopen()
    ids = [shop.id_of(task) for task in shop.tasks]

    for task in ("unique", "refill"):
        assert shop.tasks[task].delay("gig").id == shop.id_of(task)

    with shop.worker():
        assert [shop.outcome(task_id) for task_id in ids] == [f"done by {one}" for one in ids]
        wait_until_nothing_is_locked(shop)
    assert sorted(shop.runs()) == sorted(ids)


@after("held_back_calls")
def test_the_calls_that_a_killed_worker_held_back_return_before_the_visibility_timeout(reopen):
    shop = reopen(seconds_later=60)
    ids = [f"call {number}" for number in range(3)]

    with shop.worker():
        assert [shop.outcome(task_id) for task_id in ids] == [f"done by {one}" for one in ids]

    assert sorted(shop.runs()) == ids
    assert not shop.redis.keys("unacked*")


@after("paused_call")
def test_a_call_that_waits_for_a_pause_covers_its_duplicates(reopen):
    shop = reopen()
    task = shop.tasks["skip"]

    with shop.worker(ELSEWHERE):  # it has not seen the first call, and knows only its reservation
        duplicate = task.apply_async(("gig",), queue=ELSEWHERE)
        shop.wait_for_key(f"notes:refused:{duplicate.id}")
        assert shop.redis.get(f"notes:refused:{duplicate.id}") == "skip"
    assert locks(shop.app).resume(task.lock("gig").key)

    with shop.worker():
        assert shop.outcome("the first") == "done by the first"
        wait_until_nothing_is_locked(shop)


@pytest.mark.quick
@after("paused_task")
@pytest.mark.parametrize("is_shortened", [False, True], ids=["resumed", "shortened"])
def test_the_pause_of_a_task_ends_for_all_its_locks_together(reopen, is_shortened):
    shop = reopen()
    task, operator = shop.tasks["wait"], locks(shop.app)

    def pauses():
        return [operator.status(task.lock(event).key).pause for event in ("gig", "fair")]

    assert all(pauses())
    assert list(operator) == [], "the copy of the pause is no lock"
    if is_shortened:
        operator.pause(task, 600)
        assert all(pause.ttl_left <= 600 for pause in pauses())
    else:
        assert operator.resume(task)
        assert not any(pauses())


@after("queued_orders")
def test_queued_orders_cover_their_repeats_and_run_once(reopen):
    shop = reopen()
    ids = [shop.id_of("Ann"), shop.id_of("Bob")]

    assert [shop.tasks["order"].delay(*ORDER, buyer).id for buyer in ("Ann", "Bob")] == ids

    with shop.worker():
        assert [shop.outcome(task_id) for task_id in ids] == [f"done by {one}" for one in ids]
        wait_until_nothing_is_locked(shop)
    assert sorted(shop.runs()) == sorted(ids)


@pytest.mark.quick
@after("keyed_orders")
def test_orders_with_an_idempotency_key_cover_their_repeats(reopen):
    shop = reopen()
    for key in shop.redis.keys("*:first:*"):
        shop.redis.expire(key, 3600)  # it has only a minute, which a very busy machine may take

    finished, queued, new = (shop.tasks["keyed"].delay(*ORDER, n) for n in ("Ann", "Bob", "Cy"))

    assert (finished.id, finished.result) == (shop.id_of("Ann"), f"done by {shop.id_of('Ann')}")
    assert queued.id == shop.id_of("Bob")
    assert not new.is_duplicate


@pytest.mark.quick
@pytest.mark.by_version
@after("finished_orders")
@pytest.mark.parametrize(
    ("added_key", "remembering"),
    [
        (None, {"window", "order", "one_lock", "tenants"}),
        (("order_id", "event", "buyer"), {"window", "order", "one_lock", "tenants"}),
        (("buyer", "order_id"), {"order"}),  # its lock_args name the third parameter
        ("order_id", set()),
    ],
)
def test_a_success_covers_its_repeats_also_with_a_new_key_that_names_all_parameters(
    reopen, added_key, remembering
):
    shop = reopen(lock_idempotency_key=added_key)

    repeats = {name: task.apply_async(ORDER, headers=HEADERS) for name, task in shop.tasks.items()}

    answered = {name: repeat.result for name, repeat in repeats.items() if repeat.is_duplicate}
    assert answered == {name: f"done by {shop.id_of(name)}" for name in remembering}


@after("finished_orders", "keyed_orders")
def test_a_success_covers_a_repeat_that_reaches_a_worker(reopen):
    """These orders have a UUID, which had another form in the keys of releases up to 0.6."""
    shop = reopen()
    earlier = {*shop.runs(), shop.id_of("Bob")}

    with shop.worker():
        for name, task in shop.tasks.items():
            repeat = task.apply_async(ORDER, headers=HEADERS, task_id=f"{name} again")
            answer = f"done by {shop.id_of('Ann')}" if name == "keyed" else states.REVOKED
            assert shop.outcome(repeat.id) == answer

    assert earlier.issuperset(shop.runs())


@pytest.mark.quick
@after("compared_arguments")
@pytest.mark.parametrize(("name", "order_id"), [("the finished", 17), ("the queued", 18)])
def test_an_order_covers_its_id_in_another_spelling_but_answers_only_equal_arguments(
    reopen, name, order_id
):
    shop = reopen()

    repeat, other = (shop.tasks["payment"].delay(event, order_id) for event in ("gig", "fair"))

    assert (repeat.is_duplicate, repeat.id) == (True, shop.id_of(name))
    assert (other.is_duplicate, other.state) == (True, states.REVOKED)


@after("resent_calls")
def test_only_one_message_of_a_resent_call_runs(reopen):
    shop = reopen()
    ids = [shop.id_of(name) for name in ("the failed", "the unique", "the order")]

    with shop.worker(ELSEWHERE):
        assert [shop.outcome(one) for one in ids[1:]] == [f"done by {one}" for one in ids[1:]]
        wait_until(lambda: not shop.redis.exists(ELSEWHERE, "unacked"), "all messages have ended")

    assert sorted(shop.runs()) == sorted(ids)


@after("displaced_call")
def test_a_displaced_call_runs_and_leaves_the_reservation_of_the_next_one(reopen):
    shop = reopen()
    displaced = shop.id_of("the displaced")
    newest = shop.tasks["unique"].delay("gig")

    with shop.worker(ELSEWHERE):
        assert shop.outcome(displaced) == f"done by {displaced}"

    assert shop.tasks["unique"].holder("gig").task_id == newest.id


@after("joined_call")
def test_a_joined_call_gets_the_result_of_the_one_that_ran_instead_of_its_holder(reopen):
    shop = reopen()

    with shop.worker(ELSEWHERE):
        assert shop.outcome("the joined") == "done by the stand-in"


@pytest.mark.quick
@after("revoked_call", "revoked_call_without_waits")
def test_a_revoked_call_covers_no_duplicate(reopen):
    shop = reopen()
    task = shop.tasks["unique"]
    assert task.holder("gig").task_id == shop.id_of("the revoked")

    assert not task.delay("gig").is_duplicate


@after("revoked_call", "revoked_call_without_waits")
def test_a_revoked_call_does_not_run(reopen):
    shop = reopen()

    with shop.worker(ELSEWHERE):
        assert shop.outcome(shop.id_of("the revoked")) == states.REVOKED


@pytest.mark.quick
@after("terminated_run")
def test_a_terminated_run_that_still_has_its_lock_covers_no_duplicate(reopen):
    shop = reopen()
    task = shop.tasks["unique"]

    assert not task.delay("gig").is_duplicate
    assert task.holder("gig").task_id == shop.id_of("the terminated")


@after("workflow_with_a_queued_step")
def test_a_workflow_keeps_its_lock_until_its_queued_step_has_run(reopen):
    shop = reopen()
    assert shop.tasks["workflow"].holder("gig").task_id == "the first run"

    with shop.worker(ELSEWHERE):
        assert shop.outcome("the step") == "done by the step"
        wait_until_nothing_is_locked(shop)


@pytest.mark.quick
@after("backlogs_in_rabbitmq")
def test_the_backlogs_of_a_rabbitmq_are_found_with_their_priorities_and_ages(reopen):
    found = BacklogRecord(reopen(seconds_later=600).app, "/").exchange()

    assert set(found) == {Backlog("orders", "a lock", urgency) for urgency in (0, 5)}
    assert all(600 <= age < 1200 for age in found.values())


@pytest.mark.quick
@after("crashing_run")
def test_the_starts_of_a_crashing_run_still_count(reopen):
    shop = reopen()
    key = message_key(shop.tasks["skip"].lock("gig").key, "starts", "a message")

    assert count_start(AppLocks.of(shop.app).store, key, "three", 3600) == 3


@pytest.mark.nightly(part="releases")
def test_the_record_of_the_next_release_will_have_each_kind_of_key(private_server):
    """A kind of key that no scene leaves would be in no test of stored data."""
    url = private_server.url().rpartition("/")[0]

    stopped = records.play(CURRENT, "by_a_stop", url)
    states_of_a_lock = records.play(CURRENT, "in_redis", url)

    keys = [key for snapshot in stopped.values() for key in snapshot["keys"]]
    keys += [key for state in states_of_a_lock.values() for key in state]
    assert REGISTERED - kinds_of(keys) == {"check", "calls"}  # neither lives for over 2 s
    assert stopped.keys() >= LEFT[PREVIOUS.commit].keys()
