"""How the worker's main process reports the end of a run, even if the result backend raises."""

from __future__ import annotations

from typing import Any

from billiard.einfo import ExceptionWithTraceback
from billiard.exceptions import TimeLimitExceeded, WorkerLostError
from celery.exceptions import Ignore, Reject, Retry
from celery.signals import task_revoked
from celery.worker.request import Request

from ..app.events import log_fields
from ..callers.databases import reopen_dropped_connections
from ..callers.outcomes import DISCARDED
from ..callers.results import Answered, Skipped
from ..celery_glue.internals import request_context
from ..text.escaping import task_id_str
from ..text.loggers import get_logger

logger = get_logger(__name__)


class ReportingRequest(Request):
    """Celery's request, whose hooks survive an error of the result backend.

    Celery stops at such an error, so the run would keep its message, its slot and its place in line
    for ever. Plain tasks seldom get there, but each waiting run that is revoked or expires does.
    """

    #: Celery's flag: whether ``task_revoked`` was sent.
    _already_revoked = False

    def cancel(self, *args: Any, **kwargs: Any) -> Any:
        """Celery's hook for a body that the worker ends. It stores RETRY."""
        reopen_dropped_connections()
        return super().cancel(*args, **kwargs)

    def _announce_cancelled(self, *args: Any, **kwargs: Any) -> None:
        try:
            super()._announce_cancelled(*args, **kwargs)
        except Exception:  # noqa: BLE001 -- whatever the result backend raises
            self._log_backend_error()
            self._already_cancelled = True  # or Celery would take the run for revoked, and drop it

    def on_timeout(self, soft: bool, timeout: float) -> None:
        """Celery's hook for time limits. At the hard limit, it stores FAILURE."""
        if soft:  # the task runs on, so its message has to stay as it is
            super().on_timeout(soft, timeout)
            return
        reopen_dropped_connections()
        try:
            super().on_timeout(soft, timeout)
        except Exception:  # noqa: BLE001 -- whatever the result backend raises
            self._log_backend_error()
            if will_run_again_after(self, TimeLimitExceeded()):
                self.reject(requeue=True)
            self.acknowledge()  # does nothing after a rejection

    def on_failure(self, exc_info: Any, *args: Any, **kwargs: Any) -> None:
        """Celery's hook for every ending that is not a return, ``Ignore`` included."""
        error = raised_error(exc_info)
        if not isinstance(error, (Ignore, Retry)):  # Celery may store a result
            reopen_dropped_connections()
        try:
            super().on_failure(exc_info, *args, **kwargs)
        except MemoryError:
            raise  # Celery's way to end the worker
        except Exception:  # noqa: BLE001 -- whatever the result backend raises
            self._log_backend_error()
            if isinstance(error, Reject):
                self.reject()
            self.acknowledge()
        if isinstance(error, Skipped) and not self._already_revoked:
            # After Ignore, monitors would show STARTED for ever. Not by _announce_revoked(), which
            # would overwrite the stored error, and report the run to its chord a second time.
            self.send_event("task-revoked", terminated=False, signum=None, expired=False)
            self._send_revoked_signal(terminated=False, signum=None, expired=False)
        elif isinstance(error, Answered):
            self.send_event("task-succeeded", result=error.result, runtime=0.0)

    def _announce_revoked(self, reason: Any, terminated: bool, signum: Any, expired: bool) -> None:
        """Celery's hook for a revoked, terminated or expired run. It stores REVOKED."""
        reopen_dropped_connections()
        try:
            super()._announce_revoked(reason, terminated, signum, expired)
        except Exception:
            if reason == DISCARDED:
                raise  # the command shows the error, and the run continues to wait
            self._log_backend_error()
            self.acknowledge()
            self._send_revoked_signal(terminated=terminated, signum=signum, expired=expired)

    def _send_revoked_signal(self, **how: Any) -> None:
        self._already_revoked = True  # so that Celery does not send it again
        if task_revoked.receivers:
            reopen_dropped_connections()
            task_revoked.send(self.task, request=request_context(self), **how)

    def _log_backend_error(self) -> None:
        log_args = self.name, task_id_str(self.id)
        line = "Could not store the result of task %s[%s], so its callers may keep waiting for it"
        logger.exception(line, *log_args, extra=log_fields(*log_args))


def raised_error(exc_info: Any) -> Any:
    """The exception with which a run has ended, out of what the pool reports."""
    error = exc_info.exception
    return error.exc if isinstance(error, ExceptionWithTraceback) else error


def will_run_again_after(request: ReportingRequest, error: BaseException) -> bool:
    """Whether Celery has the run redelivered or retried after its child died with this error."""
    task = request.task
    if isinstance(error, WorkerLostError):
        if getattr(task, "retry_on_worker_lost", False):  # new in Celery 5.7
            return task.max_retries is None or request_context(request).retries < task.max_retries
        return bool(task.acks_late and task.reject_on_worker_lost)
    if isinstance(error, TimeLimitExceeded):
        return bool(task.acks_late and not _acks_on_timeout(task))
    return False


def _acks_on_timeout(task: Any) -> bool:
    # Celery 5.7 has split the older option.
    is_acked = getattr(task, "acks_on_timeout", None)
    return bool(task.acks_on_failure_or_timeout if is_acked is None else is_acked)
