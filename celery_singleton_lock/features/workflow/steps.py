"""How a step starts and ends, in the process of its body. Its task may be a plain one."""

from __future__ import annotations

import sys
import time
import weakref
from collections.abc import Mapping
from functools import partial
from typing import Any, NoReturn

from billiard.process import current_process
from celery import states
from kombu.exceptions import OperationalError

from ...app.events import log_fields
from ...app.last_hook import receive_last
from ...app.locks import AppLocks
from ...body.abort import Abort
from ...body.requeue import requeue
from ...body.run import Run
from ...body.store_access import call_store
from ...callers.outcomes import fail_downstream, prepare_skip
from ...callers.result_backend import has_succeeded
from ...callers.results import (
    DuplicateTaskError,
    Interrupted,
    Requeued,
    Skipped,
    end_succeeded_copy,
)
from ...errors import Holder, LeaseLostError, LockHeldError, StoreError
from ...locking.stores.base import Mark, Place
from ...locking.stores.workflows import Answer, Workflow, execution_name
from ...messages.copies import done_mark, redelivered_within
from ...messages.delivery import publish_time
from ...options.lock_options import is_enabled
from ...options.policies import SHORTEST_DELAY
from ...text.escaping import shorten, task_id_str
from ...text.loggers import get_logger
from ...text.phrases import ITS_WORKFLOW, WORKFLOW_INTERRUPTED
from .header import CHORD_UNLOCK, HEADER, Sent, read_step_header
from .members import Member, all_members, first_run_members, set_current

logger = get_logger(__name__)

#: The attribute of Celery's request that has the :class:`_Step`.
_STEP = "singleton_step"


def start_step(task: Any) -> None:
    """Before any other ``before_start``: if the run is a step, return only if it may start.

    Raises:
        Ignore: A newer call has interrupted its workflow; or it was requeued, as the store is down.
        LeaseLostError: Its workflow has lost the lock.
    """
    request = task.request
    if request.is_eager or isinstance(vars(request).get(_STEP), _Step):
        return  # an eager run is a part of its caller
    set_current(())
    if step := _Step.of(task):
        receive_last()
        step.start()


def end_step(task: Any, state: str | None, retval: Any, **_: Any) -> None:
    """Celery's ``task_postrun``. By now, Celery has published all that follows the run."""
    step = vars(task.request).get(_STEP)
    try:
        if state == states.RETRY and not task.request.is_eager:
            _revoke_retry_if_interrupted(task)
    finally:
        if isinstance(step, _Step):
            step.end(state, retval)


def _revoke_retry_if_interrupted(task: Any) -> None:
    """Celery publishes a retry before it stores RETRY, which may have overwritten REVOKED (R6)."""
    for member in {*all_members(), *first_run_members(task_id_str(task.request.id))}:
        run = Run.of(task)
        is_stored = not run.is_result_ignored or task.store_errors_even_if_ignored
        with member.locks.refusals("a retry of an interrupted workflow may stay in RETRY").logged():
            if is_stored and member.workflow.generation and member.is_interrupted():
                error = _log_revoked(run, member.workflow)
                task.backend.store_result(run.id, error, states.REVOKED, request=task.request)


def _log_revoked(run: Run, flow: Workflow) -> DuplicateTaskError:
    """Returns what the run's caller gets."""
    line = f"Task %s[%s] was revoked: {WORKFLOW_INTERRUPTED} {ITS_WORKFLOW} %s[%s]"
    log_args = run.task.name, run.id, flow.task_name, flow.task_id
    logger.info(line, *log_args, extra=log_fields(run.task.name, run.id, flow.key))
    return DuplicateTaskError(line % log_args)


def message_members(app: Any, message: Any) -> list[Member]:
    """The part that a message has in each of its workflows."""
    sent = read_step_header(message.headers, AppLocks.of(app).address.key_prefix)
    return [Member(app, flow, sent.step) for flow in sent.workflows] if sent else []


