"""Asks Redis Sentinel which server is the primary now."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import RedisError

from ....text.phrases import NO_SUCH_MASTER
from .connections import as_mapping
from .refusals import hide_arguments


class PrimaryBySentinel:
    """Makes connections to a primary, whichever server that is at the time.

    Args:
        sentinels: Functions that each make a connection to one Sentinel.
        name: What the Sentinels call the primary.
        new_connection: Makes a connection to the server at ``host`` and ``port``.
    """

    def __init__(
        self,
        sentinels: Sequence[Callable[[], Any]],
        name: str,
        new_connection: Callable[..., Any],
    ) -> None:
        self._sentinels = list(sentinels)
        self._name = name
        self._new_connection = new_connection

    def __call__(self) -> Any:
        """A new connection to the primary, not connected yet.

        Raises:
            RedisConnectionError: No Sentinel knows a primary of that name, or none answers.
        """
        host, port = self._address()
        return self._new_connection(host=host, port=int(port))

    def doubt(self) -> None:
        """Next time, ask another Sentinel first. This one may be cut off with an old primary."""
        first, *others = self._sentinels
        self._sentinels = [*others, first]

    def priorities(self) -> list[int]:
        """The ``replica-priority`` of each replica. In a failover, lower numbers go first.

        Raises:
            RedisConnectionError: No Sentinel answers.
        """
        return [
            int(as_mapping(replica).get("slave-priority", 100))
            for replica in self._answer("REPLICAS")
        ]

    def _address(self) -> tuple[str, str]:
        host, port = self._answer("GET-MASTER-ADDR-BY-NAME")
        return str(host), str(port)

    def _answer(self, question: str) -> Any:
        """Send ``SENTINEL <question> <primary's name>`` to each Sentinel until one has an answer.

        That Sentinel is asked first next time.
        """
        reasons = []
        for sentinel in self._sentinels:  # other threads replace this list, and never change it
            connection = sentinel()
            try:
                connection.connect()
                connection.send_command("SENTINEL", question, self._name)
                answer = connection.read_response()
            except (RedisError, OSError) as error:
                hide_arguments(error)
                reasons.append(f"{connection.host}:{connection.port}: {error}")
                continue
            finally:
                connection.disconnect()
            if answer is not None:
                others = [other for other in self._sentinels if other is not sentinel]
                self._sentinels = [sentinel, *others]
                return answer
            reasons.append(f"{connection.host}:{connection.port} {NO_SUCH_MASTER} {self._name!r}")
        raise RedisConnectionError(f"No Sentinel reported a primary ({'; '.join(reasons)})")
