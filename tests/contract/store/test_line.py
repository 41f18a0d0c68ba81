"""The line of a lock: first come, first served."""

from __future__ import annotations

import time

import pytest

from celery_singleton_lock.locking.stores.base import (
    DUE_FOR,
    MOST_PASSES,
    PLACE_LIVES,
    Claimant,
    LockRequest,
    Place,
)
from celery_singleton_lock.locking.stores.scripts.constants import (
    HANDED_OVER_FOR,
    MOST_PASSES_IN_ALL,
)

pytestmark = pytest.mark.quick

KEY = "singleton:{7}:1:report:42"
LONG = 60.0
#: Seconds to add to a lifetime, so that it has certainly ended.
AFTER = 0.1


class Runs:
    """What runs do. The owner token of each run is a letter, and its task id is "task-<letter>"."""

    def __init__(self, store):
        self._store = store
        self.places = {}

    def asks(self, letter, ttl=LONG, due_in=None, place=None, task_id=None):
        """The run asks for the lock, with the place in line that it had before."""
        claimant = Claimant(task_id or f"task-{letter}", "celery@here", 7)
        place = place or self.places.get(letter, Place())
        answer = self._store.acquire(
            LockRequest(KEY, letter, ttl, claimant, place._replace(due_in=due_in))
        )
        self.places[letter] = answer.place or Place()
        return answer

    def has(self, letter, **kwargs):
        """Ask for the lock as this run, and return whether it was acquired."""
        return self.asks(letter, **kwargs).is_acquired

    def new_one_has(self, letter):
        """Ask for the lock without joining the line, and return whether it was acquired."""
        claimant = Claimant(f"task-{letter}", "celery@here", 7)
        return self._store.acquire(LockRequest(KEY, letter, LONG, claimant)).is_acquired

    def pass_on_to_new_ones(self, letter):
        """Let as many new runs have the lock as may overtake a queued run. Returns the last one."""
        for number in range(MOST_PASSES):
            self.releases(letter)
            letter = f"new{number}"
            assert self.new_one_has(letter)
        return letter

    def releases(self, letter, **kwargs):
        """The run releases the lock."""
        return self._store.release(KEY, letter, **kwargs)

    def runs_out(self, letter, let_time_pass):
        """Let the run's lease expire: shorten its ttl, and let more time pass than that."""
        self._store.renew(KEY, letter, AFTER)
        let_time_pass(2 * AFTER)

    def leaves(self, letter):
        """The run stops waiting, and leaves the line."""
        return self._store.release(KEY, letter, may_wait=True)

    def holder(self):
        """The letter of the run that has the lock; ``None`` if it is free."""
        holder = self._store.holder(KEY)
        return holder and holder.task_id.removeprefix("task-")


@pytest.fixture
def runs(store):
    return Runs(store)


def test_the_lock_goes_to_those_in_line_in_the_order_in_which_they_came(runs):
    assert runs.has("a")
    assert not any(runs.has(letter) for letter in "bcd")

    served = []
    for before, letter in zip("abc", "bcd", strict=True):
        runs.releases(before)
        served.append(runs.holder())
        assert runs.has(letter)

    assert served == ["b", "c", "d"]


def test_the_release_itself_hands_the_lock_over(runs, store):
    taken = runs.asks("a")
    runs.asks("b")

    runs.releases("a")

    assert not runs.new_one_has("c")
    assert runs.holder() == "b"
    assert store.holder(KEY).fencing_token == 0  # none before b takes it
    assert runs.asks("b").holder.fencing_token > taken.holder.fencing_token
    assert runs.releases("b")
    assert store.holder(KEY) is None


def test_a_handed_over_lock_counts_as_held_from_when_it_is_taken(runs, store, let_time_pass):
    runs.new_one_has("a")
    runs.asks("b")
    runs.releases("a")
    handed_over = store.holder(KEY).since
    let_time_pass(0.3)

    assert runs.new_one_has("b")
    assert store.holder(KEY).since >= handed_over + 0.3


def test_who_stands_in_line_and_asks_without_its_place_is_not_refused_for_its_own_sake(
    runs, store, let_time_pass
):
    store.acquire(LockRequest(KEY, "a", 0.5, Claimant("a", "celery@a", 1)))
    runs.asks("b")
    let_time_pass(0.5 + AFTER)

    assert store.acquire(LockRequest(KEY, "b", LONG, Claimant("b", "celery@b", 1))).is_acquired


@pytest.mark.nightly(part="order")
def test_a_waiting_run_is_woken_by_the_release(runs, store):
    runs.asks("a")
    runs.asks("b")
    runs.releases("a")

    before = time.monotonic()
    store.await_turn(KEY, "b", 10.0)

    assert time.monotonic() - before < 5.0
    assert runs.has("b")