def end_on_arrival(app: Any, message: Any) -> None:
    """In the main process: if a message is a step, end that, because no run of it will."""
    if message.headers and HEADER in message.headers:
        for member in message_members(app, message):
            member.locks.background.run(partial(member.end_or_log, "end"))


class _Step:
    """One execution of a step, in all its workflows. It must not refer to Celery's request."""

    def __init__(self, task: Any, sent: Sent) -> None:
        self._run = Run(task)
        self._sent = sent
        self._run.locks = AppLocks.of(task.app)
        worker = task.request.hostname or ""
        self._is_poll = task.name == CHORD_UNLOCK
        secret = self._run.delivery.owner_token
        execution = "" if self._is_poll else execution_name(secret, worker, sent.step)
        self._members = [
            Member(task.app, flow, sent.step, execution, worker) for flow in sent.workflows
        ]
        self._outermost = self._members[0]
        #: The members whose start the store may have noted.
        self._asked: list[Member] = []
        self._abort: Abort | None = None

    @classmethod
    def of(cls, task: Any) -> _Step | None:
        """The step that the task's current run is; ``None`` if it is none."""
        request = task.request
        headers = vars(request) if HEADER in vars(request) else request.headers  # protocol 1
        if not (isinstance(headers, Mapping) and HEADER in headers and is_enabled(task.app)):
            return None
        sent = read_step_header(headers, AppLocks.of(task.app).address.key_prefix)
        step = cls(task, sent) if sent else None
        setattr(request, _STEP, step)
        return step

    def start(self) -> None:
        """Check with the store that each of its workflows has its lock."""
        run = self._run
        members = self._members
        set_current(members)
        if not hasattr(run.task, "_singleton_options"):  # a singleton task still needs its headers
            run.clean_request()
        refusals = {}
        for member in members:
            run.key = member.workflow.key
            if (state := self._ask(member)) != "held":
                refusals[member] = state
        if refusals:
            self._refuse(refusals)
        if self._is_poll:
            return
        if any(flow.generation or flow.aborts for flow in self._sent.workflows):
            self._abort = Abort.for_current_thread(getattr(run.task.run, "__code__", None))
        request = weakref.ref(run.task.request)
        for member in members:
            member.abort = self._abort
            member.renew_until(lambda: request() is None)

    def _ask(self, member: Member) -> str:
        """The store's answer to the start. Ends or requeues a copy of a step that has started."""
        run = self._run
        if self._is_poll:
            # It needs no lock, and the chord's body is checked. But it calls the body's errbacks.
            is_stopped = member.workflow.generation and call_store(run, member.is_interrupted)
            return "interrupted" if is_stopped else "held"
        while (state := call_store(run, partial(self._ask_to_start, member)).state) == "running":
            self._asked.remove(member)
            # With its own id as the holder, so that a quorum queue keeps counting its deliveries.
            holder = Holder(run.id, "", 0, 0.0, 0)
            reason = LockHeldError("Another delivery of this message is running", holder)
            requeue(run, run.requeue_countdown, run.waiting, reason)  # that one may still be killed
            time.sleep(SHORTEST_DELAY)
        if state == "done":
            self._members = []
            end_succeeded_copy(run.task)
        return state

    def _ask_to_start(self, member: Member) -> Answer:
        is_new = member not in self._asked
        if is_new:
            self._asked.append(member)
        again_for = self._redelivery_timeout(member) if self._run.task.acks_late else 0.0
        try:
            return member.start(again_for, self._mark(member))
        except StoreError as error:
            if error.is_unsent and is_new:
                self._asked.remove(member)
            raise

    def _mark(self, member: Member) -> Mark | None:
        """What keeps copies of the message from running, in place of a lock of the task's own."""
        run = self._run
        if getattr(run.task, "_singleton_options", None) or member is not self._outermost:
            return None
        # If its queue is not certain, another message may be the same step in a second queue.
        delivery = run.delivery._replace(message_id=run.delivery.queue and self._sent.step)
        return done_mark(run.task, run.id, delivery, run.waiting, member.workflow.key)

    def _redelivery_timeout(self, member: Member) -> float:
        """Seconds for which the workflow waits if the broker has to deliver this message again."""
        run = self._run
        return max(member.workflow.patience, redelivered_within(run.task.app, run.delivery))

    def _refuse(self, refusals: Mapping[Member, str]) -> NoReturn:
        """End the run without its body. Its errbacks are no steps of these workflows."""
        run = self._run
        task = self._run.task
        self._members = [member for member in self._members if member not in refusals]
        set_current(self._members)
        if key := run.delivery.key:  # its own lock may have been handed to it, or be kept for it
            run.locks.decline(key, run.delivery.owner_token)
            place = Place(run.waiting.place) if run.waiting.place else None
            run.locks.cancel(key, run.id, task.lock_min_hold_from_start, place)
        if has_succeeded(task, run.id, publish_time(self._sent.step.partition("\t")[0])):
            end_succeeded_copy(task)
        member, state = next(iter(refusals.items()))
        flow = member.workflow
        if state == "interrupted":
            raise self._interrupted(flow, Skipped("Its workflow was interrupted"))
        error = LeaseLostError(
            f"Task {task.name}[{run.id}] did not start, because {ITS_WORKFLOW} "
            f"{flow.task_name}[{flow.task_id}] has lost the lock {shorten(flow.key)}. Either the "
            "lock was force-released, no step ran within lock_reservation_ttl, or a process was "
            "killed"
        )
        fail_downstream(task, error)
        raise error

    def _interrupted(self, flow: Workflow, ending: Skipped) -> Skipped:
        run = self._run
        error = _log_revoked(run, flow)
        if self._is_poll:
            run.task.request.callbacks = [run.task.request.args[1]]  # the body of its chord
        fail_downstream(run.task, error, states.REVOKED, interrupted_workflow_id=flow.task_id)
        return prepare_skip(run.task, ending, error, run.is_result_ignored)

    def end(self, state: str | None, retval: Any) -> None:
        """Report the end. After ``Reject`` or a signal, the worker's main process has to finish it.

        That process publishes the errbacks then, and knows whether the message comes again.
        """
        if self._abort:
            self._abort.disarm()
        try:
            if isinstance(retval, Interrupted) and retval.error is None and self._abort:
                flow = next(flow for flow in self._sent.workflows if flow.generation)
                # The errbacks of its caller's chord must not be dropped as steps.
                set_current([member for member in self._members if member.workflow != flow])
                self._interrupted(flow, retval)
        finally:
            set_current(())
            for member in self._members:
                self._end(member, state, retval)

    def _end(self, member: Member, state: str | None, retval: Any) -> None:
        was_cut_short = state is None and not self._is_unreported_failure()
        if isinstance(retval, Requeued):
            if member in self._asked:
                member.end_or_log("put_off", member.workflow.patience)
        elif state == states.REJECTED or was_cut_short:
            member.end_or_log("put_off", self._redelivery_timeout(member))
        elif not (self._is_poll and state == states.RETRY):
            mark = self._mark(member) if self._is_done(state, retval) else None
            member.end_or_log("end", mark=mark)

    def _is_done(self, state: str | None, retval: Any) -> bool:
        """Whether a copy of the message would only repeat this run, and what it has published."""
        if state == states.FAILURE:  # the task may count on a redelivery, or the broker was down
            is_final = self._run.task.acks_on_failure_or_timeout
            return bool(is_final and not isinstance(retval, OperationalError))
        return self._run.is_outcome_reported()

    def _is_unreported_failure(self) -> bool:
        """Whether the error that leaves Celery's tracer now ends the step, and nobody learns of it.

        That is so in a thread if Celery cannot store a failure, or if an errback raises.
        """
        is_in_child = hasattr(current_process(), "index")  # its pool reports the error
        is_error = isinstance(sys.exc_info()[1], (Exception, SystemExit))  # not a killed greenlet
        return is_error and not is_in_child and not self._run.task.acks_late
