"""What people see of the locks in Redis: who has them, and who waits. Changes nothing."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence

from ..keys import lock_told_by
from .base import LockStatus, Seat, Waiter
from .client.script_client import ScriptClient
from .limits import Limits
from .replies import parse_limits, parse_shown_holder, parse_status, parse_waiters, parse_workflow
from .scripts import load_script
from .scripts.constants import SWEPT
from .workflows import WorkflowStatus

#: A listing looks at so many keys of the database in one step. Between two steps, Redis can serve
#: other clients.
LISTED = 1000

STATUS = load_script("status")
HOLDERS = load_script("holders")
LIMITS = load_script("limits")
PLACES = load_script("places")
SHOW_STEPS = load_script("show_steps")


def status(client: ScriptClient, key: str) -> LockStatus:
    """One lock, in one round trip."""
    return parse_status(key, client.run(STATUS, key, most=SWEPT))


def seats(client: ScriptClient, keys: Sequence[str]) -> list[list[Seat]]:
    """All holders of each of these locks. One round trip for ``ASKED_AT_ONCE`` locks."""
    answers = dict(client.run_each(HOLDERS, keys))
    return [
        [Seat(parse_shown_holder(shown), int(limit)) for *shown, limit in answers.get(key, ())]
        for key in keys
    ]


def limits(client: ScriptClient, keys: Sequence[str]) -> list[Limits]:
    """The rates and overrides of these locks. One round trip for ``ASKED_AT_ONCE`` locks."""
    answers = dict(client.run_each(LIMITS, keys))
    return [parse_limits(answers.get(key, "{}")) for key in keys]


def workflows(
    client: ScriptClient, keys: Sequence[str], first: int, count: int
) -> list[list[WorkflowStatus]]:
    """The workflows that have these locks. One round trip for ``ASKED_AT_ONCE`` locks."""
    last = first + max(1, count) - 1  # to Redis, -1 is the end
    answers = dict(client.run_each(SHOW_STEPS, keys, first=first, last=last))
    return [[parse_workflow(reply, count) for reply in answers.get(key, ())] for key in keys]


def statuses(client: ScriptClient, prefix: str) -> Iterator[LockStatus]:
    """Find all locks that are in use, or have recent starts or an override, with SCAN.

    One round trip for ``ASKED_AT_ONCE`` locks, and one for :data:`LISTED` keys. All keys of
    the database count, also those of other programs.
    """
    seen: set[str] = set()
    for keys in _keys(client, prefix):
        lock_keys = {lock_told_by(key, prefix) for key in keys}
        new = [key for key in lock_keys if key and key not in seen]
        seen.update(new)
        for key, answer in client.run_each(STATUS, new, most=SWEPT):
            found = parse_status(key, answer)
            if found.holder or found.waiting or found.pause or answer[-1]:
                yield found


def _keys(client: ScriptClient, prefix: str) -> Iterator[list[str]]:
    """All keys with this prefix and a hash tag, from each server, some at a time."""
    pattern = as_pattern(prefix) + "{*}:*"
    for server in client.ask(client.endpoint.route.to_each_server):
        cursor = "0"
        while True:
            words = (cursor, "MATCH", pattern, "COUNT", LISTED)
            cursor, keys = client.ask(server.command, "SCAN", *words)
            yield keys
            if str(cursor) == "0":
                break


def lines(client: ScriptClient, keys: Sequence[str]) -> list[list[Waiter]]:
    """The runs that wait for each of these locks, in the order in which they came.

    Two round trips for ``ASKED_AT_ONCE`` locks; more if over ``SWEPT`` runs wait.
    """
    found: dict[str, list[Waiter]] = {key: [] for key in keys}
    for which in ("", ":queue"):  # key suffixes: runs that are awake, runs in their queue
        first, left = 0, list(found)
        while left:
            answers = client.run_each(PLACES, left, which=which, first=first, count=SWEPT)
            left, first = [], first + SWEPT
            for key, (count, *places) in answers:
                for number, packed in zip(places[::2], places[1::2], strict=True):
                    found[key] += parse_waiters(float(number), json.loads(packed), bool(which))
                if count == SWEPT:  # a full page, so there may be more
                    left.append(key)
    return [sorted(found[key], key=lambda waiter: waiter.since) for key in keys]


def as_pattern(text: str) -> str:
    """The pattern that matches exactly this text in Redis."""
    return re.sub(r"[*?\[\]^\\]", r"\\\g<0>", text)
