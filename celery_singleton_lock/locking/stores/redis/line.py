"""Waiting for a lock in Redis: how a run keeps its place in line, and learns of its turn."""

from __future__ import annotations

import json
import time
from collections.abc import Collection, Mapping, Sequence

from ....errors import StoreError
from ...keys import wake_key, wakeups_key
from ..base import PLACE_LIVES, Doze, LeftFree, Parked, ParkedWithoutSlot
from ..client.connections import ScriptCall
from ..client.resp import Value
from ..scripts import load_script
from ..scripts.constants import FIRST_DOZE
from .replies import parse_doze
from .server import RedisServer, to_ms

DECLINE = load_script("decline")
DOZE = load_script("doze")
DOZE_ON = load_script("doze_on")
PARK = load_script("park")
ROUSE = load_script("rouse")


class RedisLine(RedisServer):
    """The methods for runs that wait."""

    def await_turn(self, key: str, owner_token: str, seconds: float) -> None:
        """Block in BLPOP until the lock is handed to this owner, for ``seconds`` at most."""
        self._client.pop(wake_key(key, owner_token), min(seconds, self._endpoint.longest_command))

    def doze(self, key: str, owner_token: str, seconds: float) -> bool:
        """Sleep until the run is woken, or has to be alert. Two round trips for each doze."""
        until = time.monotonic() + seconds
        doze: Doze | None = None
        while (left := until - time.monotonic()) > 0:
            if doze and (further := self.doze_on(owner_token, {key: doze})):
                doze = doze._replace(seconds=further[key])
            elif answer := self._client.run(
                DOZE, key, own_token=owner_token, place_ms=to_ms(PLACE_LIVES)
            ):
                doze = parse_doze(answer)
            else:
                break
            try:
                if self._client.pop(wake_key(key, owner_token), min(left, doze.seconds)):
                    break
            except StoreError:
                break  # the run asks for its lock next, which may well work
        return doze is not None

    def doze_on(self, name: str, dozes: Mapping[str, Doze]) -> Mapping[str, float]:
        """One pipelined round trip to each server. A doze that was cut short is not repeated."""
        calls = []
        for key, (seconds, is_paused, holder) in dozes.items():
            named: dict[str, Value] = {
                "name": name,
                "place_ms": to_ms(PLACE_LIVES),
                "known_us": round(holder.since * 1_000_000) if holder else 0,
                "was_paused": int(is_paused),
            }
            if seconds >= FIRST_DOZE:
                calls.append(self._client.script_call(DOZE_ON, key, named))
        granted = (answer.split(" ", 1) for answer in self._client.run_many(calls) if answer)
        return {key: int(ms) / 1000 for ms, key in granted}

    def rouse(self, key: str) -> None:
        self._client.run(ROUSE, key)

    def park(self, parked: Sequence[Parked]) -> Collection[str]:
        """Have the runs that a worker has parked wait in line. Returns the keys of paused locks.

        One pipelined round trip to each server. park.lua answers with the lock key if the lock is
        paused and the process has reported runs for it, else with 1.
        """
        answers = self._client.run_many([self._report(report) for report in parked])
        return {answer for answer in answers if isinstance(answer, str)}

    def park_and_doze(self, parked: Sequence[Parked]) -> Mapping[str, Doze]:
        """One pipelined round trip to each server. Without a doze, it answers as for ``park``."""
        answers = self._client.run_many([self._report(report, may_doze="1") for report in parked])
        dozes: dict[str, Doze] = {}
        for report, answer in zip(parked, answers, strict=True):
            if isinstance(answer, list):
                dozes[report.key] = parse_doze(answer)
            elif isinstance(answer, str):
                dozes[report.key] = Doze(is_paused=True)
            elif answer == 0:
                dozes[report.key] = LeftFree()
        return dozes

    def _report(self, parked: Parked, **more: Value) -> ScriptCall:
        """The call of park.lua that puts one process's waiting runs in a lock's line."""
        # Numbers as strings: cjson would round them.
        runs = [{**run._asdict(), "number": str(run.number)} for run in parked.runs]
        named: dict[str, Value] = {
            "wakeups": self.box_of(parked.mailbox, parked.key),
            "process": parked.mailbox,
            "own_worker": parked.worker,
            "own_pid": parked.pid,
            "packed_runs": json.dumps(runs) if runs else "",  # "": leave the line
            "is_one_on_its_way": int(parked.is_one_on_its_way),
            "place_ms": to_ms(PLACE_LIVES),
            "waiting": max(parked.in_all, len(runs)),
        }
        if isinstance(parked, ParkedWithoutSlot):
            named["has_no_slot"] = "1"
        return self._client.script_call(PARK, parked.key, named | more)

    def await_call(self, box: str, seconds: float) -> tuple[str, str] | None:
        """Block in BLPOP on ``box`` until a lock is handed to a run that this process has parked.

        Returns the lock key and the run's owner token; ``None`` if no lock came in time.
        """
        popped = self._client.pop(box, seconds)
        if not popped:
            return None
        owner_token, _, key = popped[1].partition(" ")
        return key, owner_token

    def box_of(self, mailbox: str, key: str) -> str:
        """The Redis list in which the process ``mailbox`` learns which run has got this lock.

        One list serves all locks, so a process needs one thread and one connection to listen. With
        shards there is one for each hash tag, because all keys of a script must lie in one slot.
        """
        return wakeups_key(key, mailbox, self._has_slots)

    def decline(self, key: str, owner_token: str) -> bool:
        """Pass on a lock that was handed to this owner and is not taken yet; else return False."""
        return bool(self._client.run(DECLINE, key, own_token=owner_token))
