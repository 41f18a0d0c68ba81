"""One address without ``confirm``: if there is a replica behind it, that confirms each new lock.

A managed Redis has one address, and moves it to a replica in a failover. But locks must not depend
on a replica that nobody has asked for. So only new locks need it, and only for a while after it has
stopped confirming them: it may be taking over, and then this server must not grant any more.

That time is counted in Redis, so that all processes wait together, and only once.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import Any

from ...keys import fencing_and_line_keys, probe_key
from ..scripts import load_script
from .connections import (
    Connections,
    NotConfirmedError,
    NotConnectedError,
    ScriptCall,
    as_fields,
    waiting_for,
)

REPLICA = load_script("replica")

#: Seconds for which no lock is granted after the replica has disconnected. One that is promoted
#: does that first, and the address follows it within a few seconds.
ADDRESS_MOVES_WITHIN = 6.0
#: The same if it is still connected but silent, as when this server is cut off from it. A provider
#: needs time to notice that.
FAILS_OVER_WITHIN = 30.0
#: Seconds between two looks for a replica. Each is sent with a request for a lock.
LOOK_EVERY = 1.0
#: The same after we have given up on a connected replica, because each look waits for that.
LOOK_AGAIN_AFTER = 10.0

_INFO = ("INFO", "replication")


class OneAddress(Connections):
    """The connections to a server that may or may not have a replica."""

    def __init__(self, new_connection: Callable[[], Any]) -> None:
        super().__init__(new_connection)
        self._is_confirming = False
        self._looks_at = 0.0
        #: Why no lock may be granted before the next look.
        self._objection: NotConfirmedError | None = None
        #: The replication id of a server that is known to have had its wait, if it needed one.
        self._alone = ""

    def run(self, call: ScriptCall, is_moving: bool = False) -> tuple[Any, bool]:
        """Call a script. If it may grant a lock, have that confirmed, or look for a replica."""
        if not call.is_confirmed:
            return super().run(call, is_moving)
        if self._is_confirming:
            outcome, replicas = self._run_followed_by(call, waiting_for(1))
            if _is_confirmation(replicas):
                return outcome
            self._is_confirming = False
            self._looks_at = 0.0
            self._look(call, self.command(*_INFO))
        elif time.monotonic() >= self._looks_at:
            outcome, info = self._run_followed_by(call, _INFO)
            self._look(call, info)
        elif objection := self._objection:
            raise NotConnectedError from objection
        else:
            outcome = super().run(call)
        return outcome

    def _look(self, call: ScriptCall, info: Any) -> None:
        """Decide how to go on, given the answer to INFO. Raises if ``call`` may not count."""
        objection = None
        next_look = math.inf  # a Redis user that may lock need not be allowed to send INFO
        if isinstance(info, str):
            objection, next_look = self._try_replica(call, as_fields(info))
        self._objection = objection
        self._looks_at = time.monotonic() + next_look
        if objection:
            self.close()  # the address may lead to another server by now
            raise objection

    def _try_replica(
        self, call: ScriptCall, about: dict[str, str]
    ) -> tuple[NotConfirmedError | None, float]:
        """Have a replica confirm all that was written. Returns any objection, and when to look."""
        primary = about.get("master_replid", "")
        is_connected = any("state=online" in value for value in about.values())
        may_have_left = about.get("repl_backlog_active") == "1" and primary != self._alone
        if not (is_connected or may_have_left):
            return None, LOOK_EVERY
        prefix, _, _ = str(call.values[0]).partition("{")
        bucket, _ = fencing_and_line_keys(probe_key(prefix))
        asking = ScriptCall(REPLICA, 1, (bucket, primary, "connected" if is_connected else "gone"))
        wait = waiting_for(1 if is_connected else 0)
        (unconfirmed_ms, _), replicas = self._run_followed_by(asking, wait)
        if isinstance(replicas, Exception):  # the server does not allow WAIT
            return None, LOOK_AGAIN_AFTER
        if _is_confirmation(replicas):
            super().run(asking._replace(values=(bucket, primary, "confirming")))
            self._alone = ""
            self._is_confirming = True
            return None, 0.0
        patience = FAILS_OVER_WITHIN if is_connected else ADDRESS_MOVES_WITHIN
        if unconfirmed_ms is None or unconfirmed_ms / 1000 >= patience:
            self._alone = primary
            return None, LOOK_AGAIN_AFTER if is_connected else LOOK_EVERY
        objection = NotConfirmedError(
            "has a replica that has stopped confirming locks. It may be taking over, so new locks "
            f"wait for up to {patience:g} s"
        )
        objection.retry_in = 0.0 if is_connected else LOOK_EVERY
        return objection, LOOK_EVERY


def _is_confirmation(answer: Any) -> bool:
    return isinstance(answer, int) and answer > 0
