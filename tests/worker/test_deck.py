"""When a waiting run may have a slot, and that no accident on deck loses or repeats it."""

from __future__ import annotations

import signal
import time
from contextlib import closing

import psutil
import pytest

from celery_singleton_lock.inspection import discarding
from celery_singleton_lock.worker.brokers.redis_list import POLL_INTERVAL
from support.apps.worker_app import history, open_gate
from support.tasks.deck_tasks import by_callable, early, order, with_callable_limit
from support.waiting import DEADLINE, wait_until
from support.worker.long_lines import runs_other_tasks, starts
from support.worker.safe_kills import main_of
from support.worker.tiers import IN_CI, SLOW, for_each, row

TO_THE_WORKER = {"reply": True, "limit": 1, "timeout": DEADLINE}


class Sale:
    """Three orders in one worker. The first waits at its gate, and the second may be on deck."""

    def __init__(self, fleet, label, lock_server):
        self.fleet = fleet
        self._label = label
        self._lock_server = lock_server

    def open(self, task=order, gate="", **options):
        """``gate`` and ``options`` are for the second order."""
        fleet, label = self.fleet, self._label
        self.key = order.lock(label).key
        self.sent = []
        with order.lock(label), self._lock_server.client() as client:
            for its_gate, its_options in (label, {}), (gate, options), ("", {}):
                self.sent += fleet.publish(task, label, its_gate, **its_options)
                fleet.wait_until_parked(self.key, len(self.sent))
            client.hincrby(self.key, "since_us", 3600_000_000)  # so this hold counts as brief
        wait_until(lambda: history().runs(label), "the first order runs")
        self.second = self.sent[1]

    def process_on_deck(self):
        self.fleet.wait_for_log(f"{self.second} is on deck")
        return psutil.Process(wait_until(lambda: self.active().get(self.second), "it is active"))

    def active(self):
        host = self.fleet.workers[0].hostname()
        calls = self.fleet.app.control.inspect([host], timeout=DEADLINE).active()[host]
        return {call["id"]: call["worker_pid"] for call in calls}

    def finish(self, count=3):
        """The task ids in the order of their starts."""
        open_gate(self._label)
        return starts(self._label, count)


@pytest.fixture
def new_sale(new_fleet, label, lock_server):
    def new_sale(kind="redis", on_deck_for=20, **settings):
        fleet = new_fleet(
            kind, include=["support.tasks.deck_tasks"], on_deck_for=on_deck_for, **settings
        )
        fleet.start()
        return Sale(fleet, label, lock_server)

    return new_sale


def test_a_run_on_deck_gets_the_lock_without_the_main_process(new_sale):
    sale = new_sale(on_deck_for=3600)
    sale.open()
    sale.process_on_deck()
    main = main_of(sale.fleet.workers[0])

    main.suspend()
    started = sale.finish(2)
    main.resume()

    assert started == sale.sent[:2]
    assert sale.finish() == sale.sent


@pytest.mark.by_version
@pytest.mark.parametrize(
    ("kind", "task"),
    [row(IN_CI, "redis", order), row(SLOW, "redis", by_callable), row(SLOW, "quorum", order)],
)
def test_behind_a_slow_order_it_frees_its_slot_and_keeps_its_place(new_sale, kind, task):
    sale = new_sale(kind, on_deck_for=0.1)
    sale.open(task)
    sale.fleet.wait_for_log(f"{sale.second} is on deck")

    runs_other_tasks(sale.fleet)

    assert sale.second not in sale.active()
    assert sale.finish() == sale.sent


@pytest.mark.by_version
@for_each("how", SIGKILL=IN_CI, SIGTERM=SLOW)
def test_it_still_runs_if_its_process_is_killed(new_sale, how):
    sale = new_sale()
    sale.open()

    sale.process_on_deck().send_signal(signal.Signals[how])

    assert sorted(sale.finish()) == sorted(sale.sent)
    assert sale.fleet.final_state(sale.second) == "SUCCESS"


def test_it_is_not_repeated_if_its_process_is_killed_in_the_body(new_sale, label):
    sale = new_sale()
    sale.open(gate="never open")
    process = sale.process_on_deck()
    open_gate(label)
    wait_until(lambda: len(history().runs(label)) == 2, "its body runs")

    process.kill()

    assert sale.fleet.final_state(sale.second) == "FAILURE"
    assert sale.finish(2) == sale.sent


@for_each("how", revoke=IN_CI, expiry=SLOW, terminate=SLOW, SIGUSR1=SLOW, stamp=SLOW)
def test_it_does_not_run_if_it_is_revoked_or_expires(new_sale, label, how):
    sale = new_sale()
    control = sale.fleet.app.control
    to_worker = {"destination": [sale.fleet.workers[0].hostname()], **TO_THE_WORKER}
    sale.open(expires=8 if how == "expiry" else None, stamped_headers=["sale"], sale=label)
    sale.process_on_deck()

    if how == "expiry":
        time.sleep(8)
    elif how == "stamp":
        control.broadcast("revoke_by_stamped_headers", {"headers": {"sale": label}}, **to_worker)
    elif how == "SIGUSR1":
        control.revoke(sale.second, terminate=True, signal=how, **to_worker)
    else:
        control.revoke(sale.second, terminate=how == "terminate", **to_worker)

    assert sale.finish(2) == sale.sent[::2]
    assert sale.fleet.final_state(sale.second) == "REVOKED"


