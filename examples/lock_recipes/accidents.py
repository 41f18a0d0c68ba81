"""The failures. Each function causes one, and reports what it observed.

Processes are killed and stopped for real. Nothing here knows which lock it is dealing with.
"""

from __future__ import annotations

import os
import signal
import sqlite3
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from operator import attrgetter, methodcaller
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from redis_server import RedisServer

from .buyers import Buyer
from .recipes import TTL, Recipe
from .redlock import Redlock
from .shop import Shop

#: Seconds after which a lock that nobody extends has expired.
LONG = 1.3 * TTL
#: Seconds that Redis hangs, and that clients wait for an answer.
HANGS, PATIENCE = 3.0, 1.0
BUYERS, TICKETS = 50, 10


class Outcome(NamedTuple):
    """What came of an accident.

    Attributes:
        is_good: Whether the lock does no harm.
        happened: In words.
    """

    is_good: bool
    happened: str


class Scene:
    """Where an accident happens: one kind of lock, one name, one Redis.

    Args:
        recipe: The kind of lock.
        server: The Redis.
        name: Of the lock; nobody else on the server uses it.
    """

    def __init__(self, recipe: type[Recipe], server: RedisServer, name: str) -> None:
        self.recipe, self.server, self.name = recipe, server, name
        self.client = server.client()
        self._buyers: list[Buyer] = []

    def buyer(self) -> Buyer:
        """A new one, in a process of its own."""
        self._buyers.append(Buyer(self.recipe, self.server.port, self.name))
        return self._buyers[-1]

    def lock(self) -> Recipe:
        """One for a thread of this process."""
        return self.recipe(self.server.client(), self.name)

    def __enter__(self) -> Scene:
        return self

    def __exit__(self, *_: object) -> None:
        for buyer in self._buyers:
            buyer.kill()
        self.client.close()


def no_accident(scene: Scene, patience: float = 30.0) -> Outcome:
    """The sale as tutorials show it: 50 buyers in threads, 10 tickets."""
    shop = Shop(scene.client, scene.name, TICKETS)
    with ThreadPoolExecutor(BUYERS) as threads:
        list(threads.map(lambda _: scene.lock().buy(shop, patience), range(BUYERS)))
    return Outcome(shop.sold <= TICKETS, f"sold {shop.sold} of {TICKETS} tickets")


def impatience(scene: Scene) -> Outcome:
    """Buyers who wait less than the sale takes."""
    return no_accident(scene, patience=0.05)


def sold_out(scene: Scene) -> Outcome:
    """There is nothing to buy."""
    scene.lock().buy(Shop(scene.client, scene.name, tickets=0), patience=1.0)
    is_free = scene.lock().acquire()
    return Outcome(
        is_free,
        "the next buyer gets the lock"
        if is_free
        else "the next buyer waits until the lock expires",
    )


def killed(scene: Scene) -> Outcome:
    """The process that has the lock is killed."""
    first, second = scene.buyer(), scene.buyer()
    first.acquire()
    first.kill()
    return _after_death(scene, second)


def killed_halfway(scene: Scene) -> Outcome:
    """The process is killed as soon as Redis has answered its first command."""
    first, second = scene.buyer(), scene.buyer()
    try:
        first.do(_acquire_and_die)
    except EOFError:
        return _after_death(scene, second)
    raise AssertionError("the process was not killed")


def _after_death(scene: Scene, second: Buyer) -> Outcome:
    if scene.client.ttl(scene.name) == -1:  # Redis' word for a key that never expires
        return Outcome(False, "locked for ever")
    is_free = second.acquire(within=10 * TTL)
    return Outcome(is_free, "free once the lock expires" if is_free else "still locked")


def _acquire_and_die(lock: Recipe) -> None:
    ask = redis.Redis.execute_command

    def ask_and_die(*args: Any, **options: Any) -> None:
        ask(*args, **options)
        os.kill(os.getpid(), signal.SIGKILL)

    redis.Redis.execute_command = ask_and_die  # type: ignore[method-assign]
    lock.acquire()
    os.kill(os.getpid(), signal.SIGKILL)  # one question was all that it took


def clock_ahead(scene: Scene) -> Outcome:
    """Another machine's clock is a minute ahead."""
    first, second = scene.buyer(), scene.buyer()
    second.do(_set_clock_ahead, 60.0)
    first.acquire()
    return _second_while_first_works(second.acquire())


def _set_clock_ahead(_lock: Recipe, seconds: float) -> None:
    clock = time.time
    time.time = lambda: clock() + seconds


def two_find_it_expired(scene: Scene) -> Outcome:
    """The holder was killed, and two ask for its lock at the same moment."""
    dead = scene.buyer()
    dead.acquire()
    dead.kill()
    time.sleep(LONG)
    one, other = scene.lock(), scene.lock()
    _read_together(one, other)
    with ThreadPoolExecutor(2) as threads:
        answers = list(threads.map(methodcaller("acquire"), (one, other)))
        winner = (one, other)[answers.index(True)]
        winner.client = scene.client
        winner.release()
    is_free = scene.lock().acquire()
    return Outcome(
        is_free, "free after the release" if is_free else "still locked after the release"
    )


