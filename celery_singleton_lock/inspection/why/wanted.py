"""The run that the user asks about, and the questions to workers that several searches share."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property
from typing import Any

from ...errors import Holder
from ...worker.remote_command import COMMAND, why_no_remote_control
from ..remote import ask_workers, is_any_worker_running


class WantedRun:
    """The run to look for, and what the search has learnt so far.

    Args:
        app: The app.
        ids: Spellings of its task id. The first one that is found counts.
        seconds: How long workers have to answer.
    """

    def __init__(self, app: Any, ids: Sequence[str], seconds: float) -> None:
        self._app = app
        self.ids = ids
        self.seconds = seconds
        #: False without remote control, where it means nothing that no worker answers.
        self.can_ask = not why_no_remote_control(app)
        #: The spelling that was found. Until then, the one that is most likely the id.
        self.task_id = ids[-1]
        #: The task ids of holders and waiting runs that the last look at the store came across.
        self.ids_in_store: list[str] = []
        #: The workers that have answered; ``None`` before all were asked, or if none can be.
        self.workers: list[str] | None = None

    def is_meant(self, task_id: str) -> bool:
        """Whether this is one of the ids searched for. If so, also store it in ``self.task_id``."""
        if task_id in self.ids:
            self.task_id = task_id
            return True
        return False

    def ask_all(self, command: str, **arguments: Any) -> dict[str, Any]:
        """Send a remote command to all workers, and return their answers by node name.

        The first command waits for the whole timeout and remembers which workers have answered.
        Later ones ask only those, and return as soon as all have answered.
        """
        answers = ask_workers(self._app, command, self.seconds, self.workers, **arguments)
        if self.workers is None and self.can_ask:
            self.workers = list(answers)
        return answers

    @cached_property
    def has_no_workers(self) -> bool:
        """Whether all workers were asked, by the search or else now, and none has answered."""
        if self.workers is None:
            return is_any_worker_running(self._app, self.seconds) is False
        return not self.workers

    def ask(self, workers: list[str] | None, **question: Any) -> dict[str, Any]:
        """Send our own remote command to these workers, or to all, and return their answers."""
        return ask_workers(self._app, COMMAND, self.seconds, workers, **question)

    def has_ancestor_in(self, holders: Sequence[Holder], worker: str) -> bool:
        """Whether a holder has published the waiting run, directly or through other runs.

        Follows the chain of parent ids, and asks ``worker``, where the run waits, first.
        """
        workers: list[str] | None = [worker]
        task_id = self.task_id
        holders = [holder for holder in holders if holder.task_id != task_id]
        manual = {(holder.worker, holder.pid) for holder in holders if not holder.task_id}
        while holders and task_id:
            answers = self.ask(workers, task_id=task_id)
            reply = next((answer for answer in answers.values() if answer.get("parents")), None)
            if reply is None:
                return False
            if any(holder.task_id in (*reply["parents"], reply["root"]) for holder in holders):
                return True
            # "bodies" are the pids of the parents that run on the answering worker.
            if any((reply["host"], pid) in manual for pid in reply["bodies"]):
                return True
            # This worker does not know who has published the last parent, so ask all (None).
            # The chain ends at the root.
            last = reply["parents"][-1]
            task_id = last if last != reply["root"] else ""
            workers = None
        return False
