"""Several runs have one lock, each with a seat.

A run is named by its owner token: ``"3.a"`` is run a, which allows three runs at once.
"""

from __future__ import annotations

import pytest

from celery_singleton_lock.locking.stores.base import MOST_PASSES, Generation, Mark, Place
from celery_singleton_lock.locking.stores.scripts.constants import (
    HANDED_OVER_FOR,
    MOST_PASSES_IN_ALL,
)
from support.contract.room import KEY, LONG, Room

pytestmark = pytest.mark.quick


@pytest.fixture
def room(store):
    return Room(store)


@pytest.mark.parametrize(
    ("askers", "let_in"),
    [
        ("3.a 3.b 3.c 3.d", "abc"),
        ("2.a 5.b 5.c", "ab"),
        ("5.a 5.b 2.c 5.d", "abd"),
        ("5.a b 5.c", "ac"),
        ("a 5.b", "a"),
    ],
)
def test_the_smallest_limit_of_the_asker_and_of_all_holders_counts(room, askers, let_in):
    assert room.enter(askers) == let_in == room.who()


def test_each_seat_has_its_limit_and_a_higher_fencing_token(room, store):
    room.enter("3.c 4.a 5.b")

    (seats,) = store.seats([KEY])

    assert [f"{limit}.{holder.task_id}" for holder, limit in seats] == ["3.c", "4.a", "5.b"]
    first, second, third = (seat.holder.fencing_token for seat in seats)
    assert first < second < third
    assert store.holder(KEY) == seats[0].holder


def test_a_run_that_asks_twice_has_one_seat(room):
    assert room.ask("2.a").holder == room.ask("2.a").holder
    assert room.enter("2.b 2.a 2.c") == "ba"


def test_a_seat_that_is_released_twice_lets_one_run_in(room, store):
    room.enter("2.a 2.b")

    assert [store.release(KEY, "2.a") for _ in range(10)] == [True] + [False] * 9

    assert room.enter("2.c 2.d") == "c"


def test_the_lock_is_free_when_its_last_seat_is(room, store):
    room.enter("2.a 2.b")
    room.leave("2.a")
    assert room.enter("c") == ""

    room.leave("2.b")

    assert store.holder(KEY) is None
    assert room.enter("c") == "c"


def test_a_seat_expires_before_its_first_renewal_and_stays_lost(room, store, let_time_pass):
    room.enter("2.a", ttl=0.1)
    room.enter("2.b")
    let_time_pass(0.2)

    assert store.holder(KEY).task_id == "b"
    assert not store.renew(KEY, "2.a", LONG)
    assert room.enter("2.c 2.d") == "c"
    assert not store.release(KEY, "2.a")
    assert room.who() == "bc"


def test_a_renewed_seat_keeps_out_a_run_that_needs_the_whole_lock(room, store, let_time_pass):
    room.enter("2.a", ttl=1.5)
    assert store.renew(KEY, "2.a", LONG)
    room.enter("2.b", ttl=0.1)
    let_time_pass(1.6)

    assert room.enter("c") == ""
    assert room.who() == "a"


def test_runs_that_wait_get_the_seats_of_holders_that_all_died(room, let_time_pass):
    room.enter("2.a 2.b", ttl=0.1)
    let_time_pass(0.2)

    room.park("2.c 2.d 2.e")

    assert room.who("handed_over") == "cd"


@pytest.mark.parametrize("holders", ["a", "2.a 2.b"])
def test_a_raised_limit_lets_several_in_at_the_last_release(room, holders):
    room.enter(holders)
    room.wait("4.c 4.d 4.e 4.f 4.g 4.h 4.i 4.j 4.k 4.l")

    room.leave(holders)

    assert room.enter("4.z 4.g 4.f 4.e 4.d 4.c") == "fedc"


def test_a_lowered_limit_stops_no_holder_and_lets_no_run_in(room, store):
    room.enter("3.a 3.b 3.c")
    room.wait("2.d")

    room.leave("3.a")
    assert store.renew(KEY, "3.b", LONG)
    assert room.who("handed_over") == ""
    room.leave("3.b")

    assert room.enter("3.e 2.d") == "d"


def test_no_run_overtakes_one_that_waits_for_the_whole_lock(room):
    room.enter("5.a")
    room.wait("b 5.c 5.d")

    room.leave("5.a")
    assert room.enter("b") == "b"
    room.leave("b")

    assert room.who("handed_over") == "cd"


def test_runs_get_free_seats_when_the_run_before_them_gives_up(room, store):
    room.enter("5.a")
    room.wait("b 5.c")

    store.release(KEY, "b", may_wait=True)

    assert room.who("handed_over") == "c"


def test_no_run_overtakes_an_update_that_waits_for_the_whole_lock(room):
    update = Generation("shop.index", 1)
    room.enter("5.a")
    assert room.ask("b", generation=update).is_newest

    assert room.enter("5.c") == ""
    room.leave("5.a")

    assert room.enter("5.c") + room.enter("b", generation=update) == "b"


def test_one_seat_is_left_for_a_run_in_its_queue_and_not_the_whole_lock(room):
    room.enter("3.a 3.b 3.c")
    place = room.ask("3.q", place=Place(due_in=LONG)).place
    room.leave("3.a 3.b 3.c")
    for _ in range(MOST_PASSES_IN_ALL):
        assert room.enter("3.x") == "x"
        room.leave("3.x")

    assert room.enter("3.d 3.e 3.f") == "de"
    assert room.enter("3.q", place=place) == "q"