def test_a_waiting_run_is_not_woken_by_the_turn_of_another(runs, store):
    runs.asks("a")
    runs.asks("b")
    runs.asks("c")
    runs.releases("a")

    before = time.monotonic()
    store.await_turn(KEY, "c", 0.2)

    assert time.monotonic() - before >= 0.2


@pytest.mark.nightly(part="order")
def test_who_has_no_time_left_to_wait_does_not(store):
    before = time.monotonic()
    for _ in range(10):  # one answer may be slow
        store.await_turn(KEY, "a", 0.0)

    assert time.monotonic() - before < 5.0


def test_a_lock_that_its_heir_does_not_take_goes_to_the_next(runs, let_time_pass):
    runs.asks("a")
    runs.asks("b")
    runs.asks("c")
    runs.releases("a")

    answer = runs.asks("c")
    assert 0 < answer.look_in <= HANDED_OVER_FOR
    let_time_pass(answer.look_in + AFTER)

    assert runs.has("c")


def test_an_heir_that_comes_late_stands_where_it_stood(runs, let_time_pass):
    runs.asks("a")
    for letter in "bc":
        runs.asks(letter)
    runs.releases("a")
    let_time_pass(HANDED_OVER_FOR + AFTER)
    assert runs.has("d", place=Place())  # the places of b and c have lapsed

    runs.asks("c")
    runs.asks("b")
    runs.releases("d")

    assert runs.holder() == "b"


def test_nothing_but_its_heir_takes_a_lock_that_was_handed_over_and_nobody_renews_it(runs, store):
    runs.asks("a")
    runs.asks("b")
    runs.releases("a")

    assert not store.renew(KEY, "b", LONG)
    assert not store.hold(KEY, "b", LONG)
    assert not runs.has("b2", task_id="task-b", place=Place())
    assert runs.has("b")


@pytest.mark.parametrize("due_in", [None, 5.0])
def test_who_was_not_told_its_place_finds_it(runs, due_in):
    runs.asks("a")
    place = runs.asks("b", due_in=due_in).place
    behind = runs.asks("c", due_in=due_in).place

    again = runs.asks("c", due_in=due_in, place=Place()).place
    found = runs.asks("b", due_in=due_in, place=Place()).place

    assert (found, again) == (place, behind)
    assert behind.number > place.number


def test_an_heir_that_was_not_told_its_place_leaves_none_behind(runs):
    runs.asks("a")
    runs.asks("b")
    runs.releases("a")

    assert runs.has("b", place=Place())
    runs.releases("b")

    assert runs.holder() is None
    assert runs.new_one_has("c")


def test_a_lock_that_expired_is_not_handed_to_its_asker_but_given(runs, let_time_pass):
    runs.asks("a")
    runs.asks("b")
    runs.runs_out("a", let_time_pass)

    assert runs.has("b", place=Place())
    runs.releases("b")
    assert runs.holder() is None


def test_places_lapse_when_their_owners_show_no_sign_of_life(runs, let_time_pass):
    runs.asks("a")
    for letter in "bcdefg":
        runs.asks(letter)
    let_time_pass(PLACE_LIVES * 0.9)
    runs.asks("g")
    let_time_pass(PLACE_LIVES * 0.1 + AFTER)

    runs.releases("a")

    assert runs.holder() == "g"


def test_places_that_have_lapsed_keep_nobody_waiting_however_many_they_are(runs, let_time_pass):
    runs.asks("a")
    for number in range(1000):
        runs.asks(f"dead{number}", due_in=0.001 if number % 2 else None)
    runs.asks("b")
    let_time_pass(PLACE_LIVES * 0.9)
    runs.asks("b")
    let_time_pass(PLACE_LIVES * 0.1 + AFTER)

    runs.releases("a")

    assert runs.has("b")


def test_who_leaves_is_passed_over(runs):
    runs.asks("a")
    runs.asks("b")
    runs.asks("c")

    assert not runs.leaves("b")
    runs.releases("a")

    assert runs.holder() == "c"


def test_who_leaves_when_the_lock_was_handed_over_already_passes_it_on(runs):
    runs.asks("a")
    runs.asks("b")
    runs.asks("c")
    runs.releases("a")

    assert runs.leaves("b")

    assert runs.holder() == "c"


def test_a_lock_that_expired_goes_to_who_waits_and_not_to_who_comes(runs, let_time_pass):
    runs.asks("a")
    runs.asks("b")
    runs.runs_out("a", let_time_pass)

    refused = runs.asks("c")

    assert not refused.is_acquired
    assert refused.holder.task_id == "task-b"
    assert runs.holder() == "b"
    assert runs.has("b")


