"""However many backlogs there are, a worker holds little of them, and serves each in time."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from celery import Celery

from celery_singleton_lock.worker.backlog import fetcher
from celery_singleton_lock.worker.backlog.fetcher import MOST_FETCHED_BYTES, Fetcher
from celery_singleton_lock.worker.brokers.base import Backlog

SLOTS = 2


class Worker:
    """Its timer and its broker, while all locks are held. Calls come a step after a fetch."""

    is_stopping, is_reading = False, True

    def __init__(self, sizes, most, most_fetching):
        self.sizes = {Backlog("q", f"singleton:{{1}}:1:a:{n}"): s for n, s in enumerate(sizes)}
        self.now, self.timers, self.most_fetching = 0.0, [], most_fetching
        self.windows, self.held, self.served, self.ended = {}, {}, set(), []
        self.broker, self.wake_loop = self, lambda: None
        self.refusals = SimpleNamespace(note_success=lambda _: None)
        consumer = SimpleNamespace(
            app=Celery(set_as_current=False),
            controller=SimpleNamespace(max_concurrency=SLOTS),
            initial_prefetch_count=4 * SLOTS,
            task_consumer=SimpleNamespace(consuming_from=bool),
        )
        self.fetcher = Fetcher(consumer, self, most, self.sizes.keys, self.give_back)

    def later(self, seconds, call):
        self.timers.append((self.now + seconds, call))

    def fetch(self, backlog, window, on_room, on_call):
        self.windows.setdefault(backlog, (window, on_call))

    def has_fetched(self, backlog):
        return backlog in self.held

    def stop_fetching(self, backlog, refuses):
        del self.windows[backlog]

    def give_back(self, backlog):
        self.held.pop(backlog, None)
        self.ended.append(backlog)
        self.fetcher.fetch_soon(backlog)

    def steps(self, seconds):
        for backlog in self.sizes:
            self.fetcher.fetch_soon(backlog)
        while self.timers and self.now < seconds:
            self.timers.sort(key=lambda timer: timer[0])
            self.now, call = self.timers.pop(0)
            call()
            for backlog, (window, on_call) in self.windows.items() if self.is_reading else ():
                if self.held.get(backlog, 0) < window:
                    self.held[backlog] = self.held.get(backlog, 0) + 1
                    self.served.add(backlog)
                    on_call(self.sizes[backlog])
            yield


@pytest.fixture
def new_worker(monkeypatch):
    def new_worker(sizes, most=10_000, most_fetching=1000):
        worker = Worker(sizes, most, most_fetching)
        monkeypatch.setattr(fetcher, "time", SimpleNamespace(monotonic=lambda: worker.now))
        return worker

    return new_worker


@pytest.mark.parametrize(
    ("sizes", "most", "most_fetching"),
    [
        pytest.param([1_000_000] * 100, 10_000, 1000, id="large calls"),
        pytest.param([100, 50_000, 1_000_000] * 50, 10_000, 1000, id="all sizes"),
        pytest.param([50_000_000] * 20, 10_000, 1000, id="each is larger than the room"),
        pytest.param([100] * 100, 20, 1000, id="few unacknowledged messages"),
        pytest.param([100] * 100, 10_000, 10, id="few consumers"),
    ],
)
def test_backlogs_that_do_not_fit_together_take_turns(new_worker, sizes, most, most_fetching):
    worker = new_worker(sizes, most, most_fetching)
    room = max(MOST_FETCHED_BYTES, 4 * SLOTS * max(sizes))

    for _ in worker.steps(seconds=60):
        assert sum(count * worker.sizes[b] for b, count in worker.held.items()) <= 2 * room
        assert sum(worker.held.values()) <= 2 * most
        assert len(worker.windows) <= most_fetching

    assert worker.served == worker.sizes.keys()


def test_no_turn_ends_while_its_first_call_is_behind_other_messages(new_worker):
    worker = new_worker([100] * 20)

    for _ in worker.steps(seconds=60):
        worker.is_reading = worker.now > 30

    assert (worker.served, worker.ended) == (worker.sizes.keys(), [])


@pytest.mark.parametrize("large", [0, 1, 50])
def test_backlogs_with_small_calls_never_have_to_give_way(new_worker, large):
    worker = new_worker([1_000_000] * large + [100] * 200)

    list(worker.steps(seconds=60))

    small = {backlog for backlog, size in worker.sizes.items() if size == 100}
    assert small <= worker.held.keys()
    assert small.isdisjoint(worker.ended)
