"""What clients ask a Redis server, as the server sees it."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple
from uuid import uuid4

import redis

from celery_singleton_lock.locking.stores.redis.lease import RENEW, RENEW_SEAT

from . import fault_proxy

#: What a new connection sends first: redis-py's commands, which differ between versions, and ours.
GREETING = {*fault_proxy.GREETING, "INFO"}
RENEWALS = {RENEW.sha, RENEW_SEAT.sha}
#: Seconds that a connection may take from its greeting to what it was opened for.
SPEAKS_WITHIN = 2.0


class Command(NamedTuple):
    """One command of a client; what a script calls is none.

    Attributes:
        port: The local port of the client's connection.
        words: The command's name and its arguments.
    """

    port: int
    words: list[str]


class Wiretap(NamedTuple):
    """What was captured.

    Attributes:
        commands: In order; complete when the ``with`` block has ended. The look for a replica is
            left out, because it is sent together with a script.
        client: A client of the same server whose own commands are left out.
    """

    commands: list[Command]
    client: redis.Redis

    def without_renewals(self) -> list[Command]:
        """The commands, less those that holders send every second, or need for that."""
        ports = {port for port, words in self.commands if RENEWALS.intersection(words)}

        def is_for_renewal(port: int, words: list[str]) -> bool:
            is_other_script = words[0] == "EVALSHA" and words[1] not in RENEWALS
            return port in ports and not is_other_script

        return [command for command in self.commands if not is_for_renewal(*command)]


@contextmanager
def wiretap(server: Any) -> Iterator[Wiretap]:
    """Listen to all that clients ask ``server`` while the ``with`` block runs."""
    with server.client() as client, server.client().monitor() as monitor:
        tap = Wiretap([], client)
        first_word, last_word = uuid4().hex, uuid4().hex
        client.echo(first_word)
        command = _next(monitor)
        while command.words[-1] != first_word:
            command = _next(monitor)
        own_port = command.port
        try:
            yield tap
        finally:
            client.echo(last_word)
            while (command := _next(monitor)).words[-1] != last_word:
                if command.port not in (own_port, 0) and command.words != ["INFO", "replication"]:
                    tap.commands.append(command)
        tap.commands.extend(_late_renewals(monitor, tap.commands))


def _late_renewals(monitor: Any, commands: list[Command]) -> Iterator[Command]:
    """The first renewal of each connection that has only greeted so far.

    Without it, the greeting would count as a cost of whatever the test did meanwhile.
    """
    silent = {port for port, _ in commands}
    silent -= {port for port, words in commands if words[0] not in GREETING}
    give_up_at = time.monotonic() + SPEAKS_WITHIN
    while silent and (left := give_up_at - time.monotonic()) > 0:
        if not monitor.connection.can_read(timeout=left):
            return
        command = _next(monitor)
        if command.port in silent and command.words[0] not in GREETING:
            silent.remove(command.port)
            if RENEWALS.intersection(command.words):
                yield command


def _next(monitor: Any) -> Command:
    command = monitor.next_command()
    # What a script calls comes from no port.
    return Command(int(command["client_port"] or 0), command["command"].split(" "))
