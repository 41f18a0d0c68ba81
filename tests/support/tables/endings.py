"""Every way in which a run can end: how to make it happen, and what becomes of lock and message.

One table, for the tests (``tests/worker/test_every_ending.py``) and for the documentation
(``endings_page.py``).
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Union

import celery
from packaging.version import Version

POOLS = ("prefork", "threads", "solo", "gevent", "eventlet")
OTHER_POOLS = POOLS[1:]
CELERY = Version(celery.__version__)
#: What is supported.
OLDEST = "5.4"


class Free(NamedTuple):
    """When the lock is free.

    Attributes:
        text: For people.
        within: Seconds after the body's end. Only the nightly rows are held to it.
    """

    text: str
    within: float


AT_ONCE = Free("immediately", 15.0)
NOTICED = Free("when detected", 20.0)
KILLED = Free("after the kill", 15.0)
BY_TTL = Free("after the TTL", 20.0)
NEVER_TAKEN = Free("never acquired", 15.0)


class Message(NamedTuple):
    """What becomes of the message.

    Attributes:
        text: For people.
        left: How many messages the broker may have when all is over.
    """

    text: str
    left: Sequence[int] = (0,)


DONE = Message("acknowledged")
AGAIN = Message("runs again")
BACK = Message("requeued", (1,))
LOST = Message("lost")
UNACKNOWLEDGED = Message("unacknowledged until the worker stops", (1,))
DONE_OR_BACK = Message("acknowledged or requeued", (0, 1))

#: A result's state; by the Celery version from which on it is so, where that differs.
State = Union[str, Mapping[str, str]]


class Outcome(NamedTuple):
    """What is to become of a run that ends in some way on some pool.

    Attributes:
        state: The state of its result.
        free: When its lock is free.
        message: What becomes of its message.
        runs: How many bodies have run when all is over.
        task: Another task than the ending's, of ``ending_tasks``.
    """

    state: State
    free: Free = AT_ONCE
    message: Message = DONE
    runs: int = 1
    task: str | None = None

    @property
    def states(self) -> set[str]:
        """The states that are right on the Celery that is installed."""
        return set(of_this_celery(self.state).split(" or "))


#: What is to become of it, or why it cannot happen; by the Celery version from which on it is so,
#: where that differs.
Fate = Union[Outcome, str]
Fates = Union[Fate, Mapping[str, Fate]]


@dataclass(frozen=True)
class Ending:
    """One way in which a run can end.

    Attributes:
        name: What ends it.
        how: What the task is asked to do; see ``ending_tasks``.
        outcomes: By pool; text where it cannot happen, with the reason.
        task: The task, of ``ending_tasks``.
        trigger: Makes it happen.
        options: For ``apply_async``.
        settings: For the worker, which is then this run's alone.
        own_worker: The pools on which a worker does not survive this, or not as it was.
        since: The first Celery that has this.
    """

    name: str
    how: str
    outcomes: Mapping[str, Fates]
    task: str = "end"
    trigger: Callable[[Any], None] = lambda scene: scene.send()
    options: Mapping[str, Any] = field(default_factory=dict)
    settings: Mapping[str, Any] = field(default_factory=dict)
    own_worker: Collection[str] = ()
    since: str = OLDEST

    def outcome(self, pool: str) -> Fate:
        """On this pool, with the Celery that is installed."""
        return of_this_celery(self.outcomes[pool])

    def needs_own_worker(self, pool: str) -> bool:
        """Whether on this pool it cannot happen in a worker that other tests use."""
        return bool(self.settings) or pool in self.own_worker

    def is_by_celery(self, pool: str) -> bool:
        """Whether on this pool the Celery makes a difference, to how it ends or how it is made."""
        fate = self.outcomes[pool]
        return (
            isinstance(fate, Mapping)
            or (isinstance(fate, Outcome) and isinstance(fate.state, Mapping))
            or self.since != OLDEST
            or self.trigger in TRIGGERED_IN_CELERY
        )

    @property
    def is_known_to_this_celery(self) -> bool:
        """Whether the Celery that is installed can do it."""
        return Version(self.since) <= CELERY


def of_this_celery(value: Any) -> Any:
    if not isinstance(value, Mapping):
        return value
    return next(value[v] for v in sorted(value, key=Version, reverse=True) if Version(v) <= CELERY)


# --- how to make them happen --------------------------------------------------------------------


def kill_the_child(scene: Any) -> None:
    """As the kernel does when memory is short."""
    os.kill(scene.start().pid, signal.SIGKILL)


def terminate_the_child(scene: Any) -> None:
    """SIGTERM from outside."""
    os.kill(scene.start().pid, signal.SIGTERM)


def revoke_with(name: str) -> Callable[[Any], None]:
    """``revoke(terminate=True)`` with this signal, while the body runs."""

    def revoke(scene: Any) -> None:
        scene.control("ping")  # a revoke is lost if the worker does not listen yet
        scene.start()
        scene.terminate(name)

    return revoke


def revoke_in_vain(scene: Any) -> None:
    """The body survives it, and goes on for as long as it likes."""
    revoke_with("SIGTERM")(scene)
    scene.wait_for_log("The end is ignored")
    # Celery 5.6 stores REVOKED twice, and the second write could overwrite the body's success.
    # A worker handles one command at a time, so its answer comes after both.
    scene.control("ping")
    scene.wait_for_state("REVOKED")
    scene.open_gate()


def terminate_in_vain(scene: Any) -> None:
    """The pool cannot end single runs."""
    revoke_with("SIGTERM")(scene)
    scene.wait_for_log("Terminating")
    scene.open_gate()


def revoke_before_the_start(scene: Any) -> None:
    """The worker knows of it when the message comes."""
    scene.revoke_and_wait()
    scene.send()


def shut_down_warm(scene: Any) -> None:
    """SIGTERM; the body has all the time that it wants."""
    scene.start()
    scene.signal_worker("SIGTERM")
    scene.wait_for_log("Warm shutdown")
    scene.open_gate()
    scene.worker.container.wait_for_exit()


def shut_down_cold(scene: Any) -> None:
    """SIGQUIT; a body that it cannot end has all the time that it wants."""
    scene.start()
    scene.signal_worker("SIGQUIT")
    if scene.pool == "threads" or (scene.pool == "solo" and Version("5.5") > CELERY):
        scene.wait_for_log("Cold shutdown", "will terminate all running tasks")
        scene.open_gate()
    if "ignore the end" in scene.ending.how:
        scene.wait_for_log("The end is ignored")
        # The main process stores that the run was ended. It must not do so after the body's end.
        if scene.pool == "prefork" and Version("5.5") <= CELERY:
            scene.wait_for_state("RETRY")
        scene.open_gate()
    # From 5.5 to 5.6 an error of Celery's own comes up there on threads, wherever the worker is at
    # that moment, and may be caught: then it goes on.
    may_go_on = scene.pool == "threads" and Version("5.5") <= CELERY < Version("5.7")
    if not may_go_on and (scene.pool != "solo" or Version("5.7") <= CELERY):
        scene.worker.container.wait_for_exit()


def shut_down_softly(scene: Any) -> None:
    """SIGQUIT, with a time in which the body may end."""
    scene.start()
    scene.signal_worker("SIGQUIT")
    scene.wait_for_log("Initiating Soft Shutdown")
    scene.open_gate()
    if scene.pool != "solo" or Version("5.7") <= CELERY:
        scene.worker.container.wait_for_exit()


def kill_the_worker(scene: Any) -> None:
    """SIGKILL to the main process, as after a power cut."""
    scene.start()
    scene.signal_worker("SIGKILL")
    scene.worker.container.wait_for_exit()


def kill_the_worker_that_shuts_down(scene: Any) -> None:
    """The grace period of a supervisor is over."""
    scene.start()
    scene.signal_worker("SIGTERM")
    scene.wait_for_log("Warm shutdown")
    scene.signal_worker("SIGKILL")
    scene.worker.container.wait_for_exit()


def restart_after(trigger: Callable[[Any], None]) -> Callable[[Any], None]:
    """Then a new worker, for whatever the first one left at the broker."""

    def trigger_and_restart(scene: Any) -> None:
        trigger(scene)
        scene.wait_for_death()
        scene.redeliver()
        scene.worker.container.start()
        scene.worker.ready()

    return trigger_and_restart


def die_of_memory(scene: Any) -> None:
    """The worker stops by itself, where Celery sees it."""
    scene.send()
    if scene.pool in ("prefork", "solo"):
        scene.worker.container.wait_for_exit()


def lose_the_connection(scene: Any) -> None:
    """The broker drops the worker's connections while the body runs."""
    scene.start()
    scene.drop_connections()


