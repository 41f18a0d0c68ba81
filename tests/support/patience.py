"""For tests in which nothing has to be late or lapse: a pause of a busy machine changes nothing."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any

from celery_singleton_lock.locking.stores import redis as redis_store
from celery_singleton_lock.locking.stores.client.connections import ScriptCall
from celery_singleton_lock.locking.stores.scripts import Script

#: Seconds that places and handed-over locks live then; by default 2.
LONG = 60.0


def change_script_calls(
    change: Callable[[ScriptCall], ScriptCall],
    set_attribute: Callable[[Any, str, Any], None],
    module: Any = redis_store,
) -> None:
    """Have the ``RedisStore`` of this module, perhaps of another release, send other scripts."""
    client = module.server.ScriptClient
    make = client.script_call
    set_attribute(client, "script_call", lambda *args, **kwargs: change(make(*args, **kwargs)))


def have_the_line_live_long(
    set_attribute: Callable[[Any, str, Any], None] = setattr, module: Any = redis_store
) -> None:
    """In the lock stores of this process; ``monkeypatch.setattr`` ends it.

    ``module`` has their class; that of another release is another one.
    """
    change_script_calls(
        lambda call: call._replace(script=_for_long(call.script)), set_attribute, module
    )
    set_attribute(module.lease, "PLACE_LIVES", LONG)
    set_attribute(module.lease, "DUE_FOR", LONG)
    set_attribute(module.line, "PLACE_LIVES", LONG)


@cache
def _for_long(script: Script) -> Script:
    for name in ("HANDED_OVER_MS", "LINE_LIVES_MS", "QUEUE_LIVES_MS"):
        script = script.with_constant(name, round(LONG * 1000))
    return script


def patient(url: str) -> str:
    """The address of a Redis that does not count as down if it answers late on a busy machine."""
    return f"{url}{'&' if '?' in url else '?'}socket_timeout=30"
