"""What all parts of the Redis store share: its connections, and how it writes times."""

from __future__ import annotations

from functools import lru_cache

from redis.exceptions import RedisError

from ..base import ON_DECK_FOR, LockStore
from ..calls import UNRECORDED
from ..client.endpoint import Endpoint
from ..client.script_client import ScriptClient
from ..client.urls import RedisAddress, read_url
from ..refusals import Refusals


class RedisServer(LockStore):
    """One Redis server, the one that Sentinel names, or a cluster."""

    def __init__(self, address: RedisAddress) -> None:
        self.address = address
        self._endpoint = Endpoint(address)
        self._client = ScriptClient(self._endpoint)
        self._connections = self._endpoint.route
        # The socket's timeout has to cover a wait on deck, which Redis may make twice as long.
        self.knows_deck = self._endpoint.longest_command >= 2 * ON_DECK_FOR
        #: Whether all keys of a script have to lie in one slot; see ``check()``.
        self._has_slots = self._endpoint.is_cluster
        self._refused_records = Refusals(UNRECORDED)
        self._refused_marks = Refusals(
            "a task that succeeded may run again if its message is redelivered"
        )

    @classmethod
    def from_url(cls, url: str) -> RedisServer:
        """The store at a URL; :mod:`..client.urls` lists the spellings.

        Options of redis-py go into the query: ``redis://host/0?socket_timeout=1``.

        Raises:
            ValueError, TypeError: The URL makes no sense. The message may quote parts of it.
        """
        try:
            return cls(read_url(url))
        except RedisError as error:
            raise ValueError(str(error)) from None

    def server_of(self, key: str) -> str:
        return self._connections.server_of(key)

    def outlived(self, key: str, since: float) -> float | None:
        """Seconds since the lock's server restarted, if after the time ``since``; else ``None``.

        With Sentinel or a cluster, a restart gives 0.0: the server may have got its data from
        another one since. No round trip: the start time was read when the server was last
        connected.
        """
        seconds = self._connections.outlived(key, since)
        return 0.0 if seconds and self._endpoint.can_fail_over else seconds

    def close(self) -> None:
        self._connections.close()

    def __str__(self) -> str:
        return str(self._endpoint)


@lru_cache(maxsize=64)  # most calls have the same few times
def to_ms(seconds: float) -> str:
    """Seconds as whole milliseconds, at least 1."""
    return str(max(1, round(seconds * 1000)))


def to_ms_or_0(seconds: float) -> str:
    """Seconds as whole milliseconds. Only 0 gives 0."""
    return to_ms(seconds) if seconds else "0"
