"""Whatever a first run or a step publishes is a step. That costs no round trip."""

from __future__ import annotations

import time
from collections.abc import Mapping, MutableMapping
from contextlib import suppress
from typing import Any

from celery import current_task
from celery.signals import after_task_publish, before_task_publish

from ...errors import SingletonError
from ...locking.keys import lock_name_of
from ...locking.stores.workflows import Workflow, step_name
from ...messages.delivery import new_message_id
from ...messages.headers import AFTER, PINNED_KEY, count_retries
from ...messages.timing import seconds_until
from ...options.limits import LONGEST
from ...options.lock_options import LockOptions
from ...publishing.calls import make_call
from ...text.escaping import task_id_str
from ...text.loggers import get_logger
from .header import CHORD_UNLOCK, HEADER, MOST_NESTED, Sent, choose_keys
from .members import Member, current_members

logger = get_logger(__name__)


def watch_publishes() -> None:
    """Look at each message that this process publishes from now on."""
    before_task_publish.connect(_mark_as_step)
    after_task_publish.connect(_count)


def watch_publishes_last() -> None:
    """Look at messages only after the app's own receivers, which may add ``lock_headers``."""
    before_task_publish.disconnect(_mark_as_step)
    watch_publishes()


def _mark_as_step(
    sender: str, body: Any, headers: MutableMapping[str, Any], properties: dict[str, Any], **_: Any
) -> None:
    """Celery's signal: give the message the header of a step, if its publisher is in a workflow."""
    call = body if isinstance(body, Mapping) else headers  # the body, with protocol 1
    if _is_next_poll(sender, call):
        return
    is_left_out = headers.pop(HEADER, "") is None  # else a retry has copied it
    members = [] if is_left_out else current_members()
    if not members:
        return
    app = members[0].app
    workflows = [member.workflow for member in members]
    task = app.tasks.get(sender)
    retries = count_retries(call.get("retries"), headers)
    for flow in _with_same_lock(task, workflows, body, headers):
        is_own_retry = retries and task_id_str(call["id"]) == flow.task_id
        if is_own_retry or not task._singleton_checked.is_workflow:
            # For a worker that has not imported the workflow task, and so ignores our header.
            key = choose_keys(workflows, flow.key).taken
            headers[PINNED_KEY] = key.removeprefix(members[0].locks.address.key_prefix)
            continue
        workflows.remove(flow)  # this is the next workflow, and no step
        headers[AFTER] = flow.task_id
    if len(workflows) > MOST_NESTED:
        outermost = workflows.pop(0)
        logger.warning(
            "A call of task %s is not counted as a step of workflow %s[%s], because it is already "
            "nested in %d other workflows. If a workflow schedules its next run with different "
            "arguments, send that call inside `with outside_workflow():`",
            sender,
            outermost.task_name,
            outermost.task_id,
            MOST_NESTED,
        )
    if workflows:
        step = step_name(new_message_id(), sender, task_id_str(call["id"]))
        headers[HEADER] = Sent(step, tuple(workflows)).as_header()
        # For ``expires``. RabbitMQ would drop the message unseen, so the workflow would wait for it
        # until lock_reservation_ttl. A worker drops it too, and ends the step.
        properties.pop("expiration", None)


def _is_next_poll(sender: str, call: Mapping[str, Any]) -> bool:
    """Whether ``celery.chord_unlock`` retries. All its polls are one step, with the same header.

    Otherwise, polls for a part that never ends would keep the lock for ever.
    """
    is_retry = sender == CHORD_UNLOCK and call.get("retries") and current_task
    return bool(is_retry and current_task.request.id == call["id"])


def _with_same_lock(
    task: Any, workflows: list[Workflow], body: Any, headers: Mapping[str, Any]
) -> list[Workflow]:
    """Those of the workflows whose lock the call asks for."""
    options = getattr(task, "_singleton_checked", None)
    if not isinstance(options, LockOptions):
        return []
    named = [flow for flow in workflows if lock_name_of(flow.key) == options.lock_name]
    args, kwargs = (body["args"], body["kwargs"]) if isinstance(body, Mapping) else body[:2]
    with suppress(SingletonError):  # its run gets the same error
        if named and (call := make_call(task, args, kwargs, headers=headers)):
            return [flow for flow in named if flow.key.endswith(call.final_key(headers))]
    return []


def _count(sender: str, body: Any, headers: Mapping[str, Any], **_: Any) -> None:
    """Celery's signal: the broker has taken a message, so the workflow has to wait for it."""
    call = body if isinstance(body, Mapping) else headers
    is_step = headers and headers.get(HEADER)
    if not is_step or _is_next_poll(sender, call):
        return
    step, *workflows = headers[HEADER]
    tokens = [Workflow._make(flow).owner_token for flow in workflows]
    for member in current_members():
        if member.workflow.owner_token in tokens:
            due_in = min(seconds_until(member.app, call.get("eta"), None), LONGEST)
            member.published.append((step, time.time() + due_in))
            if due_in > member.workflow.patience:
                _warn_of_countdown(member, sender, due_in)


def _warn_of_countdown(member: Member, task_name: str, due_in: float) -> None:
    warned = member.long_countdowns
    flow = member.workflow
    if task_name not in warned:
        warned.add(task_name)
        logger.warning(
            "Workflow %s[%s] will hold its lock for another %.0f s, because it sent task %s with "
            "that countdown. If that task does not need the lock, send it inside `with "
            "outside_workflow():`. Otherwise, set lock_reservation_ttl higher than the countdown",
            flow.task_name,
            flow.task_id,
            due_in,
            task_name,
        )