def lose_the_connection_for_a_while(scene: Any) -> None:
    """The copy that it delivers then finds the first one's lock, if it comes at all."""
    lose_the_connection(scene)
    if scene.is_late:
        scene.wait_for_copy()
        # Before 5.7 the copy stands behind the first one in the same child.
        if scene.pool != "prefork" or Version("5.7") <= CELERY:
            scene.wait_for_log("was requeued:")
    scene.open_gate()


def lose_the_connection_and_the_run(scene: Any) -> None:
    """The worker ends the run, where its pool can do that."""
    lose_the_connection(scene)
    if scene.pool != "prefork":
        scene.wait_for_copy()
        scene.open_gate()


def redeliver_while_it_runs(scene: Any) -> None:
    """What the broker does when the visibility timeout is over."""
    scene.start()
    scene.redeliver()
    scene.wait_for_log("was requeued:")
    scene.open_gate()


def redeliver_while_it_dies(scene: Any) -> None:
    """The copy that was refused for a while is the one that is left."""
    pid = scene.start().pid
    scene.redeliver()
    scene.wait_for_log("was requeued:")
    os.kill(pid, signal.SIGKILL)


def redeliver_behind_it(scene: Any) -> None:
    """The copy waits for the only slot, and finds the result."""
    scene.start()
    scene.redeliver()
    scene.wait_for_copy()
    scene.open_gate()


