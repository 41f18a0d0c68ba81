"""Whether a workflow is alive, and which workflow a run is a step of.

The store knows which steps run, because they send heartbeats. Of a queued step it only knows that
it was published, so its message has to be looked for.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from ..locking.stores.workflows import Step
from ..messages.broker import has_quorum_queues
from ..worker.backlog.survey import waiting_in_backlogs
from ..worker.brokers.access import default_queues
from ..worker.remote_command import COMMAND, why_no_remote_control
from . import Locks
from .layout import lines
from .queues import Queues
from .remote import ask_workers
from .snapshots import LockSnapshot, with_limits

WAITS = "waits"  # a queued step was found
FETCHED = "fetched"  # a worker has one, and does not say so
MAY_WAIT = "may wait"  # one may be where nobody can look
#: For how many workflows the broker is searched, because each makes that search slower for Redis.
MOST_SEARCHED = 10
#: How many steps of a workflow are read at once. That takes Redis about a ms.
READ_AT_ONCE = 2000


def find_queued_steps(
    app: Any, idle: Sequence[LockSnapshot], seconds: float
) -> Iterator[tuple[LockSnapshot, str, str]]:
    """Yield those of the workflows that have a queued step, or may have: a state, and a sentence.

    Queues come before workers, because a message that moves meanwhile goes that way.

    Raises:
        CeleryCommandException: The broker is down.
    """
    queues = Queues(app)
    flows = [status.workflow for status in idle if status.workflow]
    tasks = {step.task_name for flow in flows for step in flow.queued_steps}
    counts = {name: queues.count(name) for name in {*queues.names(), *default_queues(app, tasks)}}
    answers = ask_workers(app, COMMAND, seconds, workflows=True)
    at = {
        token: worker for worker, answer in answers.items() for token in answer.get("workflows", ())
    }
    consumed = {name for answer in answers.values() for name in answer.get("queues", ())}
    counts.update((name, queues.count(name)) for name in consumed - counts.keys())
    places = [f"the queue {name}" for name in sorted(counts) if counts[name]]
    missing = [flow.fencing_token for flow in flows if flow.fencing_token not in at]
    is_readable = queues.can_be_read()
    # The header of each step has the fencing token of its workflow.
    fetched = queues.search_unacked(map(str, missing[:MOST_SEARCHED]))
    if not is_readable and missing and waiting_in_backlogs(app, counts):
        places.append("a backlog")
    can_ask = not why_no_remote_control(app)
    for status, flow in zip(idle, flows, strict=True):
        token = flow.fencing_token
        more = []
        if is_readable and token in missing[MOST_SEARCHED:]:
            more.append("a backlog")
        if has_quorum_queues(app) and _has_delayed_step(app, status):
            more.append("RabbitMQ (until a countdown ends)")
        if token in at:
            cause = "for its ETA, its own lock or a free worker process"
            yield status, WAITS, f"A step is waiting on {at[token]} {cause}"
        elif fetched.get(str(token)):
            yield status, WAITS, "A step is waiting in a backlog for its own lock"
        elif not can_ask:
            yield status, MAY_WAIT, "Its steps may be waiting in the broker or on a worker"
        elif str(token) in fetched:
            text = lines(
                "A worker has fetched one of its steps, but has not confirmed that it has it",
                "If that worker has crashed, the step is redelivered within the visibility_timeout",
            )
            yield status, FETCHED, text
        elif places or more:
            where = " or in ".join([*places, *more])
            yield status, MAY_WAIT, f"Its steps may be waiting in {where}"


def _has_delayed_step(app: Any, status: LockSnapshot) -> bool:
    """Whether the lock lasts for longer than it would if all its steps were due."""
    (status,) = with_limits(Locks(app), [status])
    patience = min((task.lock_reservation_ttl for task in status.tasks), default=0.0)
    return bool(status.holder and (status.holder.ttl_left or 0.0) > patience)


def workflows_with_step(
    locks: Locks, found: Sequence[LockSnapshot], is_meant: Callable[[str], bool]
) -> list[tuple[LockSnapshot, Step]]:
    """The workflows among these locks that have a step with such a task id, the innermost first."""
    sizes = {
        status.key: max(flow.running + flow.queued for flow in status.workflows)
        for status in found
        if status.workflows
    }
    steps: dict[tuple[str, int], Step] = {}
    # From the end, because the steps that start meanwhile move all others towards the front.
    for first in reversed(range(0, max(sizes.values(), default=0), READ_AT_ONCE)):
        keys = [key for key, size in sizes.items() if size > first]
        for key, flows in zip(keys, locks.workflows(keys, first, READ_AT_ONCE), strict=True):
            for flow in flows:
                for step in (*flow.queued_steps, *flow.running_steps):
                    if is_meant(step.task_id):
                        steps[key, flow.fencing_token] = step
    rows = (one for status in found if status.key in sizes for one in status.per_holder())
    by_name = {(row.key, row.workflow.fencing_token): row for row in rows if row.workflow}
    names = sorted(steps.keys() & by_name.keys(), key=lambda name: -name[1])
    return [(by_name[name], steps[name]) for name in names]
