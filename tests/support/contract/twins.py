"""Redis and the store in memory, side by side."""

from __future__ import annotations

from celery_singleton_lock.locking.stores.memory import MemoryStore
from support.contract.seats_machine import KEY


class OrderedAsRedis(MemoryStore):
    """While the clock stands still, seats have the same age. Redis orders those by owner token."""

    def _start_empty(self, epoch):
        super()._start_empty(epoch)
        lock_of = self._entries.lock

        def with_seats_in_order(key):
            if lock := lock_of(key):
                lock.seats = sorted(lock.seats, key=lambda seat: (seat.holder.since, seat.made_for))
            return lock

        self._entries.lock = with_seats_in_order


class Twins:
    """Asks Redis and the store in memory. Both must give the same answer, and show the same."""

    def __init__(self, store, clock):
        self._redis, self._memory, self._clock = store, OrderedAsRedis(clock), clock
        #: An epoch of Redis → that of the store in memory.
        self._epochs = {}

    def __getattr__(self, name):
        if name in (
            "seats",
            "lines",
            "status",
            "statuses",
            "holder",
            "limits",
            "box_of",
            "await_call",
        ):
            return getattr(self._redis, name)

        def ask(*args, **kwargs):
            ours = getattr(self._redis, name)(*args, **kwargs)
            if name == "restore":
                args = (*args[:4], self._epochs[args[4]])
            if name == "force_release":
                holders = [holder.holder for holder in self._memory.seats([KEY])[0]]
                args = (
                    KEY,
                    *(
                        holder
                        for holder in holders
                        if holder.fencing_token == args[1].fencing_token
                    ),
                )
            self._compare(name, ours, getattr(self._memory, name)(*args, **kwargs))
            return ours

        return ask

    def lose_data(self):
        self._clock.client.flushdb()
        self._memory.lose_data()

    def _compare(self, name, ours, theirs):
        if name == "acquire":
            self._epochs[ours.epoch] = theirs.epoch
            ours, theirs = (
                (answer.is_acquired, answer.place and answer.place.number)
                for answer in (ours, theirs)
            )
        elif name == "restore":
            self._epochs[ours] = theirs
            ours, theirs = bool(ours), bool(theirs)
        assert ours == theirs, (name, ours, theirs, shown_by(self._redis), shown_by(self._memory))
        ours, theirs = shown_by(self._redis), shown_by(self._memory)
        assert ours == theirs, (name, ours, theirs)


def shown_by(store):
    seats = sorted((holder.task_id, holder.state, limit) for holder, limit in store.seats([KEY])[0])
    (limits,) = store.limits([KEY])
    rates = [(use.rate, use.used, use.next_in > 0) for use in limits.rates]
    overrides = [
        override and (override.value, override.is_ceiling, override.is_of_task)
        for override in limits[1:]
    ]
    return seats, store.lines([KEY]), rates, overrides