def shrink_the_pool(scene: Any) -> None:
    """By remote control."""
    scene.start()
    scene.control("pool_shrink", n=1)
    scene.open_gate()


def restart_the_pool(scene: Any) -> None:
    """By remote control."""
    scene.start()
    scene.control("pool_restart")
    scene.open_gate()


#: What they do, or wait for, is not the same on all Celerys.
TRIGGERED_IN_CELERY = (shut_down_cold, shut_down_softly, lose_the_connection_for_a_while)


# --- the table ----------------------------------------------------------------------------------

SAME = object()
NO_LIMITS = "this pool ignores time limits"
NO_SOFT_LIMIT = "this pool ignores soft time limits"
NO_CHILDREN = "this pool has no child processes"
IGNORES_THE_TIMEOUT = "Celery cannot sleep in the event loop, and lets the body finish"
NO_EVENT_LOOP = "this pool has no greenlets"
ONE_THREAD = "this pool hears nothing while a body runs"

#: A rejection is stored since Celery 5.7; before, nobody ever learns of it.
REJECTED = {"5.4": "PENDING", "5.7": "FAILURE"}


def _ending(name: str, how: str, prefork: Any, others: Any = SAME, **more: Any) -> Ending:
    outcomes: dict[str, Any] = {"prefork": prefork}
    for pool in OTHER_POOLS:
        outcome = more.pop(pool, others)
        outcomes[pool] = prefork if outcome is SAME else outcome
    return Ending(name, how, outcomes, **more)


SUCCESS, FAILURE, PENDING = Outcome("SUCCESS"), Outcome("FAILURE"), Outcome("PENDING")
SUCCESS_AGAIN = Outcome("SUCCESS", AT_ONCE, AGAIN, runs=2)
LATE = {"task": "end_late"}

