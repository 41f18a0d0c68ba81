"""What the process of a first run and its worker's main process have to agree on."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ...locking.stores.base import Claim
from ...locking.stores.workflows import OF_WORKFLOW, Workflow, execution_name, step_name
from ...messages.headers import read_generation
from ...options.lock_options import LockOptions


def new_workflow(
    options: LockOptions, claim: Claim, task_id: str, headers: Mapping[str, Any]
) -> Workflow:
    """The workflow of a first run with these message headers, as known before it has its lock."""
    return Workflow(
        claim.key,
        claim.owner_token,
        options.task_name,
        task_id,
        fencing_token=0,
        since_us=0,
        ttl=options.lock_ttl,
        patience=options.lock_reservation_ttl,
        min_hold=options.lock_min_hold_from_start,
        generation=read_generation(headers) if options.policy.interrupts else 0,
        aborts=options.on_lease_lost == "abort",
    )


def first_run_token(owner_token: str) -> str:
    """The owner token with the mark of a first run before its secret."""
    limit, dot, secret = owner_token.rpartition(".")
    return f"{limit}{dot}{OF_WORKFLOW}{secret}"


def may_publish_later(task: Any, request: Any) -> bool:
    """Whether the main process may publish errbacks or a retry after a run has ended."""
    return bool(request.errbacks or request.chord or getattr(task, "retry_on_worker_lost", None))


def placeholder(flow: Workflow, of: str) -> str:
    """Names an execution that keeps the lock of a first run until then. ``of`` is who adds it."""
    return execution_name(of, "", step_name("", flow.task_name, flow.task_id))
