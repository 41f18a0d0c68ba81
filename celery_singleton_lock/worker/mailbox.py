"""What a worker's main process and the store tell each other about runs that are held back.

The main process tells the store which runs it holds back. When the store hands a lock to one of
them, it calls that run. Both happen in threads, so that the main loop never waits for the store:
reports are errands, and a thread of its own listens for calls while runs wait.
"""

from __future__ import annotations

import os
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial

from ..app.locks import AppLocks
from ..errors import StoreError
from ..locking.stores.base import PLACE_LIVES, Parked, ParkedRun
from ..mutexes import new_mutex
from ..plain_text import logger_of

logger = logger_of(__name__)

#: Seconds between two reports. The store drops the waiting runs of a process that is silent for
#: :data:`PLACE_LIVES` seconds.
SHOW_EVERY = PLACE_LIVES / 3
#: Seconds that a thread sleeps to leave the interpreter to the main loop, which may have a run to
#: send to the pool.
ASIDE = 0.002
#: Seconds that a listener waits for a call before it looks whether it is still needed.
LISTEN_FOR = 1.0


class Mailbox:
    """Reports to the store which runs one process holds back, and hears when it calls one of them.

    Args:
        locks: The app's locks.
        mailbox: Names this process to the store, which sends its calls there.
        waiting: Given a lock key, returns the first runs that wait for the lock here; whether
            another run of this process has just gone to take it; and how many wait here in all.
        on_handover: Called in a thread when the store has handed a lock to a run that waits here.
            Gets the lock key, and the owner token of that run.
        worker: The Celery node name, for people.
    """

    def __init__(
        self,
        locks: AppLocks,
        mailbox: str,
        waiting: Callable[[str], tuple[Sequence[ParkedRun], bool, int]],
        on_handover: Callable[[str, str], None],
        worker: str = "",
    ) -> None:
        self._store, self._errands = locks.store, locks.errands
        self._mailbox = mailbox
        self._waiting = waiting
        self._on_handover = on_handover
        self._worker = worker
        #: Lock key for which runs wait here → the box in which the store calls them.
        self._boxes: dict[str, str] = {}
        #: Lock keys that the next report to the store has to cover.
        self._untold: set[str] = set()
        #: Boxes with a listener thread. The thread starts with the first lock key of its box, and
        #: ends after the last.
        self._boxes_with_listener: set[str] = set()
        self._mutex = new_mutex()
        self._is_over = False
        #: Lock key → seconds in all, up to now, for which no run could get the lock; and since when
        #: that is so again, or ``None`` if runs can get it now.
        self._out_of_reach: dict[str, tuple[float, float | None]] = {}

    def tell(self, *keys: str) -> None:
        """Have a thread report to the store which runs wait for these locks now."""
        with self._mutex:
            is_errand_due = not self._untold  # else a report is pending, and covers these too
            self._untold.update(keys)
            untold = self._untold
        if is_errand_due and keys:
            self._errands.run(partial(self._show, untold))

    def show_all(self) -> None:
        """Report all waiting runs again, so that the store keeps them in line.

        To be called every :data:`SHOW_EVERY` seconds.
        """
        with self._mutex:
            keys = tuple(self._boxes)
        self.tell(*keys)

    def out_of_reach_for(self, key: str) -> float:
        """Seconds in all for which the lock was paused, or its server away, while runs waited."""
        seconds, since = self._out_of_reach.get(key, (0.0, None))
        return seconds if since is None else seconds + time.monotonic() - since

    def forget(self, key: str) -> None:
        """Forget how long the lock was out of reach, because no run waits here for it any more."""
        self._out_of_reach.pop(key, None)

    def is_out_of_reach(self, key: str) -> bool:
        """Whether the lock was paused, or its server away, at the last report."""
        return self._out_of_reach.get(key, (0.0, None))[1] is not None

    def decline(self, key: str, owner_token: str) -> None:
        """Have the store pass on a lock that it handed to a run here which cannot take it.

        The store hears this after all earlier reports, so it knows which runs wait here now. It
        hears it before all later reports, which put the run back in line if it still waits.
        """
        with self._mutex:
            self._untold = set()  # a pending report comes too early to cover later ones
        self._errands.run(partial(self._store.decline, key, owner_token))

    def close(self) -> None:
        """Tell the store that no run waits here any more, and end the listeners."""
        # From now on, each lock's report is: no first runs, none on its way, 0 in all.
        self._is_over, self._waiting = True, lambda _: ((), False, 0)
        self.show_all()

    def _show(self, keys: set[str]) -> None:
        """In a thread: report to the store which runs wait here for the locks that are due.

        It sleeps first to leave the GIL to the main loop, which may have a run to send to the pool.
        """
        time.sleep(ASIDE)
        with self._mutex:
            if keys is self._untold:
                self._untold = set()
        parked = []
        for key in keys:
            this_process = self._mailbox, self._worker, os.getpid()
            parked.append(Parked(key, *this_process, *self._waiting(key)))
            self._listen_for(key, is_needed=bool(parked[-1].runs))
        by_server = defaultdict(list)  # one server of a cluster may be away, and the others not
        for each in parked:
            by_server[self._store.server_of(each.key)].append(each)
        for together in by_server.values():
            self._tell_server(together)

    def _tell_server(self, parked: Sequence[Parked]) -> None:
        """Report waiting runs to one server of the store, and time how long locks are out of reach.

        A lock is out of reach while an operator has paused it, or its server does not answer.
        """
        asked_at = time.monotonic()
        try:
            out_of_reach = self._store.park(parked) or ()
        except StoreError as error:
            logger.debug("%s; those who are held back wait until it does", error)
            out_of_reach = [each.key for each in parked]
        for each in parked:
            seconds, since = self._out_of_reach.get(each.key, (0.0, None))
            if each.key in out_of_reach:
                self._out_of_reach[each.key] = seconds, asked_at if since is None else since
            elif since is not None:
                self._out_of_reach[each.key] = self.out_of_reach_for(each.key), None

    def _listen_for(self, key: str, is_needed: bool) -> None:
        """Start or stop listening for the store to hand this lock to a run that waits here.

        Several locks may share a box. Each box has one thread, which ends when no lock needs it.
        """
        with self._mutex:
            if not is_needed:
                self._boxes.pop(key, None)
                return
            box = self._boxes[key] = self._store.box_of(self._mailbox, key)
            if box in self._boxes_with_listener:
                return
            self._boxes_with_listener.add(box)
        listen = partial(self._listen, box)
        threading.Thread(target=listen, name="singleton-parking", daemon=True).start()

    def _listen(self, box: str) -> None:
        """A thread's loop: pass each handover of a lock that arrives in ``box`` to ``on_handover``.

        It ends when no run waits here for a lock of this box any more, or the mailbox is closed.
        """
        while not self._is_over:
            try:
                handover = self._store.await_call(box, LISTEN_FOR)
                if handover:
                    self._on_handover(*handover)
                    time.sleep(ASIDE)  # leave the GIL to the main loop, which starts the run
                    continue
            except StoreError:
                time.sleep(SHOW_EVERY)
                continue
            except Exception:
                logger.exception("A run was not called; its lock goes to the next in line")
                time.sleep(SHOW_EVERY)
                continue
            with self._mutex:
                if box not in self._boxes.values():
                    self._boxes_with_listener.discard(box)
                    return