BODIES: Sequence[Ending] = [
    _ending("it returns", "body: return", SUCCESS),
    _ending("it raises", "body: raise", FAILURE),
    _ending("`self.retry()`", "body: retry, once", SUCCESS_AGAIN),
    _ending(
        "`self.retry(throw=False)`, and it goes on",
        "body: retry and go on",
        SUCCESS_AGAIN,
    ),
    _ending(
        "`autoretry_for`",
        "body: raise what is retried, once",
        SUCCESS_AGAIN,
        task="end_autoretried",
    ),
    _ending("`self.retry()` too often", "body: retry", Outcome("FAILURE", AT_ONCE, AGAIN, runs=2)),
    _ending("`self.replace()`", "body: replace, once", SUCCESS_AGAIN),
    _ending("`Ignore`", "body: Ignore", PENDING),
    _ending("`Reject()`", "body: Reject", Outcome(REJECTED)),
    _ending(
        "`Reject(requeue=True)`, late acknowledgement",
        "body: Reject to the queue, once",
        SUCCESS_AGAIN,
        **LATE,
    ),
    _ending(
        "`Reject(requeue=True)`, early acknowledgement",
        "body: Reject to the queue, once",
        Outcome("PENDING", AT_ONCE, LOST),
    ),
    _ending("its result cannot be serialized", "body: return what cannot be stored", FAILURE),
    _ending(
        "the result backend raises",
        "body: return",
        FAILURE,
        task="end_unstored",
    ),
]

HOOKS: Sequence[Ending] = [
    _ending("`before_start` raises", "before_start: raise", Outcome("FAILURE", runs=0)),
    _ending("`before_start` raises `Ignore`", "before_start: Ignore", Outcome("PENDING", runs=0)),
    _ending("`before_start` raises `Reject()`", "before_start: Reject", Outcome(REJECTED, runs=0)),
    _ending(
        "`before_start` raises `Reject(requeue=True)`, late acknowledgement",
        "before_start: Reject to the queue, once",
        Outcome("SUCCESS", AT_ONCE, AGAIN),
        **LATE,
    ),
    _ending(
        "`before_start` raises `Reject(requeue=True)`, early acknowledgement",
        "before_start: Reject to the queue, once",
        Outcome("PENDING", AT_ONCE, LOST, runs=0),
    ),
    _ending(
        "`before_start` calls `self.retry()`",
        "before_start: retry, once",
        Outcome("SUCCESS", AT_ONCE, AGAIN),
    ),
    _ending("`on_success` raises", "on_success: raise", SUCCESS),
    # Before Celery 5.7 this ends a worker whose pool is solo.
    _ending("`on_failure` raises", "body: raise; on_failure: raise", FAILURE, own_worker=["solo"]),
    # Celery stores FAILURE when the retry is at the broker already: who stores first is a race.
    _ending(
        "`on_retry` raises",
        "body: retry, once; on_retry: raise",
        SUCCESS_AGAIN._replace(state="SUCCESS or FAILURE"),
    ),
    _ending("`after_return` raises", "after_return: raise", SUCCESS),
    _ending("`after_return` raises before `super()`", "before after_return: raise", SUCCESS),
]

SOFT = {"options": {"soft_time_limit": 3}}
HARD = {"options": {"time_limit": 3}, "own_worker": OTHER_POOLS}
TIMED_OUT = Outcome("FAILURE", KILLED)

