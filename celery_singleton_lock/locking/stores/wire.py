"""The bytes on a connection of redis-py: packs commands, and reads the shortest answers.

redis-py's packer and parser would take a good part of a lock's CPU. Its parser still reads all
other answers: errors, tables, answers that arrive in pieces, and everything over TLS.
"""

from __future__ import annotations

import socket
from collections.abc import Iterable, Sequence
from functools import cache
from typing import Any

from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import ReadOnlyError, ResponseError
from redis.exceptions import TimeoutError as RedisTimeoutError

from ...internals import socket_of

#: Bytes of the longest answer that counts as short.
SHORT = 400
_PEEK = int(socket.MSG_PEEK)

Value = str | int


def packed(words: Sequence[Value]) -> bytes:
    """A command in the protocol of Redis.

    Raises:
        ValueError: A word is neither text nor a number, or no UTF-8 text.
    """
    return b"*%d\r\n" % len(words) + _packed_words(words)


def packed_evalsha(sha: str, key_count: int, values: Sequence[Value]) -> bytes:
    """As :func:`packed`, for the call of a script with these keys and arguments."""
    return _evalsha(sha, key_count, len(values)) + _packed_words(values)


@cache
def _evalsha(sha: str, key_count: int, value_count: int) -> bytes:
    """What all calls of a script with so many keys and arguments begin with."""
    return b"*%d\r\n" % (3 + value_count) + _packed_words(("EVALSHA", sha, key_count))


def _packed_words(words: Iterable[Value]) -> bytes:
    parts = []
    for word in words:
        text = word if type(word) is str else str(word) if type(word) is int else _plain(word)
        parts.append(f"${len(text if text.isascii() else text.encode())}\r\n{text}\r\n")
    return "".join(parts).encode()


def _joined(questions: Sequence[bytes]) -> list[bytes]:
    """Commands in few pieces. redis-py sends each piece by itself, within its own time limit."""
    return [b"".join(questions[first : first + 100]) for first in range(0, len(questions), 100)]


def _plain(word: Any) -> str:
    """The text or number in a subclass of ``str`` or ``int``, such as a member of an enum."""
    if isinstance(word, str):
        return str.__str__(word)
    if isinstance(word, int) and not isinstance(word, bool):
        return int.__repr__(word)
    raise ValueError(f"{type(word).__name__} is neither text nor a number")


def exchange(connection: Any, questions: Sequence[bytes]) -> list[Any]:
    """Send packed commands, and return their answers, or the server's errors in their place.

    After any exception, the caller has to close the connection.
    """
    sock = socket_of(connection)
    if len(questions) > 1 or type(sock) is not socket.socket or connection.health_check_interval:
        connection.send_packed_command(_joined(questions))
        return [answer_or_error(connection) for _ in questions]
    connection.send_packed_command(questions, False)  # False: no health check
    try:
        data = sock.recv(SHORT, _PEEK)  # leaves the bytes where the parser can read them
        answer = short_answer(data)
        if answer is not None and sock.recv(len(data)) != data:
            raise RedisConnectionError("An answer has changed while it was read")
    except OSError as error:
        if isinstance(error, socket.timeout):
            raise RedisTimeoutError("Timeout reading from socket") from error
        raise RedisConnectionError(f"Error while reading from socket: {error}") from error
    return [answer_or_error(connection) if answer is None else answer]


def short_answer(data: bytes) -> int | str | list[str] | None:
    """A number, a text or the two texts of BLPOP, if ``data`` is just that; else ``None``."""
    match data.split(b"\r\n"):
        case [number, b""] if number[:1] == b":":
            return int(number[1:])
        case [length, text, b""] if length == b"$%d" % len(text):
            return text.decode()
        case [b"*2", first, name, second, item, b""]:
            if (first, second) == (b"$%d" % len(name), b"$%d" % len(item)):
                return [name.decode(), item.decode()]
    return None


def answer_or_error(connection: Any) -> Any:
    """Read one reply. An error reply is returned instead of raised, except for READONLY."""
    try:
        return connection.read_response()
    except ResponseError as error:
        if _is_of_a_replica(error):
            raise  # the server is no primary any more, so the caller has to look for the new one
        return error


def _is_of_a_replica(error: BaseException) -> bool:
    """Whether a server refuses a write because it is a replica, perhaps since a failover."""
    # Redis 6.2 wraps errors inside a script in its own text, so redis-py does not recognise them.
    return isinstance(error, ReadOnlyError) or "-READONLY" in str(error)
