"""One address without ``confirm``: if there is a replica behind it, that confirms each new lock.

A managed Redis has one address, and moves it to a replica in a failover. But locks must not depend
on a replica that nobody has asked for. So only new locks need it, and they wait only for as long as
it may be taking over, because this server must not grant any then:

- A replica that is loading its copy, or lags, is not taking over. Locks go on unconfirmed.
- One that is gone, or whose offset stands still, may be. New locks wait for some seconds.

``replica.lua`` tells these apart and counts the time, so all processes wait together, and once.
"""

from __future__ import annotations

import math
import re
import time
from collections.abc import Callable
from typing import Any, NamedTuple

from ...keys import fencing_and_line_keys, probe_key
from ..constants import ADDRESS_MOVES_WITHIN
from ..scripts import load_script
from .commands import Value
from .connections import (
    Connections,
    NotConfirmedError,
    NotConnectedError,
    ScriptCall,
    as_fields,
    waiting_for,
)

REPLICA = load_script("replica")

#: Seconds for which no lock is granted after the replica has gone silent, as when this server is
#: cut off from it. A provider needs time to notice that.
FAILS_OVER_WITHIN = 30.0
#: Seconds in which a replica that only lags is seen at a higher offset. It reports once a second,
#: and the next look comes after a pause and two WAITs.
MOVES_WITHIN = 3.0
#: How many WAITs in a row a new silence gets. Between the first and the last, a replica that only
#: lags has sent a report, so its lag is no outage.
MOST_MISSES = 3
#: Whole seconds without any report after which it is silent, although it has lagged before.
SILENT_AFTER = 3
#: Seconds for which a replica that lags is not asked to confirm, because that blocks the caller.
TRY_AGAIN_AFTER = 10.0
#: Seconds between two looks at INFO while there is no replica, or while locks wait.
LOOK_EVERY = 1.0
#: Seconds after which a process notes again that the replica confirms, in case of a flush.
NOTE_EVERY = 60.0

_INFO = ("INFO", "replication")


class _Replica(NamedTuple):
    """The replica that could take over. The fields are arguments of ``replica.lua``."""

    replication_id: str
    finding: str
    progress: int = 0
    is_silent: bool = False


class _Doubt(NamedTuple):
    """A replica that has not confirmed, and until when that counts, by the monotonic clock."""

    replica: _Replica
    is_lagging: bool = False
    until: float = 0.0

    def still_describes(self, replica: _Replica) -> bool:
        """Whether INFO shows nothing that would make it worth another WAIT."""
        if not self.is_lagging:
            return replica == self.replica._replace(is_silent=replica.is_silent)
        is_same = replica == self.replica._replace(progress=replica.progress)
        return is_same and time.monotonic() < self.until


class _State(NamedTuple):
    """What a process knows. It is replaced as a whole, so no thread sees half of a change."""

    is_confirming: bool = False
    doubt: _Doubt | None = None
    looks_at: float = 0.0

    def objection(self) -> NotConfirmedError | None:
        """Why no lock may be granted now, if that is so."""
        doubt = self.doubt
        if doubt is None or doubt.is_lagging or (left := doubt.until - time.monotonic()) <= 0:
            return None
        error = NotConfirmedError(
            "has a replica that has stopped confirming locks. It may be taking over, so new locks "
            f"wait for up to {math.ceil(left)} s"
        )
        error.retry_in = min(left, LOOK_EVERY)
        return error