LIMITS: Sequence[Ending] = [
    _ending("soft time limit", "body: wait", FAILURE, NO_SOFT_LIMIT, **SOFT),
    _ending(
        "soft time limit, caught",
        "body: wait, catch the soft limit",
        SUCCESS,
        NO_SOFT_LIMIT,
        **SOFT,
    ),
    _ending(
        "soft time limit in `before_start`",
        "before_start: wait",
        Outcome("FAILURE", runs=0),
        NO_SOFT_LIMIT,
        **SOFT,
    ),
    _ending("hard time limit", "body: wait", TIMED_OUT, NO_LIMITS, gevent=FAILURE, **HARD),
    _ending(
        "hard time limit, body swallows the `SystemExit`",
        "body: wait, ignore the end",
        TIMED_OUT,
        NO_LIMITS,
        gevent="the body of this pool gets a `Timeout`",
        **HARD,
    ),
    _ending(
        "hard time limit in a C call that holds the GIL",
        "body: hold the GIL",
        TIMED_OUT,
        NO_LIMITS,
        gevent=ONE_THREAD,
        **HARD,
    ),
    _ending(
        "hard time limit, and hooks that keep the main process busy meanwhile",
        "body: sleep for 4 s; on_failure: sleep for 6 s",
        Outcome({"5.4": "FAILURE", "5.7": "SUCCESS"}, KILLED),
        NO_LIMITS,
        gevent="hooks run in the body's greenlet",
        options={"time_limit": 2},
        own_worker=POOLS,
    ),
    _ending(
        "hard time limit in `before_start`",
        "before_start: wait",
        Outcome("FAILURE", KILLED, runs=0),
        NO_LIMITS,
        gevent=Outcome("FAILURE", runs=0),
        **HARD,
    ),
    _ending(
        "hard time limit, late, `acks_on_failure_or_timeout=False`",
        "body: wait, once",
        {"5.4": Outcome("FAILURE", KILLED), "5.5": Outcome("SUCCESS", KILLED, AGAIN, runs=2)},
        NO_LIMITS,
        gevent={"5.4": Outcome("FAILURE", AT_ONCE, UNACKNOWLEDGED), "5.7": SUCCESS_AGAIN},
        task="end_requeued",
        **HARD,
    ),
]

DEAD = Outcome("FAILURE", NOTICED)
#: 5.3 to 5.6 with billiard 4.3 acknowledge a `SystemExit` and store nothing.
EXITED = {"5.4": "PENDING", "5.7": "FAILURE"}
NO_CALLBACK = Outcome("PENDING", AT_ONCE, DONE)

DEATHS: Sequence[Ending] = [
    _ending(
        "child killed (SIGKILL, out of memory), early acknowledgement",
        "body: wait",
        DEAD,
        NO_CHILDREN,
        trigger=kill_the_child,
    ),
    _ending(
        "child killed, late acknowledgement",
        "body: wait",
        DEAD,
        NO_CHILDREN,
        trigger=kill_the_child,
        **LATE,
    ),
    _ending(
        "child killed, late, `reject_on_worker_lost`",
        "body: kill itself, once",
        Outcome("SUCCESS", NOTICED, AGAIN, runs=2),
        NO_CHILDREN,
        task="end_rejecting",
    ),
    _ending(
        "child killed, `retry_on_worker_lost`",
        "body: kill itself, once",
        Outcome("SUCCESS", NOTICED, AGAIN, runs=2),
        NO_CHILDREN,
        task="end_retrying",
        since="5.7",
    ),
    _ending(
        "child killed after its result was stored, `reject_on_worker_lost`",
        "after_return: kill itself, once",
        Outcome("SUCCESS", NOTICED),
        NO_CHILDREN,
        task="end_rejecting",
    ),
    _ending(
        "child killed with its result stored and the lock not given back",
        "before after_return: kill itself, once",
        Outcome("SUCCESS", NOTICED),
        NO_CHILDREN,
        task="end_rejecting",
    ),
    _ending("`os._exit()`", "body: exit", DEAD, NO_CHILDREN),
    _ending("segmentation fault", "body: crash", DEAD, NO_CHILDREN),
    _ending(
        "SIGTERM to the child from outside",
        "body: wait",
        FAILURE,
        NO_CHILDREN,
        trigger=terminate_the_child,
    ),
    _ending(
        "`SystemExit`",
        "body: SystemExit",
        Outcome(EXITED),
        NO_CALLBACK,
        own_worker=POOLS,
    ),
    _ending(
        "`KeyboardInterrupt`",
        "body: KeyboardInterrupt",
        Outcome(EXITED),
        NO_CALLBACK,
        own_worker=POOLS,
    ),
    _ending(
        "`MemoryError`, early acknowledgement (on prefork and solo the worker stops)",
        "body: MemoryError",
        FAILURE,
        trigger=die_of_memory,
        own_worker=POOLS,
    ),
    _ending(
        "`MemoryError`, late acknowledgement (on prefork and solo the worker stops)",
        "body: MemoryError",
        Outcome("FAILURE", AT_ONCE, BACK),
        Outcome("FAILURE", AT_ONCE, UNACKNOWLEDGED),
        solo=Outcome("FAILURE", AT_ONCE, BACK),
        trigger=die_of_memory,
        own_worker=POOLS,
        **LATE,
    ),
]