def test_a_lock_that_expired_goes_to_the_first_who_waits_whoever_asks_first(runs, let_time_pass):
    runs.asks("a")
    runs.asks("b")
    runs.asks("c")
    runs.runs_out("a", let_time_pass)

    assert not runs.has("c")
    assert runs.holder() == "b"


def test_who_waits_learns_when_the_lease_that_it_meets_would_end(runs):
    began = time.monotonic()
    runs.asks("a", ttl=LONG)

    answer = runs.asks("b")
    assert LONG - AFTER - (time.monotonic() - began) < answer.look_in <= LONG


def test_a_run_that_is_due_is_given_way(runs, let_time_pass):
    runs.asks("a")
    runs.asks("b", due_in=0.3)
    let_time_pass(0.3 + AFTER)
    runs.releases("a")

    assert runs.holder() is None
    assert not runs.new_one_has("c")
    refused = runs.asks("d")
    assert not refused.is_acquired
    assert refused.holder.task_id == "task-b"
    assert runs.has("b2", task_id="task-b", place=runs.places["b"])
    runs.leaves("d")
    runs.releases("b2")
    assert runs.holder() is None  # b is not in line any more


def test_a_run_that_is_due_and_does_not_come_is_not_waited_for_any_longer(runs, let_time_pass):
    runs.asks("a")
    runs.asks("b", due_in=0.1)
    let_time_pass(0.1 + AFTER)
    runs.releases("a")

    let_time_pass(runs.asks("c").look_in + AFTER)

    assert runs.has("c")


def test_a_run_that_is_not_due_is_passed_a_few_times_and_then_waited_for(runs):
    runs.asks("a")
    runs.asks("b", due_in=5.0)

    last = runs.pass_on_to_new_ones("a")
    runs.releases(last)

    assert not runs.new_one_has("late")
    assert runs.has("b")


def test_a_run_that_comes_too_late_knows_how_many_have_passed_it(runs, let_time_pass):
    runs.asks("a")
    place = runs.asks("b", due_in=0.1).place
    runs.asks("other", due_in=5.0)
    let_time_pass(0.1 + DUE_FOR + AFTER)
    last = runs.pass_on_to_new_ones("a")

    again = runs.asks("b", due_in=5.0)

    assert again.place == place._replace(due_in=5.0)
    assert again.seen == MOST_PASSES
    runs.releases(last)
    assert not runs.new_one_has("late")


def test_a_count_that_the_line_has_begun_anew_is_known_to_be_another(runs):
    runs.asks("a")

    answer = runs.asks("b", due_in=5.0, place=Place(number=7, served=1000))

    assert answer.place == Place(number=7, served=0, due_in=5.0)
    assert answer.seen == 0


def test_who_waits_behind_a_run_that_is_not_due_is_handed_the_lock_and_that_counts(runs):
    runs.asks("a")
    assert runs.asks("b", due_in=5.0).seen == 0
    runs.asks("c")

    runs.releases("a")

    assert runs.holder() == "c"
    assert runs.asks("b", due_in=5.0).seen == 1


def test_runs_that_have_been_passed_in_their_queue_do_not_wait_for_one_another(runs):
    runs.asks("a")
    runs.asks("b", due_in=5.0)
    runs.asks("c", due_in=5.0)
    last = runs.pass_on_to_new_ones("a")
    runs.asks("e")  # awake, and new

    runs.releases(last)

    assert runs.holder() is None
    assert not runs.has("e")
    assert runs.has("c")


def test_who_has_been_passed_is_handed_the_lock_while_it_is_awake(runs):
    runs.asks("a")
    runs.asks("b", due_in=5.0)
    runs.asks("c", due_in=5.0)
    last = runs.pass_on_to_new_ones("a")
    runs.asks("c")

    runs.releases(last)

    assert runs.holder() == "c"


def test_not_even_such_as_have_seen_as_many_pass_one_in_its_queue_without_limit(
    runs, let_time_pass
):
    # Given a run in its queue, and five later runs that are awake. When one of them gets the
    # lock, a new one comes.
    runs.asks("holder")
    runs.asks("q", due_in=60.0)
    line = [f"w{number}" for number in range(5)]
    for letter in line:
        runs.asks(letter)
    passes = 0
    holder = "holder"

    while passes < 10 * MOST_PASSES_IN_ALL:
        runs.releases(holder)
        holder = line.pop(0)
        if not runs.has(holder):
            break
        passes += 1
        let_time_pass(0.001)  # numbers are times
        line.append(f"w{5 + passes}")
        runs.asks(line[-1])

    assert passes == MOST_PASSES_IN_ALL
    assert runs.has("q")


