"""A crowd that waits for a few locks, and accidents that befall what it depends on."""

from __future__ import annotations

import random
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any, NamedTuple

import psutil

from fleets import SentinelFleet
from history import Run
from rabbitmq_server import RabbitmqServer
from random_kills import Broker, Killer, Load, Step, has_an_answer, suspended
from redis_server import RedisServer
from waiting import wait_until

#: Seconds after an accident for which it can be the reason that a free lock idles.
AFTERMATH = 15.0
#: Seconds until the next accident is due.
LONGEST_WAY = 600.0
#: Lua that moves all of one list to another, from and to the ends that its arguments name.
MOVE_ALL = "while redis.call('LMOVE', KEYS[1], KEYS[2], ARGV[1], ARGV[2]) do end"


class Accident(NamedTuple):
    """One that is planned.

    Attributes:
        what: Ends: ``"worker"``, ``"broker"`` or ``"locks"``.
        share: Of the crowd that is done by then.
        pick: Which worker: from 0 to below 1.
    """

    what: str
    share: float
    pick: float


def plan(seed: int, **counts: int) -> list[Accident]:
    """So many of each kind, in random order, over the whole time that the crowd takes."""
    chance = random.Random(seed)
    kinds = [what for what, count in counts.items() for _ in range(count)]
    chance.shuffle(kinds)
    return [
        Accident(what, (number + chance.random()) / (len(kinds) + 1), chance.random())
        for number, what in enumerate(kinds)
    ]


class RabbitmqQueue:
    """A queue of a broker that loses nothing by itself; as :class:`random_kills.Broker`."""

    def __init__(self, server: RabbitmqServer, queue: str) -> None:
        self._server, self._queue = server, queue

    def restore_overdue(self) -> None:
        """It goes by connections, and not by time."""

    def restore_delivered(self) -> None:
        """It does so by itself when a worker dies."""

    def close_connections(self) -> None:
        """Close those of all its clients."""
        self._server.close_connections()

    def asks_for_more(self, process: psutil.Process) -> bool:
        """Who stops gets nothing more."""
        return False

    def lull(self, *consumers: psutil.Process) -> AbstractContextManager[None]:
        """Any moment is safe for a kill."""
        return nullcontext()

    def cut_off(self, consumers: Sequence[psutil.Process], load: Load) -> bool:
        """It sees by itself whose connection is gone."""
        return True

    def restart(self, workers: Sequence[psutil.Process], load: Load) -> None:
        """Stop it in good order and start it with what it had."""
        self._server.restart()

    def is_empty(self, *consumers: psutil.Process) -> bool:
        """Whether every message is acknowledged, also in the queue's backlogs."""
        counts = self._server.all_messages()
        backlogs = (name for name in counts if name.startswith(f"{self._queue}.singleton-backlog."))
        return not any(counts[name] for name in (self._queue, *backlogs))


class RedisQueue(Broker):
    """A queue of a Redis that keeps its data on a disk."""

    def __init__(self, server: RedisServer, *args: Any) -> None:
        super().__init__(*args)
        self._server = server

    def restore_delivered(self) -> None:
        """Restore now what workers had, who are all dead, as kombu would after its timeout."""
        for tag in reversed(self._client.zrange("unacked_index", 0, -1)):  # each to the front
            if not tag.startswith("backlog:"):
                self._connection.default_channel.qos.restore_by_tag(tag)

    @contextmanager
    def lull(self, *consumers: psutil.Process) -> Iterator[None]:
        """Hide the queued messages, and wait until these workers have noted all that they fetched.

        While the queue is long, Redis answers each fetch at once, so no moment is safe for a kill.
        Afterwards the messages are at the front of the queue again, in their order.
        """
        ports = self._ports_of(*consumers)

        def is_settled() -> bool:
            # At each look, because the workers requeue runs meanwhile.
            self._client.eval(MOVE_ALL, 2, self._queue, self._hidden, "RIGHT", "LEFT")
            return not any(has_an_answer(each, ports) for each in self._client.client_list())

        try:
            wait_until(is_settled, "no message is on its way to these workers")
            yield
        finally:
            self._client.eval(MOVE_ALL, 2, self._hidden, self._queue, "LEFT", "RIGHT")

    def restart(self, workers: Sequence[psutil.Process], load: Load) -> None:
        """Kill it, and start it with what it had.

        Not while it hands out a message, which would be nowhere then: kombu would lose it.
        """

        def kill() -> bool:
            with ExitStack() as until_restarted:
                with self.lull(*workers):
                    until_restarted.enter_context(suspended(workers))
                    if not self.cut_off(workers, load):
                        return False
                self._server.restart()
                return True

        wait_until(kill, "each task that is not done has a message")


def fail_over(fleet: SentinelFleet) -> None:
    """Kill the primary of the locks, and have it come back once another one has taken over."""
    primary = fleet.primary()
    primary.kill()
    wait_until(lambda: fleet.primary() is not primary, "another one has taken over")
    primary.come_back(behind=fleet.primary())
    wait_until(fleet.is_settled, "the Sentinels agree again")


class Crowd:
    """Runs that have all come before the first one starts, and what befalls them.

    Args:
        load: Theirs.
        killer: Of their workers.
        mishaps: What to do for each kind of accident but the death of a worker.
    """

    def __init__(
        self, load: Load, killer: Killer, mishaps: Mapping[str, Callable[[], object]]
    ) -> None:
        self._load, self._killer, self._mishaps = load, killer, mishaps
        self._size, self._began = len(load.task_ids), time.monotonic()
        #: What, when it began, and when it was over.
        self._accidents: list[tuple[str, float, float]] = []

    def befall(self, accident: Accident) -> None:
        """Have it happen as soon as enough are done."""
        self._wait(lambda: self._done() >= accident.share * self._size, "enough are done")
        began = time.monotonic()
        if accident.what == "worker":
            self._killer.carry_out(Step(0.0, accident.what, accident.pick))
        else:
            self._mishaps[accident.what]()
        self._accidents.append((accident.what, began, time.monotonic()))
        self._report(accident.what)

    def wait_for_the_last(self) -> None:
        """Until all are done."""
        self._wait(lambda: self._done() == self._size, "all are done")
        self._report("done")

    def _report(self, what: str) -> None:
        print(f"{time.monotonic() - self._began:6.1f} s: {what}, {self._load}", flush=True)

    def _wait(self, condition: Callable[[], bool], what: str) -> None:
        def look() -> bool:
            self._killer.supervise()
            time.sleep(0.1)  # a look costs the servers more than a run does
            return condition()

        wait_until(look, what, timeout=LONGEST_WAY)

    def _done(self) -> int:
        return self._size - len(self._load.undone())

    def idle_times(self, runs: Sequence[Run]) -> dict[str, list[float]]:
        """Seconds in which a lock was free although somebody waited, by the last accident.

        Args:
            runs: All of that lock.
        """
        found = defaultdict(list)
        free_since = runs[0].end
        for run in runs[1:]:
            reasons = [
                what
                for what, began, done in self._accidents
                if began < run.start and free_since < done + AFTERMATH
            ]
            found[reasons[-1] if reasons else "none"].append(run.start - free_since)
            free_since = max(free_since, run.end)
        return found


def figures(seconds: Sequence[float]) -> str:
    """Of how long something took."""
    ordered = sorted(seconds)
    median, late = (ordered[int(share * len(ordered))] for share in (0.5, 0.99))
    return (
        f"{len(ordered):6d} times, {median * 1000:6.1f} ms (median), {late * 1000:7.1f} ms (p99), "
        f"{ordered[-1] * 1000:7.1f} ms at most"
    )