REVOKED = Outcome("REVOKED")

REVOCATIONS: Sequence[Ending] = [
    _ending(
        "`revoke(terminate=True)`",
        "body: wait",
        REVOKED,
        gevent={"5.4": "this pool cannot end single runs before Celery 5.5", "5.5": REVOKED},
        threads="this pool cannot end single runs",
        solo=ONE_THREAD,
        trigger=revoke_with("SIGTERM"),
        own_worker=OTHER_POOLS,
    ),
    _ending(
        "`revoke(terminate=True)` that the body survives",
        "body: wait, ignore the end",
        SUCCESS,
        "a `GreenletExit` has no survivors here",
        threads="this pool cannot end single runs",
        solo=ONE_THREAD,
        trigger=revoke_in_vain,
        own_worker=POOLS,  # billiard would report a later crash of that process as REVOKED
    ),
    _ending(
        "`revoke(terminate=True)` in a C call that holds the GIL",
        "body: hold the GIL",
        REVOKED,
        ONE_THREAD,
        threads="this pool cannot end single runs",
        trigger=revoke_with("SIGTERM"),
        own_worker=OTHER_POOLS,
    ),
    _ending(
        '`revoke(terminate=True, signal="SIGKILL")`',
        "body: wait",
        Outcome("REVOKED", NOTICED),
        NO_CHILDREN,
        trigger=revoke_with("SIGKILL"),
        own_worker=OTHER_POOLS,
    ),
    _ending(
        '`revoke(terminate=True, signal="SIGUSR1")`',
        "body: wait",
        Outcome("REVOKED or FAILURE"),
        NO_CHILDREN,
        trigger=revoke_with("SIGUSR1"),
        own_worker=POOLS,  # its process survives, as above
    ),
    _ending(
        "`revoke(terminate=True)` on a pool that cannot",
        "body: wait",
        "see above",
        "see above",
        threads=SUCCESS,
        solo=ONE_THREAD,
        trigger=terminate_in_vain,
        own_worker=OTHER_POOLS,
    ),
    _ending(
        "revoked before its start",
        "body: return",
        Outcome("REVOKED", NEVER_TAKEN, runs=0),
        trigger=revoke_before_the_start,
    ),
    _ending(
        "expired before its start",
        "body: return",
        Outcome("REVOKED", NEVER_TAKEN, runs=0),
        options={"expires": -1},
    ),
]

#: 5.4 takes a run that a cold shutdown ended for one that failed.
COLD_LATE = {
    "5.4": FAILURE,
    "5.5": Outcome("RETRY", AT_ONCE, BACK),
    "5.6": Outcome("PENDING", AT_ONCE, BACK),
}
COLD_EARLY = {"5.4": FAILURE, "5.5": Outcome("RETRY", AT_ONCE, LOST)}
#: 5.4 ends the process without a word to its greenlets; later ones may end before they have
#: stored what the callers get on other pools.
COLD_LATE_GREENLETS = {
    "5.4": Outcome("PENDING", BY_TTL, BACK, task="end_late_with_ttl"),
    "5.5": Outcome("PENDING or RETRY", AT_ONCE, LOST),
    "5.6": Outcome("PENDING", AT_ONCE, LOST),
}
COLD_EARLY_GREENLETS = {
    "5.4": Outcome("PENDING", BY_TTL, LOST, task="end_with_ttl"),
    "5.5": Outcome("PENDING or RETRY", AT_ONCE, LOST),
}
#: The worker exits, and nothing ends the body. To release its lock first would need the event loop,
#: which would let the body go on without the lock.
ABANDONED = {
    "5.4": "the worker ignores the signal, and goes on",
    "5.7": Outcome("PENDING", BY_TTL, BACK, task="end_late_with_ttl"),
}
#: The worker does not wait for its threads: the acknowledgement finds a connection that may be
#: closed by then.
COLD_LATE_THREADS = SUCCESS._replace(message=DONE_OR_BACK)
#: Celery 5.5 raises an error of its own in the body, and up to 5.6 the worker then goes on.
COLD_SOLO = {"5.4": SUCCESS, "5.5": FAILURE}
#: The only thread of the solo pool sends an early acknowledgement when the body is over.
STILL_UNACKNOWLEDGED = Outcome("PENDING", BY_TTL, BACK)

