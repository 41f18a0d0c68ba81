"""``release``: an operator force-releases a lock that somebody else holds."""

from __future__ import annotations

import shlex
from typing import Any, cast

import click
from celery.bin.base import CeleryOption
from celery.exceptions import CeleryCommandException

from ..errors import Holder
from ..escaping import plain
from ..inspection import Locks
from ..worker.remote_command import why_no_remote_control
from .common import Verb, end_with_no, timeout
from .fleet import ask_setups, pools_of
from .liveness import RENEWS, RUNS, SILENT, UNKNOWN, RunStates, is_alive, said_of
from .lookup import held_by, holder_of
from .output import confirm, has_been, say, short, whom, whose
from .views import SeenLock, look_at


@click.command(cls=Verb)
@click.argument("lock")
@click.option("--holder", "named", cls=CeleryOption, help="Which of several: its task id.")
@click.option("--force", cls=CeleryOption, is_flag=True, help="Also while its run goes on.")
@click.option("-y", "--yes", cls=CeleryOption, is_flag=True, help="Do not ask.")
@timeout
@click.pass_context
def release(
    ctx: click.Context,
    /,
    lock: str,
    named: str | None,
    force: bool,
    yes: bool,
    timeout: float,
    **_: Any,
) -> None:
    """Release LOCK in the place of its holder; the next in line gets it.

    LOCK can also be its holder's task id, or the beginning of an id or a key, if exactly one lock
    matches.

    A lock whose run goes on is not released without --force: a second run would start beside it.
    Nor is that of a living workflow, whose remaining steps would fail.
    If several runs have the lock, one is released at a time.
    """
    locks = Locks(ctx.obj.app)
    key, task_id = held_by(ctx.obj.app, lock)
    status = look_at(locks, key)
    holder = holder_of(status, named or task_id)
    status = status.about(holder)
    flow = status.workflow
    if flow:
        may_still_run, explanation = _may_go_on(ctx, status, timeout, may_wait=not force)
    else:
        may_still_run, explanation = _may_still_run(ctx, status, timeout, may_wait=not force)
    if may_still_run and not force:
        remedies = _how_to_end(ctx, holder, timeout) if holder.task_id and not flow else []
        raise end_with_no(f"{short(key)} is {whose(holder, flow)}. {explanation}", *remedies)
    if not yes:
        say(ctx, f"{short(key)} is {has_been(holder, flow)}", explanation)
        click.confirm("Release it?", abort=True)
    if not locks.force_release(key, holder):
        raise _too_late(locks, status)
    seat = f"the seat of {whom(holder)} in " if status.is_shared else ""
    confirm(ctx, f"Released {seat}{short(key)}")
    if flow:
        confirm(ctx, "The remaining steps of its workflow will fail with LeaseLostError")


def _too_late(locks: Locks, status: SeenLock) -> CeleryCommandException:
    """The error for a lock that its holder has no longer by the time it would be released."""
    key = status.key
    if status.is_shared:
        return end_with_no(f"That holder has left {short(key)} meanwhile, so nothing was released")
    what = "has changed hands" if locks.status(key).holder else "has become free"
    return end_with_no(f"{short(key)} {what} meanwhile, so nothing was released")


def _may_go_on(
    ctx: click.Context, status: SeenLock, seconds: float, may_wait: bool
) -> tuple[bool, str]:
    """Whether to treat a workflow as alive, and sentences that explain it.

    Without remote control, it may only look dead because this process has another ``lock_ttl``
    than its workers. So its lock is watched, unless a queued step has prolonged that.
    """
    run_states = RunStates(ctx.obj.app, [status], seconds)
    text, cause = run_states.said_of(status), why_no_remote_control(ctx.obj.app)
    if is_alive(run_states.of(status)) is False:
        if not (may_wait and cause) or (status.workflow and status.workflow.queued):
            return False, text
        if _watch(ctx, run_states, status, f"Workers cannot be asked, because {cause}") != RUNS:
            return False, text
        text = "It renews its lock, so it goes on"
    return True, (
        f"{text}. If you release it with --force, its remaining steps will fail, and what runs now "
        "is not stopped, so it may overlap with the next workflow"
    )