class OneAddress(Connections):
    """The connections to a server that may or may not have a replica."""

    def __init__(self, new_connection: Callable[[], Any]) -> None:
        super().__init__(new_connection)
        self._state = _State()

    @property
    def is_lagging(self) -> bool:
        """Whether the last lock was not confirmed, because the replica lags."""
        doubt = self._state.doubt
        return bool(doubt and doubt.is_lagging and doubt.replica.finding == "connected")

    def run(self, call: ScriptCall, is_moving: bool = False) -> tuple[Any, bool]:
        """Call a script. If it may grant a lock, have that confirmed, or look for a replica."""
        if not call.is_confirmed:
            return super().run(call, is_moving)
        state = self._state
        if state.objection() and time.monotonic() >= state.looks_at:
            state = self._look(call, self._answer(*_INFO))  # before the script grants in vain
        if objection := state.objection():
            raise NotConnectedError from objection
        server = self._server
        if state.is_confirming:
            outcome, answer = self._run_followed_by(call, waiting_for(1))
            state = self._after_wait(call, answer)
        elif time.monotonic() >= state.looks_at:
            outcome, info = self._run_followed_by(call, _INFO)
            state = self._look(call, info)
        else:
            return super().run(call)
        if server and self._server != server:  # the address has moved, so ask the new primary
            return self.run(call)
        if objection := state.objection():
            raise objection
        return outcome

    def close(self) -> None:
        """Close the connections. The address may lead to a primary whose replica is not noted."""
        if self._state.is_confirming:  # otherwise the next look is soon anyway
            self._state = self._state._replace(looks_at=0.0)
        super().close()

    def _after_wait(self, call: ScriptCall, answer: Any) -> _State:
        """Decide how to go on, given the answer to the WAIT that has followed a lock."""
        if not _is_confirmation(answer):
            return self._look(call, self._answer(*_INFO), misses=int(answer == 0))
        state = self._state
        if state.is_confirming and time.monotonic() < state.looks_at:
            return state
        return self._note_confirmation(call)

    def _look(self, call: ScriptCall, info: Any, misses: int = 0) -> _State:
        """Decide how to go on, given the answer to INFO, and how many WAITs have just failed."""
        if not isinstance(info, str):  # a Redis user that may lock need not be allowed to send it
            return self._settle(None, math.inf)
        # While a replica is listed, each lock is followed by INFO. Otherwise that one could be
        # promoted between two looks, and this server would go on granting.
        next_look = 0.0 if "\nslave0:" in info else LOOK_EVERY
        replica = self._replica_in(info)
        doubt = self._state.doubt
        if replica is None:
            return self._settle(None, next_look)
        if misses:
            doubt, is_new = self._report(call, replica)
            if misses >= MOST_MISSES or not is_new:
                return self._settle(doubt, next_look)
        elif doubt and doubt.still_describes(replica):
            return self._settle(doubt, next_look)
        answer = self._try_replica(call, replica)
        if isinstance(answer, Exception):  # the server does not allow WAIT
            return self._settle(None, TRY_AGAIN_AFTER)
        if replica.finding == "connected" and _is_confirmation(answer):
            return self._note_confirmation(call)
        return self._look(call, self._answer(*_INFO), misses + 1)

    def _settle(self, doubt: _Doubt | None, next_look: float) -> _State:
        """Stop asking for confirmations, and look again after so many seconds."""
        state = _State(False, doubt, time.monotonic() + next_look)
        if state.objection():
            self.close()  # so that the next look follows the address
            state = state._replace(looks_at=time.monotonic() + LOOK_EVERY)
        self._state = state
        return state

    def _replica_in(self, info: str) -> _Replica | None:
        """The replica that is furthest ahead; ``None`` if the server has not had any lately."""
        about = as_fields(info)
        replication_id = about.get("master_replid", "")
        listed = [value for name, value in about.items() if re.fullmatch(r"slave\d+", name)]
        if online := [each for each in listed if "state=online" in each]:
            offset, quiet_for = max((_number("offset", one), _number("lag", one)) for one in online)
            return _Replica(replication_id, "connected", offset, quiet_for >= SILENT_AFTER)
        if listed:
            return _Replica(replication_id, "loading")
        if about.get("repl_backlog_active") == "1":
            return _Replica(replication_id, "gone", self._syncs())
        return None

    def _syncs(self) -> int:
        """How often a replica has connected to this server; 0 if that is unknown.

        ``sync_full`` would also count each backup by ``redis-cli --rdb``, which sends no PSYNC.
        """
        return _number("cmdstat_psync:calls", str(self._answer("INFO", "commandstats")))

    def _try_replica(self, call: ScriptCall, replica: _Replica) -> Any:
        """The answer to WAIT, after a write. That confirms all earlier writes too."""
        if replica.finding != "connected":
            return self._answer(*waiting_for(0))  # only to find out whether it is allowed
        write = ("HSET", _first_bucket(call), "asked", 1)
        (written, answer), _ = self._ask((write, waiting_for(1)))
        if isinstance(written, Exception):
            raise written
        return answer

    def _note_confirmation(self, call: ScriptCall) -> _State:
        """From now on, have each lock confirmed. Note in Redis that this primary has a replica."""
        state = _State(is_confirming=True, looks_at=time.monotonic() + NOTE_EVERY)
        self._state = state
        replication_id = as_fields(str(self._answer(*_INFO))).get("master_replid", "")
        self._run_script(call, _Replica(replication_id, "confirming", self._syncs()))
        return state

    def _report(self, call: ScriptCall, replica: _Replica) -> tuple[_Doubt, bool]:
        """Report a missed confirmation. Returns what follows, and whether the silence is new."""
        reported = replica
        # It is listed as online while it still loads, but so is a new one with nothing to report.
        # That is why this is decided only after a WAIT.
        if replica.finding != "gone" and replica.progress == 0:
            reported = _Replica(replica.replication_id, "loading", self._syncs())
        answer = self._run_script(call, reported)
        if answer is None:
            return _Doubt(replica), False
        state, age_ms = answer
        began_at = time.monotonic() - age_ms / 1000
        if state == "lagging":
            return _Doubt(replica, True, began_at + TRY_AGAIN_AFTER), False
        if reported.finding != "connected":
            return _Doubt(replica, False, began_at + ADDRESS_MOVES_WITHIN), False
        return _Doubt(replica, False, began_at + FAILS_OVER_WITHIN), age_ms / 1000 < LOOK_EVERY

    def _run_script(self, call: ScriptCall, replica: _Replica) -> Any:
        replication_id, finding, progress, is_silent = replica
        run_id, _, _ = self._server.partition("@")
        times_ms = round(MOVES_WITHIN * 1000), round(TRY_AGAIN_AFTER * 1000)
        found = finding, progress, int(is_silent)
        values = _first_bucket(call), replication_id, run_id, *found, *times_ms
        answer, _ = super().run(ScriptCall(REPLICA, 1, values))
        return answer

    def _answer(self, *command: Value | bytes) -> Any:
        """The answer to a plain command, or the server's error in its place."""
        (answer,), _ = self._ask((command,))
        return answer


def _first_bucket(call: ScriptCall) -> str:
    prefix, _, _ = str(call.values[0]).partition("{")
    bucket, _ = fencing_and_line_keys(probe_key(prefix))
    return bucket


def _number(name: str, text: str) -> int:
    """The number after ``name=`` in an answer to INFO; 0 if there is none."""
    found = re.search(rf"{name}=(\d+)", text)
    return int(found[1]) if found else 0


def _is_confirmation(answer: Any) -> bool:
    return isinstance(answer, int) and answer > 0