SHUTDOWNS: Sequence[Ending] = [
    _ending("warm shutdown", "body: wait", SUCCESS, trigger=shut_down_warm, own_worker=POOLS),
    _ending(
        "cold shutdown, late acknowledgement",
        "body: wait",
        COLD_LATE,
        COLD_LATE_GREENLETS,
        threads=COLD_LATE_THREADS,
        solo=COLD_SOLO,
        trigger=shut_down_cold,
        own_worker=POOLS,
        **LATE,
    ),
    _ending(
        "cold shutdown, early acknowledgement",
        "body: wait",
        COLD_EARLY,
        COLD_EARLY_GREENLETS,
        threads=SUCCESS,
        solo=COLD_SOLO,
        trigger=shut_down_cold,
        own_worker=POOLS,
    ),
    _ending(
        "cold shutdown that the body survives",
        "body: wait, ignore the end",
        SUCCESS,
        "see above",
        trigger=shut_down_cold,
        own_worker=POOLS,
    ),
    _ending(
        "soft shutdown, the body takes longer",
        "body: wait",
        COLD_LATE,
        "as a cold shutdown",
        gevent=IGNORES_THE_TIMEOUT,
        eventlet=IGNORES_THE_TIMEOUT,
        trigger=shut_down_cold,
        settings={"worker_soft_shutdown_timeout": 1.0},
        since="5.5",
        **LATE,
    ),
    _ending(
        "soft shutdown, the body is ready in time",
        "body: wait",
        SUCCESS,
        solo=COLD_SOLO,
        trigger=shut_down_softly,
        settings={"worker_soft_shutdown_timeout": 6.0},
        since="5.5",
        **LATE,
    ),
    _ending(
        "soft shutdown, the signal comes while the event loop is busy",
        "body: wait",
        NO_EVENT_LOOP,
        gevent=ABANDONED,
        eventlet=ABANDONED,
        trigger=shut_down_cold,
        settings={"worker_soft_shutdown_timeout": 1.0, "quits_in_callback": True},
        since="5.5",
    ),
    _ending(
        "warm shutdown, killed before the body is over, early acknowledgement",
        "body: wait",
        Outcome("PENDING", BY_TTL, LOST),
        solo=STILL_UNACKNOWLEDGED,
        trigger=kill_the_worker_that_shuts_down,
        own_worker=POOLS,
        task="end_with_ttl",
    ),
    _ending(
        "main process killed (power cut), early acknowledgement",
        "body: wait",
        Outcome("PENDING", BY_TTL, LOST),
        solo=STILL_UNACKNOWLEDGED,
        trigger=kill_the_worker,
        own_worker=POOLS,
        task="end_with_ttl",
    ),
    _ending(
        "main process killed (power cut), late acknowledgement",
        "body: wait, once",
        Outcome("SUCCESS", BY_TTL, AGAIN, runs=2),
        trigger=restart_after(kill_the_worker),
        own_worker=POOLS,
        task="end_late_with_ttl",
    ),
    _ending(
        "`max_tasks_per_child`",
        "body: return",
        SUCCESS,
        NO_CHILDREN,
        settings={"worker_max_tasks_per_child": 1},
    ),
    _ending(
        "`max_memory_per_child`",
        "body: return",
        SUCCESS,
        NO_CHILDREN,
        settings={"worker_max_memory_per_child": 1},
    ),
    _ending(
        "`pool_shrink`",
        "body: wait",
        SUCCESS,
        "see prefork",
        trigger=shrink_the_pool,
        own_worker=POOLS,
    ),
    _ending(
        "`pool_restart`",
        "body: wait",
        SUCCESS,
        "see prefork",
        trigger=restart_the_pool,
        settings={"worker_pool_restarts": True},
    ),
]