def _read_together(*locks: Recipe) -> None:
    """Let no GET of theirs return before all have been answered."""
    all_have_read = threading.Barrier(len(locks))
    for lock in locks:
        ask = lock.client.execute_command

        def ask_in_step(name: str, *args: Any, _ask: Callable[..., Any] = ask, **how: Any) -> Any:
            answer = _ask(name, *args, **how)
            if name == "GET":
                all_have_read.wait()
            return answer

        lock.client.execute_command = ask_in_step  # type: ignore[method-assign]


def overrun(scene: Scene) -> Outcome:
    """The work takes longer than the ttl."""
    first, second, third = scene.buyer(), scene.buyer(), scene.buyer()
    first.acquire()
    if not _takes_over(second, scene):
        return _second_while_first_works(False)
    first.release()
    if third.acquire():
        return Outcome(False, "two holders at once, then a third")
    return _second_while_first_works(True)


def _takes_over(second: Buyer, scene: Scene) -> bool:
    """Whether it gets the lock when the first one's has expired. Its own will not expire."""
    is_in = second.acquire(within=LONG)
    scene.client.persist(scene.name)  # so that whatever frees it now, it is not the time
    return is_in


def _second_while_first_works(is_in: bool) -> Outcome:
    happened = "two holders at once" if is_in else "one holder at a time"
    return Outcome(not is_in, happened)


def answer_lost(scene: Scene) -> Outcome:
    """Redis hangs for a moment, and the client asks again."""
    with RedisServer() as server:
        # What redis-py does by itself since 6.0.
        again = {"retry": Retry(NoBackoff(), 10), "retry_on_error": [redis.TimeoutError]}
        lock = scene.recipe(server.client(socket_timeout=PATIENCE, **again), scene.name)
        lock.acquire()
        lock.release()  # it is connected now
        server.process.send_signal(signal.SIGSTOP)
        threading.Timer(HANGS, server.process.send_signal, [signal.SIGCONT]).start()
        if lock.acquire():
            return Outcome(True, "gets the lock")
        return Outcome(False, "locked out by its own lock")


def paused(scene: Scene) -> Outcome:
    """The process is paused for longer than the ttl, then extends its lock."""
    first, second = scene.buyer(), scene.buyer()
    first.acquire()
    first.pause()
    _takes_over(second, scene)
    first.resume()
    if first.do(methodcaller("extend")):
        return Outcome(False, "extends the new holder's lock and continues")
    return Outcome(True, "detects that it lost the lock")


def late_write(scene: Scene) -> Outcome:
    """The process is paused for longer than the ttl, then writes what it has worked out."""
    first, second = scene.buyer(), scene.buyer()
    with TemporaryDirectory() as folder:
        database = Path(folder, "shop.db")
        with closing(sqlite3.connect(database)) as connection, connection:
            connection.execute("CREATE TABLE ticket (buyer TEXT, number INTEGER)")
            connection.execute("INSERT INTO ticket VALUES ('nobody', 0)")
        first.acquire()
        first.pause()
        second.acquire(within=LONG)
        second.do(_write, database, "the second")
        first.resume()
        is_written = first.do(_write, database, "the first")
    if is_written:
        return Outcome(False, "its stale write overwrites a newer one")
    return Outcome(True, "the database rejects its stale write")


def _write(lock: Recipe, database: Path, buyer: str) -> bool:
    """Say whose the ticket is, unless a higher number has said so; locks without one have 0."""
    with closing(sqlite3.connect(database)) as connection, connection:
        rows = connection.execute(
            "UPDATE ticket SET buyer = ?, number = ? WHERE number <= ?",
            (buyer, lock.number, lock.number),
        )
        return bool(rows.rowcount)


def redlock_forgets(scene: Scene) -> Outcome:
    """One of three servers restarts empty, and another one is down."""
    with ExitStack() as stack:
        servers = [stack.enter_context(RedisServer()) for _ in range(3)]
        at_once = Retry(NoBackoff(), 0)
        clients = [server.client(retry=at_once) for server in servers]
        one, two, three = servers
        three.kill()
        for _ in range(5):  # the numbers of servers 1 and 2 have come so far
            earlier = Redlock(clients, scene.name)
            earlier.acquire()
            earlier.release()
        first, second = Redlock(clients, scene.name), Redlock(clients, scene.name)
        first.acquire()
        two.restart()
        three.restart()
        one.kill()
        return _both_have_it(first.number, second.number if second.acquire() else 0)


def forgets(scene: Scene) -> Outcome:
    """The server restarts empty."""
    with RedisServer() as server, Scene(scene.recipe, server, scene.name) as own:
        first, second = own.buyer(), own.buyer()
        first.acquire()
        first.pause()  # or it would put its lock back at its next renewal
        server.restart()
        number = second.do(attrgetter("number")) if second.acquire() else 0
        first.resume()
        return _both_have_it(first.do(attrgetter("number")), number)


def _both_have_it(first: int, second: int) -> Outcome:
    if not second:
        return Outcome(True, "one holder at a time")
    if second > first:
        return Outcome(True, "two holders; the newer has the higher fencing token")
    return Outcome(False, "two holders; the newer has the lower fencing token")