def _may_still_run(
    ctx: click.Context, status: SeenLock, seconds: float, may_wait: bool
) -> tuple[bool, str]:
    """Whether to treat the holder as still running, and a sentence that explains it.

    True also if no worker can be asked, unless a renewal was missed. The holder's worker has
    ``seconds`` to answer. If it does not or cannot, and ``may_wait`` is set, watch the lock for up
    to a ttl to see whether it is renewed. The command ends if the holder has it no longer by then.
    """
    app, holder = ctx.obj.app, status.holder
    if holder is None or holder.state != "held":
        return False, "No body runs. If its run still comes, it takes the lock like any other"
    run_states = RunStates(app, [status], seconds)
    run_state = run_states.of(status)
    cause = why_no_remote_control(app) if holder.task_id else ""
    if (run_state == SILENT or cause) and may_wait:
        fact = "cannot be asked" if cause else "does not answer"
        because = f", because {cause}" if cause else ""
        run_state = _watch(ctx, run_states, status, f"{plain(holder.worker)} {fact}{because}")
        if run_state == RUNS:
            return True, f"Its worker {fact}, but renews the lock, so its run goes on"
    if run_state == RENEWS:
        return True, "It has missed no renewal of the lock, so it may still run"
    if run_state == UNKNOWN and holder.task_id:
        return True, "The broker does not answer, so no worker can tell whether it still runs"
    if run_state == UNKNOWN:
        return True, (
            "No worker can tell whether that code still runs. End its process, which releases the "
            "lock within a ttl; or use --force, and a second one may run beside it"
        )
    if run_state != RUNS:
        return False, said_of(run_state, status)
    return True, "It still runs, so a second run would start beside it"


def _watch(ctx: click.Context, run_states: RunStates, status: SeenLock, why: str) -> str:
    """The state of a holder by its renewals. The command ends if it has the lock no longer."""
    locks, holder = Locks(ctx.obj.app), cast(Holder, status.holder)
    ctx.obj.error(f"{why}. Looking whether it renews the lock")
    run_state = run_states.watched(status, lambda: look_at(locks, status.key).about(holder))
    if not run_state:
        raise _too_late(locks, status)
    return run_state


def _how_to_end(ctx: click.Context, holder: Holder, seconds: float) -> list[str]:
    """Lines that say how to end the holder's run, by means that work on its worker's pool."""
    app, worker = ctx.obj.app, holder.worker
    try:
        setups = ask_setups(app, [worker], seconds)
        pool = pools_of(app, setups, seconds).get(worker)
    except CeleryCommandException:  # the broker is down, so terminate would not arrive either
        pool = None
    kill = f"On the machine of {worker}: kill -9 {holder.pid}"
    if pool is None:
        return [
            "To end it, kill its process. On any pool but prefork, that is the whole worker with "
            f"all its runs, and the lock then expires within its ttl. {kill}"
        ]
    others = "" if pool.name == "prefork" else ", with all other runs in it"
    if not pool.can_terminate:
        fact = "may not be able to" if pool.can_terminate is None else "cannot"
        return [
            f"The {pool.name} pool of that worker {fact} end a single run.",
            f"To end it, kill its process{others}. The lock then expires within its ttl. {kill}",
        ]
    # Release 0.1.0 does not report whether its children ignore SIGTERM.
    signal = setups[worker].get("terminate_signal", "SIGKILL")
    app_option = ctx.find_root().params.get("app")
    # In Celery 5.4, the value of -A is the app itself, not the name that was typed.
    name = app_option if isinstance(app_option, str) else app.main or "proj"
    return [
        "To end it, which releases the lock: "
        f"celery -A {name} control terminate {signal} {shlex.quote(holder.task_id)}",
        f"If it survives that, kill its process{others}. {kill}",
    ]
