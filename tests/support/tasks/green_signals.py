"""Chooses where a gevent or eventlet worker handles SIGQUIT, so that a test has one outcome.

Python runs a signal's handler in whatever greenlet is running, and Celery's handler sleeps and
kills greenlets there. Nearly always that is the event loop while it waits. In one of the loop's
callbacks, Celery's error is swallowed, and the worker exits without ending its bodies. During an
acknowledgement it is swallowed too, and the worker does not exit.
"""

from __future__ import annotations

import signal
from traceback import walk_stack
from types import FrameType
from typing import Any

from celery.signals import worker_ready

#: The function in which the event loop of each library waits.
_WAITS_IN = {
    ("eventlet.hubs.epolls", "do_poll"),
    ("eventlet.hubs.kqueue", "_control"),  # macOS and BSD
    ("gevent.hub", "run"),
}


@worker_ready.connect
def _choose_where_to_quit(sender: Any, **_: Any) -> None:
    """While the loop waits; with the setting ``quits_in_callback``, in one of its callbacks."""
    if not sender.pool.is_green:
        return
    shut_down: Any = signal.getsignal(signal.SIGQUIT)

    def handle(_: int, frame: FrameType) -> None:
        is_waiting = (frame.f_globals.get("__name__"), frame.f_code.co_name) in _WAITS_IN
        if not is_waiting or _is_acknowledging():
            signal.signal(signal.SIGALRM, handle)
            signal.setitimer(signal.ITIMER_REAL, 0.007)
        elif sender.app.conf.get("quits_in_callback"):
            _call_from_the_loop(sender.pool, shut_down)
        else:
            shut_down()

    signal.signal(signal.SIGQUIT, handle)


def _is_acknowledging() -> bool:
    """In the loop: whether the main greenlet, which gets the loop's errors, waits for an ack."""
    from greenlet import getcurrent

    stack = walk_stack(getcurrent().parent.gr_frame)
    return any(frame.f_code.co_name == "perform_pending_operations" for frame, _ in stack)


def _call_from_the_loop(pool: Any, function: Any) -> None:
    if "eventlet" in type(pool).__module__:
        from eventlet.hubs import get_hub

        get_hub().schedule_call_global(0, function)
    else:
        from gevent import get_hub

        get_hub().loop.run_callback(function)