OWN_BROKER = {"own_broker": True}
CANCELS = {**OWN_BROKER, "worker_cancel_long_running_tasks_on_connection_loss": True}
#: One slot: the redelivered copy waits for it.
ONE_SLOT = {"concurrency": 1}

REDELIVERIES: Sequence[Ending] = [
    _ending(
        "broker connection lost, early acknowledgement",
        "body: wait",
        SUCCESS,
        trigger=lose_the_connection_for_a_while,
        settings=OWN_BROKER,
        solo=SUCCESS,
    ),
    _ending(
        "broker connection lost, late acknowledgement",
        "body: wait",
        SUCCESS,
        trigger=lose_the_connection_for_a_while,
        settings=OWN_BROKER,
        solo=ONE_THREAD,
        **LATE,
    ),
    _ending(
        "broker connection lost, late, `worker_cancel_long_running_tasks_on_connection_loss`",
        "body: wait, once",
        SUCCESS_AGAIN,
        threads={"5.4": "the worker stops", "5.7": SUCCESS},
        solo=ONE_THREAD,
        gevent={"5.4": "the worker stops", "5.5": SUCCESS_AGAIN},
        trigger=lose_the_connection_and_the_run,
        settings=CANCELS,
        **LATE,
    ),
    _ending(
        "redelivered (visibility timeout) while it runs",
        "body: wait",
        SUCCESS,
        solo=ONE_THREAD,
        trigger=redeliver_while_it_runs,
        **LATE,
    ),
    _ending(
        "redelivered while it runs, then its child is killed",
        "body: wait, once",
        Outcome("SUCCESS", NOTICED, AGAIN, runs=2),
        NO_CHILDREN,
        trigger=redeliver_while_it_dies,
        settings={"concurrency": 2},
        **LATE,
    ),
    _ending(
        "redelivered, and the copy comes when it has succeeded",
        "body: wait",
        SUCCESS,
        trigger=redeliver_behind_it,
        settings=ONE_SLOT,
        **LATE,
    ),
    _ending(
        "the same with `worker_deduplicate_successful_tasks`",
        "body: wait",
        SUCCESS,
        trigger=redeliver_behind_it,
        settings={**ONE_SLOT, "worker_deduplicate_successful_tasks": True},
        **LATE,
    ),
]

SPAWN = {
    "worker_pool_start_method": "spawn",
    "worker_proc_alive_timeout": 60.0,  # such a child has to import everything anew
}

SPAWNED: Sequence[Ending] = [
    _ending(
        "it returns, child started by `spawn`",
        "body: return",
        SUCCESS,
        NO_CHILDREN,
        settings=SPAWN,
        since="5.7",
    ),
    _ending(
        "child killed that was started by `spawn`",
        "body: wait",
        DEAD,
        NO_CHILDREN,
        trigger=kill_the_child,
        settings=SPAWN,
        since="5.7",
    ),
    _ending(
        "hard time limit, child started by `spawn`",
        "body: wait",
        TIMED_OUT,
        NO_CHILDREN,
        options={"time_limit": 2},
        settings=SPAWN,
        since="5.7",
    ),
]

SECTIONS: Mapping[str, Sequence[Ending]] = {
    "Returns, exceptions and retries": BODIES,
    "Hooks": HOOKS,
    "Time limits": LIMITS,
    "Crashes and fatal errors": DEATHS,
    "Revoked and expired tasks": REVOCATIONS,
    "Shutdowns and pool management": SHUTDOWNS,
    "Lost connections and redeliveries": REDELIVERIES,
    "Pool processes started with `spawn`": SPAWNED,
}
ENDINGS = [ending for endings in SECTIONS.values() for ending in endings]
