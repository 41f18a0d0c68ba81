"""``discard`` and ``requeue``: end the calls that wait, or move backlogs back to their queues."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from typing import Any

import click
from celery.bin.base import CeleryOption

from ..discarding import Discard, Found, broker_for_commands, refuse_if_shared, said_of_unreachable
from ..errors import ConfigurationError
from ..escaping import plain
from ..locking.keys import is_wildcard, name_and_digest
from ..worker.backlog.broker import MOVED_AT_ONCE, Backlog, Broker
from ..worker.backlog.survey import backlogs_in
from ..worker.remote_command import COMMAND, why_no_remote_control
from .calls import call_options, key_of_call
from .common import NO, Verb, as_json, ask_workers, connected, end_with_no, more_queues, timeout
from .lookup import key_or_wildcard, names_meant, sharing
from .output import confirm, is_in_queue, say, say_json, short

#: Seconds between two lines of progress.
PROGRESS_EVERY = 2.0


@click.command(
    cls=Verb,
    needs_workers="calls that workers have fetched, and that are not in line yet",
    needs_queues="calls that are still in their queue",
)
@click.argument("lock", metavar="TASK_OR_LOCK")
@click.argument("arguments", nargs=-1)
@call_options
@click.option("-y", "--yes", cls=CeleryOption, is_flag=True, help="Do not ask.")
@more_queues
@as_json
@timeout
@click.pass_context
def discard(
    ctx: click.Context,
    /,
    lock: str,
    arguments: Sequence[str],
    yes: bool,
    is_json: bool,
    timeout: float,
    **_: Any,
) -> None:
    """Revoke all calls that wait for a lock, or for any lock of a task.

    With ARGUMENTS, as for "holder", only the calls that wait for the lock of that call end.

    Their callers get REVOKED. Running tasks are not stopped, and calls that are still in their
    queue stay there. Exits with 1 if calls still wait afterwards.
    """
    app = ctx.obj.app
    key = key_of_call(ctx, lock, arguments) or _key(app, lock)
    name = name_and_digest(key)[0]
    what = f"any lock of {name}" if is_wildcard(key) else short(key)
    with connected(app) as connection, closing(Discard(app, connection, key, timeout)) as waiting:
        found, ended = waiting.find(), 0
        if found.without_remote_control and not (found.total or is_json):
            raise end_with_no(said_of_unreachable(app, found))
        places = [f"{count} on {worker}" for worker, count in sorted(found.parked.items())]
        places += [f"{found.in_backlogs} in backlogs"] if found.in_backlogs else []
        lines = [f"Calls that wait for {what}: {found.total}"]
        lines[0] += f" ({', '.join(places)})" if places else ""
        if not (yes and (is_json or ctx.obj.quiet)):
            for line in (*lines, *sharing(app, name), *_out_of_reach(app, found)):
                click.echo(plain(line), err=is_json)
        if found.total:
            if not yes:
                click.confirm("Discard them? They will never run", abort=True, err=is_json)
            ended = _with_progress(ctx, "Discarded", waiting.run(), found.total)
            found = waiting.find()
    if is_json:
        say_json(ctx, {"key": key, "discarded": ended, "left": found._asdict()})
    else:
        confirm(ctx, f"Discarded {ended}")
        if found.total:
            say(ctx, f"{found.total} more have begun to wait meanwhile. Run this again to end them")
    on_workers = found.silent_workers or found.earlier_workers or found.without_remote_control
    if found.total or found.polling or on_workers:
        ctx.exit(NO)


def _key(app: Any, typed: str) -> str:
    """What ``pause`` takes the text for, unless that has the calls of other tasks than it names."""
    key = key_or_wildcard(app, typed)
    name = name_and_digest(key)[0]
    if is_in_queue(key):
        raise click.UsageError(f"{short(key)} is a place in the queue. Give its lock instead")
    if is_wildcard(key) and ":*" not in typed and name not in names_meant(app, typed, [name]):
        try:
            refuse_if_shared(app, name)
        except ConfigurationError as error:
            raise end_with_no(str(error)) from error
    return key


def _out_of_reach(app: Any, found: Found) -> Iterator[str]:
    """A line for each place where calls may wait that cannot be discarded."""
    for queue, count in found.in_queues.items():
        yield f"Out of reach: any calls among the {count} messages still in the queue {queue}"
    if found.polling:
        cause = why_no_remote_control(app)
        remedy = (
            f"Nobody can revoke those, because {cause}" if cause else "Revoke those by their ids"
        )
        yield f"Out of reach: {found.polling} that poll for the lock. {remedy}"
    if found.without_remote_control:
        yield said_of_unreachable(app, found)
    for worker in found.silent_workers:
        yield f"Out of reach: the calls on {worker}, which does not answer. Try a longer --timeout"
    for worker in found.earlier_workers:
        yield f"Out of reach: the calls on {worker}, which runs an earlier release. Upgrade it"


@click.command(cls=Verb, needs_workers="whether workers of this release are still running")
@more_queues
@timeout
@click.pass_context
def requeue(ctx: click.Context, /, timeout: float, **_: Any) -> None:
    """Move all backlogs back to their queues, for a rollback to a release without backlogs.

    Stop the workers of this release first, because they would move the calls back.
    """
    app = ctx.obj.app
    answers = ask_workers(app, COMMAND, timeout, waiting_for="-")  # any key will do
    workers = sorted(worker for worker in answers if "queues" in answers[worker])
    queues = [name for worker in workers for name in answers[worker]["queues"]]
    with connected(app) as connection, closing(broker_for_commands(app, connection)) as broker:
        counts = backlogs_in(app, broker, queues)
        moved = _with_progress(ctx, "Requeued", _moves(broker, counts), sum(counts.values()))
        confirm(ctx, f"Requeued {moved}")
        if workers or backlogs_in(app, broker):
            raise end_with_no(
                f"Workers of this release move waiting calls back to backlogs: "
                f"{', '.join(workers) or 'one of unknown name'}. Stop them, and run this again"
            )


def _moves(broker: Broker, counts: dict[Backlog, int]) -> Iterator[int]:
    """Requeue only as many calls as were counted, so that this ends even if they come back."""
    for backlog, left in counts.items():
        while left > 0 and (count := broker.requeue(backlog, min(left, MOVED_AT_ONCE))):
            left -= count
            yield count


def _with_progress(ctx: click.Context, done: str, steps: Iterable[int], total: int) -> int:
    """Add up the steps, and print to stderr now and then how far they have got."""
    count, said_at = 0, time.monotonic()
    for step in steps:
        count += step
        is_due = time.monotonic() - said_at >= PROGRESS_EVERY
        if is_due and count != total and not ctx.obj.quiet:  # the caller prints the end
            said_at = time.monotonic()
            click.echo(f"{done} {count} of {max(count, total)}", err=True)
    return count
