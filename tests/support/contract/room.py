"""Short words for what several runs do to one lock.

A run is named by its owner token: ``"3.a"`` is run a, which allows three runs at once.
"""

from __future__ import annotations

from celery_singleton_lock.locking.stores.base import (
    Claimant,
    LockRequest,
    Parked,
    ParkedRun,
    Place,
)

KEY = "singleton:{7}:1:report:42"
LONG = 60.0


class Room:
    """One lock of a store, with short words for what runs do to it."""

    def __init__(self, store):
        self.store = store

    def ask(self, owner, ttl=LONG, task_id=None, **more):
        """Ask for the lock. The task id is the run's letter, unless you give another one."""
        claimant = Claimant(task_id or owner.rpartition(".")[2], "celery@here", 7)
        return self.store.acquire(LockRequest(KEY, owner, ttl, claimant, **more))

    def enter(self, owners, **more):
        """Have each of these runs ask, and return the letters of those that got the lock."""
        answers = [self.ask(owner, **more) for owner in owners.split()]
        return "".join(answer.holder.task_id for answer in answers if answer.is_acquired)

    def wait(self, owners):
        """Have these runs wait in line, awake."""
        assert self.enter(owners, place=Place()) == ""

    def leave(self, owners, **more):
        """Have these runs release the lock."""
        assert all(self.store.release(KEY, owner, **more) for owner in owners.split())

    def park(self, owners):
        """Report that a process has parked these runs."""
        runs = [ParkedRun(ord(owner[-1]), owner, owner[-1]) for owner in owners.split()]
        self.store.park([Parked(KEY, "one", "celery@here", 7, runs)])

    def called(self):
        """The owner tokens for which the process has had a wake-up since."""
        box = self.store.box_of("one", KEY)
        return " ".join(call[1] for call in iter(lambda: self.store.await_call(box, 0.01), None))

    def who(self, state="held"):
        """The letters of the runs whose seats have this state."""
        holders = [seat.holder for seat in self.store.seats([KEY])[0]]
        return "".join(sorted(holder.task_id for holder in holders if holder.state == state))
