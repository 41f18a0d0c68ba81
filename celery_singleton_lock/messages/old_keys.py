"""Whether a success that 0.4, 0.5 or 0.6 has recorded can still cover a call.

Those releases told ``17`` from ``"17"``, so some of their successes are under other keys. Their
last worker has stopped before 0.8 first runs, and the store notes when that was. A call that is due
over a window later needs neither a second key nor a second request.

That goes by when the call was due, and not by when it starts. So an old success covers a late
repeat for as long as it is stored.
"""

from __future__ import annotations

import time
from contextlib import suppress
from functools import partial

from ..app.locks import AppLocks
from ..errors import StoreError
from ..locking.keys import bucket_keys, fencing_and_line_keys
from ..locking.stores.base import Window

#: By how much the clocks of callers may differ, because due times are by those.
MARGIN_US = 3600 * 1_000_000

UPGRADED_AT = """
-- USES  clock
-- KEYS  bucket  the first bucket
-- ARGV  own_us  the time by the asking process's clock
-- Returns  when this script was first called, in µs by the later of the two clocks
local upgraded_us = redis.call("HGET", bucket, "upgraded_us")
if not upgraded_us then
  upgraded_us = string.format("%.0f", math.max(now_in_us(), tonumber(own_us)))
  redis.call("HSET", bucket, "upgraded_us", upgraded_us)
end
return upgraded_us
"""


def may_have_old_success(locks: AppLocks, window: Window) -> bool:
    """Whether to look under the old keys too. This costs each worker and caller one request."""
    status = locks.shared.status
    if not status.upgraded_us:
        with suppress(StoreError):  # in doubt, look. The call's own request reports an outage
            status.upgraded_us = _ask_when_upgraded(locks)
    if not status.upgraded_us:
        return True
    return bool(window.due_us < status.upgraded_us + window.length_us + MARGIN_US)


def _ask_when_upgraded(locks: AppLocks) -> int:
    bucket, _ = fencing_and_line_keys(bucket_keys(locks.address.key_prefix)[0])
    own_us = round(time.time() * 1_000_000)
    ask = partial(locks.store.run_operation, UPGRADED_AT, bucket, own_us=own_us)
    return int(locks.breaker.call(bucket, ask))