@pytest.mark.by_version
@for_each("limit", soft_time_limit=IN_CI, time_limit=SLOW)
def test_its_time_limit_counts_from_the_lock(new_sale, label, limit):
    sale = new_sale()
    sale.open(gate="never open", **{limit: 3})
    sale.process_on_deck()
    time.sleep(3.5)

    open_gate(label)

    assert sale.fleet.final_state(sale.sent[2]) == "SUCCESS"
    assert sale.finish(2) == sale.sent
    assert "TimeLimitExceeded" in repr(sale.fleet.app.AsyncResult(sale.second).result)


@SLOW
def test_it_still_runs_if_its_process_freezes_until_its_time_limit_kills_it(new_sale):
    sale = new_sale()
    sale.open(time_limit=3)

    sale.process_on_deck().suspend()

    assert sorted(sale.finish()) == sorted(sale.sent)
    assert sale.fleet.final_state(sale.second) == "SUCCESS"


@SLOW
def test_it_still_runs_if_its_process_is_frozen_past_its_soft_time_limit(new_sale, label):
    sale = new_sale()
    sale.open(soft_time_limit=3)
    process = sale.process_on_deck()
    process.suspend()
    open_gate(label)
    sale.fleet.wait_for_log("Soft time limit")

    process.resume()

    assert sale.fleet.final_state(sale.second) == "SUCCESS"
    assert sorted(sale.finish()) == sorted(sale.sent)


@SLOW
def test_it_returns_to_a_queue_that_its_worker_has_left(new_sale):
    sale = new_sale()
    sale.open()
    process = sale.process_on_deck()
    sale.fleet.app.control.cancel_consumer(sale.fleet.queue)
    wait_until(lambda: sale.fleet.queued() == 1, "the parked order is handed back")

    process.kill()

    wait_until(lambda: sale.fleet.queued() == 2, "the order on deck is handed back")
    assert sale.finish(1) == sale.sent[:1]


@SLOW
def test_it_is_discarded_with_its_line(new_sale, monkeypatch):
    monkeypatch.setattr(discarding, "ON_DECK_FOR", 2)
    sale = new_sale(on_deck_for=5)
    sale.open()
    app = sale.fleet.app

    with app.connection() as link, closing(discarding.Discard(app, link, sale.key, 2.0)) as discard:
        assert sum(discard.run()) == 2

    assert sale.fleet.final_state(sale.second) == "REVOKED"
    assert sale.finish(1) == sale.sent[:1]


@SLOW
def test_its_message_stays_listed_so_that_it_soon_comes_again_after_a_crash(new_sale, label):
    sale = new_sale()
    sale.open(gate=f"{label}-second")
    sale.process_on_deck()

    time.sleep(3 * POLL_INTERVAL)

    with sale.fleet.broker_server.client() as broker:
        assert broker.zcard("unacked_index:held-back") == 2
        open_gate(label)
        wait_until(lambda: broker.zcard("unacked_index:held-back") == 1, "only the third is listed")
    open_gate(f"{label}-second")
    sale.finish()


@for_each("kind", redis=SLOW, direct=SLOW)
def test_a_worker_that_stops_leaves_it_to_the_next_one(new_sale, kind):
    sale = new_sale(kind, on_deck_for=4)
    sale.open()
    sale.process_on_deck()

    sale.fleet.workers[0].container.kill("SIGTERM")
    sale.fleet.wait_for_log(f"[{sale.second}] ignored")
    sale.fleet.start()
    sale.fleet.wait_until_parked(sale.key, 2)

    assert sale.finish() == sale.sent


@pytest.mark.parametrize(
    ("task", "setup"),
    [
        row(IN_CI, early, {}, id="acknowledged early"),
        row(SLOW, with_callable_limit, {}, id="a callable limit"),
        row(SLOW, order, {"needs_name": "renamed"}, id="a name is missing"),
        row(SLOW, order, {"pool": "threads"}, id="threads"),
        row(SLOW, order, {"worker_prefetch_multiplier": 1}, id="other tasks would not come"),
    ],
)
def test_no_run_goes_on_deck_where_that_could_do_harm(new_sale, task, setup):
    sale = new_sale(**setup)
    sale.open(task)

    assert sale.finish() == sale.sent
    assert "is on deck" not in sale.fleet.logs()


def test_only_a_call_whose_followers_are_parked_may_wait_out_a_close_race(new_fleet, new_label):
    fleet = new_fleet(include=["support.tasks.deck_tasks"])
    fleet.start()
    calls = {
        "named lock_args": fleet.publish(order, new_label()),
        "callable lock_args": fleet.publish(by_callable, new_label()),
        "callable lock_limit": fleet.publish(with_callable_limit.name, new_label()),
        "countdown": fleet.publish(order, new_label(), countdown=0.1),
    }

    assert {fleet.final_state(task_id) for (task_id,) in calls.values()} == {"SUCCESS"}

    logs = fleet.logs()
    may_wait = [how for how, (task_id,) in calls.items() if f"{task_id} may begin a burst" in logs]
    assert may_wait == ["named lock_args"]