def test_an_earlier_run_and_one_in_its_queue_do_not_wait_for_each_other(room):
    room.enter("a")
    place = room.ask("q", place=Place(due_in=LONG)).place
    for _ in range(MOST_PASSES):
        room.leave("a")
        room.enter("a")
    # Its count of served runs is from before a loss of data, so it seems less often overtaken.
    room.ask("b", place=Place(place.number - 1000, served=1))

    room.leave("a")

    assert room.who("handed_over") == "b"


def test_a_process_hears_of_its_seats_in_order_and_once(room):
    room.enter("4.a")

    room.park("4.b 4.c")
    assert room.enter("4.b") == "b"
    room.park("4.b 4.c")  # it has not read their wake-ups yet

    assert room.called() == "4.b 4.c"
    assert (room.who(), room.who("handed_over")) == ("ab", "c")


def test_a_seat_that_is_declined_or_not_taken_goes_to_the_next(room, store, let_time_pass):
    room.enter("2.a")
    room.park("2.b 2.c 2.d")

    assert not store.decline(KEY, "2.a")
    assert store.decline(KEY, "2.b")
    assert room.who("handed_over") == "c"
    let_time_pass(HANDED_OVER_FOR + 0.1)
    room.park("2.d")

    assert (room.who(), room.who("handed_over")) == ("a", "d")


def test_a_copy_of_a_run_gets_no_seat_beside_it_and_none_after_its_success(room):
    mark = Mark("singleton:{7}:done:b", LONG)
    room.enter("5.a 5.b")

    refusal = room.ask("5.copy", task_id="b", mark=mark)
    room.leave("5.b", mark=mark)

    assert (refusal.is_acquired, refusal.holder.task_id) == (False, "b")
    assert room.ask("5.copy", task_id="b", mark=mark).is_done


def test_of_two_copies_that_were_handed_seats_only_one_takes_its_seat(room):
    room.enter("a")
    room.enter("2.b 2.copy", task_id="b", place=Place())
    room.wait("2.c")
    room.leave("a")

    assert room.enter("2.copy 2.b", task_id="b") == "b"
    assert room.who("handed_over") == "c"


@pytest.mark.parametrize(("first", "retry"), [("2.a", "2.again"), ("a", "2.again"), ("2.a", "z")])
def test_a_retry_gets_what_was_kept_for_it_although_the_limit_has_changed(room, first, retry):
    room.enter(first)
    assert room.store.hold(KEY, first, LONG)
    room.leave(first)

    assert room.enter(retry, task_id="a") == "a"
    assert (room.who(), room.who("kept")) == ("a", "")


def test_a_retry_with_a_lower_limit_starts_beside_no_more_runs_than_it_allows(room, store):
    room.enter("3.a 3.b 3.c")
    store.hold(KEY, "3.a", LONG)
    room.leave("3.a")

    assert room.enter("2.again", task_id="a") == ""


def test_a_seat_that_is_kept_for_a_retry_counts_until_that_is_cancelled(room, store):
    room.enter("2.a 2.b")
    store.hold(KEY, "2.b", LONG)
    room.leave("2.b")
    room.wait("2.c")

    assert not store.cancel(KEY, "a")
    assert store.cancel(KEY, "b")

    assert (room.who(), room.who("handed_over")) == ("a", "c")


def test_each_seat_is_kept_for_its_own_minimum_time(room, let_time_pass):
    room.enter("2.a 2.b")
    room.leave("2.a", at_least_for=LONG)
    room.leave("2.b", at_least_for=0.1)
    let_time_pass(0.2)

    assert room.enter("2.c 2.d") == "c"
    assert room.who("kept") == "a"


def test_a_pause_keeps_runs_from_free_seats_and_its_end_fills_them(room, store):
    room.enter("3.a")
    store.pause(KEY, "ann", 7, LONG)
    room.wait("3.b 3.c 3.d")

    assert room.ask("3.e").is_paused
    assert store.renew(KEY, "3.a", LONG)
    store.resume(KEY)

    assert room.who("handed_over") == "bc"


def test_an_operator_releases_one_seat(room, store):
    room.enter("2.a")
    holder = room.ask("2.b").holder
    room.wait("2.c 2.d")

    assert [store.force_release(KEY, holder) for _ in range(2)] == [True, False]

    assert (room.who(), room.who("handed_over")) == ("a", "c")
    assert not store.renew(KEY, "2.b", LONG)


@pytest.mark.parametrize(("newcomer", "holders"), [("", "ab"), ("2.c", "ac"), ("c", "c")])
def test_seats_are_put_back_after_a_loss_as_far_as_they_fit(room, lose_data, newcomer, holders):
    taken = {owner: room.ask(owner) for owner in ("2.a", "2.b")}
    lose_data()
    room.enter(newcomer)

    for owner, answer in taken.items():
        room.store.restore(KEY, owner, LONG, answer.holder, answer.epoch)

    assert room.enter("d 2.e") == ""
    assert room.who() == holders


def test_a_seat_that_was_released_is_not_put_back(room, store):
    room.enter("2.a")
    taken = room.ask("2.b")
    store.force_release(KEY, taken.holder)

    assert store.restore(KEY, "2.b", LONG, taken.holder, taken.epoch) is None


def test_a_seat_is_not_put_back_beside_a_copy_of_its_run(room, store, lose_data):
    taken = room.ask("2.a")
    lose_data()
    room.enter("2.copy", task_id="a")

    assert store.restore(KEY, "2.a", LONG, taken.holder, taken.epoch) is None
    assert store.renew(KEY, "2.copy", LONG)