def test_those_who_came_before_are_let_in_before_however_many_they_are(runs):
    runs.asks("a")
    before = [f"b{number}" for number in range(MOST_PASSES + 2)]
    for letter in before:
        runs.asks(letter)
    runs.asks("c", due_in=5.0)

    runs.releases("a")

    for letter in before:
        assert runs.has(letter)
        runs.releases(letter)


def test_a_run_keeps_its_place_when_it_goes_to_its_queue_and_when_it_is_back(runs, let_time_pass):
    runs.asks("a")
    first = runs.asks("b").place
    runs.asks("c")

    queued = runs.asks("b", due_in=0.1).place
    let_time_pass(0.1 + AFTER)
    again = runs.asks("b").place
    runs.releases("a")

    assert first.number == queued.number == again.number
    assert runs.holder() == "b"


def test_nobody_stands_in_line_behind_itself(runs):
    runs.asks("a")

    again = runs.asks("a2", task_id="task-a")
    runs.releases("a")

    assert again.place is None
    assert runs.holder() is None


def test_a_lock_that_is_kept_for_a_retry_says_so_and_is_not_handed_over(runs, store):
    runs.asks("a")
    store.hold(KEY, "a", LONG)
    answer = runs.asks("b")
    assert (answer.is_kept, answer.is_holder_queued) == (False, False)

    runs.releases("a")

    answer = runs.asks("b")
    assert not answer.is_acquired
    assert answer.is_holder_queued
    assert runs.has("a2", task_id="task-a", place=Place())


def test_a_retry_hands_the_lock_to_those_who_stood_in_line_before_it_took_it(runs, store):
    runs.asks("a")
    store.hold(KEY, "a", LONG)
    runs.asks("b")
    runs.releases("a")
    runs.new_one_has("a")

    runs.releases("a")

    assert runs.holder() == "b"


def test_a_lock_that_was_handed_over_can_be_kept_for_a_retry_like_any(runs, store):
    runs.asks("a")
    runs.asks("b")
    runs.releases("a")
    runs.asks("b")
    store.hold(KEY, "b", LONG)
    runs.releases("b")

    assert not runs.has("c")
    assert runs.has("b2", task_id="task-b", place=Place())


def test_a_lock_that_is_kept_for_a_time_has_no_holder_in_a_queue(runs):
    began = time.monotonic()
    runs.asks("a")
    runs.asks("b")

    runs.releases("a", at_least_for=LONG)

    answer = runs.asks("b")
    assert not answer.is_acquired
    assert (answer.is_kept, answer.is_holder_queued) == (True, False)
    assert LONG - AFTER - (time.monotonic() - began) < answer.look_in <= LONG


def test_who_stood_in_line_stands_there_again_in_a_store_that_has_lost_its_data(runs, lose_data):
    runs.asks("a")
    for letter in "bc":
        runs.asks(letter)
    lose_data()
    runs.asks("a")

    runs.asks("c")
    runs.asks("b")
    runs.releases("a")

    assert runs.holder() == "b"


@pytest.mark.parametrize("task_id", ["", "forger"])
@pytest.mark.parametrize("due_in", [None, 1.0])
def test_a_forged_number_takes_no_place_from_another(store, due_in, task_id):
    # Given a run that waits in line, and a forger that asks with the number of that run
    forger = Claimant(task_id, "celery@there", 13)
    store.acquire(LockRequest(KEY, "a", 60.0, Claimant("a", "celery@here", 11)))
    theirs = Claimant("theirs" if task_id else "", "celery@here", 12)
    place = store.acquire(LockRequest(KEY, "theirs", 60.0, theirs, Place(due_in=due_in))).place

    given = store.acquire(LockRequest(KEY, "forger", 60.0, forger, place)).place
    store.release(KEY, "forger", may_wait=True)

    # Then the forger gets a place of its own, behind that run
    assert given.number > place.number
    assert store.acquire(LockRequest(KEY, "theirs", 60.0, theirs, place)).place == place


def test_a_delivery_takes_over_the_place_of_the_one_before_which_cannot_leave_it_any_more(store):
    me = Claimant("me", "celery@here", 12)
    store.acquire(LockRequest(KEY, "a", 60.0, Claimant("a", "celery@here", 11)))
    place = store.acquire(LockRequest(KEY, "first", 60.0, me, Place())).place

    assert store.acquire(LockRequest(KEY, "second", 60.0, me, place)).place == place
    store.release(KEY, "first", may_wait=True)
    store.release(KEY, "a")

    assert store.holder(KEY).task_id == "me"
