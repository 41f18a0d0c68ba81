"""Locks as tutorials teach them, each in a few lines. Do not copy them.

The failures that break them are in ``accidents.py``.
"""

from __future__ import annotations

import threading
import time
from uuid import uuid4

import redis

from .shop import Shop

#: Seconds until a lock expires. Tutorials say 10 to 30; shorter here, so that you need not wait.
TTL = 6
#: Seconds between two attempts to acquire, as in most tutorials.
PAUSE = 0.001

RELEASE = """
if redis.call('GET', KEYS[1]) == ARGV[1] then
  return redis.call('DEL', KEYS[1])
end
"""
ACQUIRE = """
if redis.call('SETNX', KEYS[1], ARGV[1]) == 1 then
  return redis.call('EXPIRE', KEYS[1], ARGV[2])
end
"""


class Recipe:
    """What the recipes share.

    Args:
        client: Their Redis.
        name: The lock.

    Attributes:
        token: Tells this user of the lock from others.
        number: What a table can compare; these locks have none.
    """

    number = 0

    def __init__(self, client: redis.Redis, name: str) -> None:
        self.client, self.name = client, name
        self.token = uuid4().hex

    def acquire(self) -> bool:
        """Take the lock if it is free."""
        raise NotImplementedError

    def release(self) -> None:
        """Release the lock."""
        self.client.delete(self.name)

    def acquire_within(self, seconds: float) -> bool:
        """Ask until the lock is free, or the time is over."""
        give_up_at = time.monotonic() + seconds
        while not self.acquire():
            if time.monotonic() > give_up_at:
                return False
            time.sleep(PAUSE)
        return True

    def buy(self, shop: Shop, patience: float) -> None:
        """Buy a ticket if there is one left; waits for the lock for ``patience`` seconds."""
        if self.acquire_within(patience):
            try:
                shop.sell(shop.look())
            finally:
                self.release()


class SetnxAlone(Recipe):
    """SETNX, and DEL in the end."""

    def acquire(self) -> bool:
        return bool(self.client.setnx(self.name, self.token))


class SetnxThenExpire(Recipe):
    """SETNX, and an expiry in case the holder never releases the lock."""

    def acquire(self) -> bool:
        if self.client.setnx(self.name, self.token):
            return bool(self.client.expire(self.name, TTL))
        return False


class AnswerIgnored(SetnxThenExpire):
    """``acquire`` returns whether it got the lock, but the caller ignores that."""

    def buy(self, shop: Shop, patience: float) -> None:
        self.acquire_within(patience)
        shop.sell(shop.look())
        self.release()


class EarlyReturn(SetnxThenExpire):
    """Leaves before the release when there is nothing left to buy."""

    def buy(self, shop: Shop, patience: float) -> None:
        if self.acquire_within(patience):
            left = shop.look()
            if not left:
                return
            shop.sell(left)
            self.release()


class TimeStamps(Recipe):
    """SETNX with the time at which the lock expires. The first to replace an old time has it."""

    def acquire(self) -> bool:
        self.token = str(time.time() + TTL)
        if self.client.setnx(self.name, self.token):
            return True
        before = self.client.get(self.name)
        is_expired = before is not None and float(before) < time.time()
        return is_expired and self.client.getset(self.name, self.token) == before

    def release(self) -> None:
        if self.client.get(self.name) == self.token:
            self.client.delete(self.name)


class SetThenDelete(Recipe):
    """SET with NX and EX, which is SETNX and EXPIRE in one."""

    def acquire(self) -> bool:
        return bool(self.client.set(self.name, self.token, nx=True, ex=TTL))


class WatchedRelease(SetThenDelete):
    """Deletes the lock if it is its own, with WATCH, MULTI and EXEC."""

    def release(self) -> None:
        with self.client.pipeline() as pipeline:
            pipeline.watch(self.name)
            if pipeline.get(self.name) == self.token:
                pipeline.multi()
                pipeline.delete(self.name)
                pipeline.execute()


class ScriptedRelease(SetThenDelete):
    """Deletes the lock if it is its own, in a Lua script."""

    def release(self) -> None:
        self.client.eval(RELEASE, 1, self.name, self.token)


class ScriptedAcquire(ScriptedRelease):
    """SETNX and EXPIRE in a Lua script."""

    def acquire(self) -> bool:
        return bool(self.client.eval(ACQUIRE, 1, self.name, self.token, TTL))


class Extendable(SetThenDelete):
    """A lock object that can be extended by a holder that needs more time."""

    def extend(self) -> bool:
        """Reset the TTL; returns whether there was a lock to extend."""
        return bool(self.client.expire(self.name, TTL))


class Watchdog(ScriptedRelease):
    """A thread extends the lock until it is released."""

    def acquire(self) -> bool:
        self._is_over = threading.Event()
        if not super().acquire():
            return False
        threading.Thread(target=self._extend, daemon=True).start()
        return True

    def release(self) -> None:
        self._is_over.set()
        super().release()

    def _extend(self) -> None:
        while not self._is_over.wait(TTL / 3):
            if self.client.get(self.name) == self.token:
                self.client.expire(self.name, TTL)
