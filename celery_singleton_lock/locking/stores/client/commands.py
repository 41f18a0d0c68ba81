"""Sends commands over a connection of redis-py, which packs them and parses their answers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from redis.exceptions import ReadOnlyError, ResponseError

from ..constants import REDIS_TIMER_SLACK

Value = str | int
Command = tuple[Value | bytes, ...]


def encoded(values: Sequence[Value]) -> list[bytes]:
    """The values of a script as bytes. Raises ``ValueError`` for any other type, or broken text."""
    return [str.encode(value) if isinstance(value, str) else _number(value) for value in values]


def _number(value: object) -> bytes:
    if isinstance(value, bool) or not isinstance(value, int):
        raise ValueError(f"{type(value).__name__} is neither a string nor a number")
    return b"%d" % value  # redis-py would send the repr() of an IntEnum


def exchange(connection: Any, questions: Sequence[Command]) -> list[Any]:
    """Send commands, and return their answers, or the server's errors in their place.

    After any exception, the caller has to close the connection.
    """
    connection.send_packed_command(connection.pack_commands(questions), check_health=False)
    return [_answer_or_error(connection, question) for question in questions]


def _answer_or_error(connection: Any, question: Command) -> Any:
    """Read one reply. An error reply is returned instead of raised, except for READONLY.

    The error gets the attribute ``question``, because its text may not say what was refused.
    """
    if question[0] == "WAIT":  # the socket's timeout may be shorter, so it counts only after that
        connection.can_read(timeout=int(question[2]) / 1000 + REDIS_TIMER_SLACK)
    try:
        return connection.read_response()
    except ResponseError as error:
        if _is_of_a_replica(error):
            raise  # the server is no primary any more, so the caller has to look for the new one
        error.question = question  # type: ignore[attr-defined]
        return error


def _is_of_a_replica(error: BaseException) -> bool:
    """Whether a server refuses a write because it is a replica, perhaps since a failover."""
    # Redis 6.2 wraps errors inside a script in its own text, so redis-py does not recognise them.
    return isinstance(error, ReadOnlyError) or "-READONLY" in str(error)
