"""After Redis has lost its data, keeps new runs out until running ones have restored their locks.

An empty Redis cannot tell whether it is new. So each process remembers the *version* of each
bucket, and sends it with its requests for a lock. Whoever first finds another one notes the loss in
all buckets of that server, so that they all reopen at the same time.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from hashlib import sha1
from typing import NamedTuple

from redis.exceptions import NoScriptError

from ....errors import StoreError
from ...keys import bucket_keys, fencing_and_line_keys
from ..client.commands import Value
from ..client.endpoint import Endpoint
from ..scripts import Script, build_script, load_script
from .server import RedisServer

OPEN_BUCKET = load_script("open_bucket")

#: Seconds in which holders restore their locks. They renew them every second, and one renewal may
#: first have to time out.
RESTORED_WITHIN = 3.0


class KnownBucket(NamedTuple):
    """A bucket's version, and the monotonic time from which its locks may be granted."""

    version: str
    opens_at: float


class RedisBuckets(RedisServer):
    """The methods that notice a loss of data.

    Attributes:
        known_buckets: By the part of their keys up to the hash tag. A forked process should inherit
            them, because it may not ask for a lock until after the loss.
    """

    def __init__(self, endpoint: Endpoint) -> None:
        super().__init__(endpoint)
        self.known_buckets: dict[str, KnownBucket] = {}

    def open_buckets(self, keys: Sequence[str], were_opened: bool = False) -> None:
        """Create the buckets of these keys if they are missing, and learn their versions.

        One that this process has known in another version counts as lost, and with ``were_opened``,
        so does any missing one. Two round trips to each server.
        """
        calls = []
        for key in keys:
            known = self.known_buckets.get(_bucket(key))
            values: dict[str, Value] = {
                "known_version": known.version if known else "",
                "was_opened": "1" if were_opened else "",
            }
            calls.append(self._client.script_call(OPEN_BUCKET, key, values))
        for key, (version, age_us) in zip(keys, self._client.run_many(calls), strict=True):
            is_lost = (
                version.endswith("!") and age_us >= 0
            )  # else the server's clock has stepped back
            wait = RESTORED_WITHIN - age_us / 1_000_000 if is_lost else 0.0
            self.known_buckets[_bucket(key)] = KnownBucket(version, time.monotonic() + wait)
        for key in {self.server_of(key): key for key in keys}.values():
            self._client.ask(self._send, "EVAL", self._trace(key).source, key)

    def _version_to_send(self, key: str) -> str:
        """The version of a lock's bucket, as far as this process knows.

        Raises:
            StoreError: Holders may still be restoring their locks.
        """
        bucket = _bucket(key)
        if bucket not in self.known_buckets:
            self._open_server(key, self._has_trace(key))
        version, opens_at = self.known_buckets[bucket]
        if (left := opens_at - time.monotonic()) > 0:
            reason = f"has lost its data, so running tasks get {left:.1f} s to restore their locks"
            error = StoreError(f"The lock store {self} {reason}", is_unsent=True)
            error._retry_in = left
            raise error
        return version

    def _open_server(self, key: str, were_opened: bool = False) -> None:
        prefix, _, _ = key.partition("{")
        beside = [bucket for bucket in bucket_keys(prefix) if self.is_same_server(bucket, key)]
        self.open_buckets([key, *beside], were_opened)

    def _note_epoch(self, key: str, epoch: str) -> None:
        """If a restored lock has a new epoch, note the loss for processes that cannot see it."""
        known = self.known_buckets.get(_bucket(key))
        if known and not known.version.startswith(epoch):
            with suppress(StoreError):  # the next run finds it out
                self._open_server(key)

    def _has_trace(self, key: str) -> bool:
        """Whether the buckets of this lock's server have been opened since it started."""

        def has_script() -> bool:
            try:
                self._send("EVALSHA", self._trace(key).sha, key)
            except NoScriptError:
                return False
            return True

        return self._client.ask(has_script)

    def _send(self, command: str, script: str, key: str) -> None:
        bucket, _ = fencing_and_line_keys(key)
        self._connections.command(command, script, 1, bucket)

    def _trace(self, key: str) -> Script:
        """An empty script that stands for these buckets. Redis keeps scripts when it is flushed.

        Without it, a script that calls ``cache.clear()`` and then a task would see a new Redis.
        """
        prefix, _, _ = key.partition("{")
        place = f"{self.endpoint.database} {prefix}".encode()
        return build_script(f"return 1 -- {sha1(place, usedforsecurity=False).hexdigest()}")


def _bucket(key: str) -> str:
    return key.partition("}")[0]
