"""What only the worker's main process sees of a step or a first run: kills, revokes, time limits.

That process publishes the errbacks after such an ending, so it has to end the step, too.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property, partial
from typing import Any

from celery import states
from celery.exceptions import Ignore, Reject, Retry, TaskRevokedError

from ...app.locks import AppLocks
from ...callers.outcomes import fail_downstream
from ...callers.results import SpareCopy
from ...celery_glue.internals import request_context
from ...locking.stores.base import FOR_DECK, Claim, Mark
from ...locking.stores.terms import PLAIN
from ...locking.stores.workflows import OF_WORKFLOW, Workflow, execution_name
from ...messages.copies import redelivered_within
from ...options.lock_options import is_enabled
from ...text.escaping import task_id_str
from ...text.loggers import get_logger
from ...worker.dead_child import is_process_gone, when_gone
from ...worker.reporting import raised_error
from ...worker.request import SingletonRequest
from .first_run import first_run_token, may_publish_later, new_workflow, placeholder
from .header import CHORD_UNLOCK, HEADER, Sent, choose_keys, read_step_header
from .members import ENDS_EARLY, Member, acting_as
from .waiting import Waits

logger = get_logger(__name__)


class StepRequest(SingletonRequest):
    """The request of a run that may be a step, or begin a workflow."""

    #: Whether it is a step that waits here: for its eta, its lock or a slot.
    is_waiting_step = False
    _is_inner = False
    _is_ending = False
    _was_requeued = False
    _was_ended = False
    _renewed: tuple[Member, ...] = ()

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        if self.sent and self.name != CHORD_UNLOCK:
            self.is_waiting_step = True
            AppLocks.of(self.app).part(Waits).note(self.sent)

    @cached_property
    def sent(self) -> Sent | None:
        """What the message says of its workflows; ``None`` if it is no step."""
        headers = self.message.headers
        if not (headers and HEADER in headers and is_enabled(self.app)):
            return None
        return read_step_header(headers, AppLocks.of(self.app).address.key_prefix)

    def _load_options_and_key(self) -> str | None:
        key = super()._load_options_and_key()
        if not (key and self.sent):
            return key
        keys = choose_keys(self.sent.workflows, key)
        if keys.is_inner:  # the run asks the named lock about its terms: see InnerLease
            self._is_inner = True
            self.terms = PLAIN
        return keys.taken

    def _is_safe_to_copy(self) -> bool:
        has_mark = self.sent and self.delivery.queue and self.name != CHORD_UNLOCK  # see _Step
        return bool(has_mark) or super()._is_safe_to_copy()

    def _new_owner_token(self) -> str:
        options = self.lock_options
        owner_token = super()._new_owner_token()
        if self.sent:  # a step cannot start twice with one token
            owner_token = owner_token.removeprefix(FOR_DECK)
        is_first_run = options and options.is_workflow and not self._is_inner
        return first_run_token(owner_token) if is_first_run else owner_token

    def _members(self, has_execution: bool) -> list[Member]:
        """The run's part in each workflow that it is a step of."""
        if self.sent is None:
            return []
        step = self.sent.step
        worker = self.hostname
        execution = execution_name(self._owner_token, worker, step) if has_execution else ""
        return [Member(self.app, flow, step, execution, worker) for flow in self.sent.workflows]

    # --- it waits, and runs ---

    def stop_waiting(self) -> None:
        self.is_waiting_step = False
        super().stop_waiting()

    def give_up(self) -> None:
        super().give_up()
        if self.is_waiting_step and self.eta:
            self.revoked()  # Celery would drop it only when it is due, which may be next week

    def on_accepted(self, pid: int, time_accepted: float) -> None:
        super().on_accepted(pid, time_accepted)
        if self.sent and self.name != CHORD_UNLOCK and AppLocks.of(self.app).runs_in_children:
            self._renewed = tuple(self._members(has_execution=True))
            for member in self._renewed:
                member.renew_until(partial(self.has_body_ended, pid), is_in_body_process=False)

    def _stop_renewing(self) -> None:
        super()._stop_renewing()
        members, self._renewed = self._renewed, ()
        for member in members:
            member.stop_renewing()

    # --- it ends ---

    def reject(self, requeue: bool = False) -> None:
        if requeue and not self.acknowledged:
            self._was_requeued = True
        super().reject(requeue)

    def on_timeout(self, soft: bool, timeout: float) -> None:
        if soft:
            return super().on_timeout(soft, timeout)
        with self._ending(is_killed=True):
            return super().on_timeout(soft, timeout)

    def on_failure(self, exc_info: Any, *args: Any, **kwargs: Any) -> Any:
        error = raised_error(exc_info)
        is_from_child = bool(kwargs.get("return_ok"))
        is_of_body = is_from_child and not exc_info.internal and not isinstance(error, Reject)
        has_run_hooks = is_of_body or isinstance(error, (Ignore, Retry))
        if has_run_hooks and not isinstance(error, SpareCopy):  # its process has ended the step
            return super().on_failure(exc_info, *args, **kwargs)
        with self._ending(is_killed=not is_from_child):
            return super().on_failure(exc_info, *args, **kwargs)

    def _announce_revoked(self, reason: Any, terminated: bool, signum: Any, expired: bool) -> None:
        with self._ending(is_killed=terminated, may_survive=True):
            if self.sent and self.chord:
                self._leave_interrupted_chord(reason)
            super()._announce_revoked(reason, terminated, signum, expired)

    def _leave_interrupted_chord(self, reason: Any) -> None:
        """Keep Celery from reporting this step to its chord, if its workflow was interrupted."""
        members = [member for member in self._members(False) if member.workflow.generation]
        found: list[Member] = []
        if members:
            ask = partial(found.extend, filter(Member.is_interrupted, members))
            AppLocks.of(self.app).background.run_and_wait_briefly(ask)
        for member in found[:1]:
            self.task.request_stack.push(request_context(self))
            try:
                revoked = TaskRevokedError(reason)
                first_id = member.workflow.task_id
                fail_downstream(
                    self.task, revoked, states.REVOKED, interrupted_workflow_id=first_id
                )
            except Exception as error:  # noqa: BLE001 -- Celery reports a backend that is down
                logger.debug("Could not fail the tasks that follow task %s: %r", self.id, error)
            self.task.request_stack.pop()

    def note_end(self, will_run_again: bool = False, is_refused: bool = False) -> None:
        super().note_end(will_run_again, is_refused)
        # With worker_deduplicate_successful_tasks, Celery ends a copy without calling any hook.
        if self.sent and self.request_dict["delivery_info"]["redelivered"] and not will_run_again:
            is_deduplicated = self.app.conf.worker_deduplicate_successful_tasks
            if is_deduplicated and self.acknowledged and not self._was_ended:
                with self._ending(is_killed=False):
                    pass

    @contextmanager
    def _ending(self, is_killed: bool, may_survive: bool = False) -> Iterator[None]:
        """End the step after this block, with what Celery has published in it."""
        is_in_workflow = self.sent or OF_WORKFLOW in self._owner_token
        if self._is_ending or not is_in_workflow:
            yield
            return
        locks = AppLocks.of(self.app)
        pid = self.worker_pid
        is_dying = bool(is_killed and locks.runs_in_children and pid)
        is_dead = is_dying and is_process_gone(pid)
        members = self._members(has_execution=is_dead)  # a body that lives keeps the lock
        own = self._join_own_workflow(locks, is_killed) if self.time_start else []
        self._is_ending = True
        self._was_ended = True
        try:
            with acting_as(
                [*members, *(member for member in own if member.workflow.fencing_token)]
            ):
                yield
        finally:
            self._is_ending = False
            will_run_again = self._was_requeued or not self.acknowledged
            locks.background.run(partial(self._end, [*members, *own], will_run_again))
            if self.sent and is_dying and not is_dead:
                end = partial(locks.background.run, self._end_execution)
                when_gone(self, end, may_survive)

    def _end(self, members: list[Member], will_run_again: bool) -> None:
        for member in members:
            again_for = max(member.workflow.patience, redelivered_within(self.app, self.delivery))
            member.end_or_log("put_off" if will_run_again else "end", again_for)

    def _end_execution(self) -> None:
        """The child is dead now, so its body cannot overlap with the next workflow."""
        assert self.sent
        execution = execution_name(self._owner_token, self.hostname, self.sent.step)
        for flow in self.sent.workflows:
            Member(self.app, flow, execution=execution).end_or_log("end")

    # --- its first run is killed or rejected ---

    def _own_workflow(self, claim: Claim | None, is_killed: bool) -> Workflow | None:
        if not (claim and self.lock_options and OF_WORKFLOW in claim.owner_token):
            return None
        flow = new_workflow(self.lock_options, claim, task_id_str(self.id), self.request_dict)
        return flow._replace(min_hold=0.0) if is_killed else flow

    def _join_own_workflow(self, locks: AppLocks, is_killed: bool) -> list[Member]:
        """Keep the lock while Celery publishes the errbacks or the retry of a first run.

        They are steps only if the store answers at once, because this process must not wait.
        """
        claim = self.lock_claim(locks) if may_publish_later(self.task, self) else None
        flow = self._own_workflow(claim, is_killed)
        if flow is None:
            return []
        member = Member(self.app, flow, execution=placeholder(flow, "main"))

        def join() -> None:
            with locks.refusals(ENDS_EARLY).logged():
                _, fencing_token, since_us = member.start()
                member.workflow = flow._replace(fencing_token=fencing_token, since_us=since_us)

        locks.background.run_and_wait_briefly(join)
        return [member, Member(self.app, flow, execution=placeholder(flow, "child"))]

    def release_in_store(self, claim: Claim, mark: Mark | None) -> bool:
        """The steps of a killed first run keep the lock, as far as the store knows them."""
        flow = self._own_workflow(claim, is_killed=True)
        if flow is None:
            return super().release_in_store(claim, mark)
        member = Member(self.app, flow, execution=placeholder(flow, "child"))
        state = member.end("leave", mark=mark).state
        return super().release_in_store(claim, mark) if state == "lost" else state == "ended"
