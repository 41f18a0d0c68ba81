"""``doctor``: finds problems in the set-up before they cause lost locks or lost tasks."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import click

from ..app.locks import AppLocks
from ..app.task_pauses import TaskPauses
from ..inspection import Locks
from ..locking.keys import is_wildcard, name_and_digest
from ..options.names import in_own_words
from ..views import SeenLock, with_limits
from ..worker.backlog import sqs
from ..worker.backlog.survey import known_queues, queue_of
from ..worker.diagnostics import PACKAGES
from ..worker.pools import Pool
from ..worker.startup_warnings import on_missing_time_limits, on_setup, tasks_that_lock
from .common import NO, Verb, as_json, timeout
from .fleet import (
    Fleet,
    Setup,
    ask_fleet,
    concerns_of_workers,
    differences,
    ignored_by,
    pools_of,
    unread_queues,
)
from .layout import (
    INDENT,
    escaped,
    in_one_line,
    plural,
    remedy,
    reworded,
    singleton_command,
    with_details,
)
from .liveness import DEAD, RunStates
from .lookup import MOST_NAMED
from .output import (
    NOT_CHECKED,
    as_data,
    said_of_overrides,
    said_of_task,
    say,
    say_json,
    task_pause_as_data,
)
from .queues import Queues
from .tables import Column, say_table

#: Seconds that SQS has for an answer at least. It is further away than the workers.
SQS_ANSWERS_IN = 5.0

_COLUMNS = (
    Column("WORKER", least=12),
    Column("RELEASE"),
    Column("CELERY"),
    Column("PYTHON", priority=1),
    Column("POOL"),
    Column("CONCURRENCY", priority=2),
    Column("PREFETCH"),
    Column("ACKS"),
    Column("TIME LIMIT"),
)


@click.command(
    cls=Verb,
    short_help="Check the workers and the configuration for problems.",
    needs_workers="Whether workers are running, and their settings, options, tasks and queues\n"
    "The settings of this process were checked instead",
    needs_queues="Whether the app's queues exist, and how long they are",
)
@as_json
@timeout
@click.pass_context
def doctor(ctx: click.Context, /, is_json: bool, timeout: float, **_: Any) -> None:
    """Check the settings, tasks, queues and lock store, and compare the workers with each other.

    Exits with 1 if it finds a problem.
    """
    app = ctx.obj.app
    AppLocks.of(app).check()
    fleet = ask_fleet(app, timeout)
    # Workers of 0.1.0 report time limits that their pool ignores, so this process checks for them.
    setups = {worker: fleet.setups.get(worker, {}) for worker in fleet.with_locks}
    unchecked = {worker: each for worker, each in setups.items() if "base_pool" not in each}
    pools = pools_of(app, unchecked, timeout)
    corrected = {
        worker: {**each, "time_limit": _time_limit(app, each, pools[worker])}
        for worker, each in unchecked.items()
        if each
    }
    fleet = fleet._replace(setups={**fleet.setups, **corrected})
    problems = (*_concerns(app, fleet), *_on_time_limits(app, fleet, pools))
    concerns = [reworded(each, partial(in_own_words, app)) for each in problems]
    # An operator may lack the permissions of a worker, which is no problem of the fleet.
    on_sqs, unread = sqs.check_queues(app, known_queues(app), max(timeout, SQS_ANSWERS_IN))
    concerns += on_sqs
    ctx.meta[NOT_CHECKED] += unread
    concerns += _on_pauses(app, fleet)
    overridden = [
        each
        for each in with_limits(Locks(app), fleet.locks)
        if any(is_wildcard(each.key) or not one.is_of_task for one in each.overrides)
    ]
    concerns += _on_overrides(fleet, overridden)
    if is_json:
        found = {
            "store": fleet.here["locks"],
            "versions": {name: fleet.here["versions"][name] for name in PACKAGES},
            "workers": list(fleet.tasks),
            "paused_tasks": [task_pause_as_data(each) for each in fleet.paused],
            "overridden": [as_data(each) for each in overridden],
        }
        sentences = [in_one_line(each) for each in concerns]
        say_json(ctx, {**found, "setups": fleet.setups, "concerns": sentences})
    else:
        if not ctx.obj.quiet:
            _say_setup(ctx, fleet)
            say(ctx, *(said_of_task(each) for each in fleet.paused if each.is_complete))
            say(ctx, *said_of_overrides(overridden[:MOST_NAMED]))
            if len(overridden) > MOST_NAMED:
                more = plural(len(overridden) - MOST_NAMED, "more override")
                say(ctx, remedy(f"To see {more}", singleton_command("list")))
            say(
                ctx,
                f"Found {plural(len(concerns), 'problem')}:" if concerns else "No problems found",
            )
        for concern in concerns:
            text = escaped(concern).replace("\n", f"\n{INDENT}")
            ctx.obj.echo(ctx.obj.style(f"- {text}", fg="yellow"))
    if concerns:
        ctx.exit(NO)


def _concerns(app: Any, fleet: Fleet) -> Iterator[str]:
    """All warnings of ``doctor``: about workers, queues, settings and the store."""
    yield from differences(fleet)
    if not fleet.was_asked:
        yield from _on_missed_renewals(app, fleet)
    routes = {task.name: queue_of(app, task.name) for task in tasks_that_lock(app)}
    consumed = {name for names in fleet.queues.values() for name in names}
    queues = Queues(app)
    unread = {each: queues.count(each) for each in queues.names() if each not in consumed}
    yield from unread_queues(fleet, routes, unread)
    yield from concerns_of_workers(fleet)
    if not fleet.setups:  # no worker has sent its warnings, so run its checks in this process
        yield from on_setup(_NoWorker(app))
        yield from AppLocks.of(app).store.concerns()


def _on_missed_renewals(app: Any, fleet: Fleet) -> Iterator[str]:
    """Warn of workers whose runs do not renew their locks. Nothing else shows that one has died."""
    rows = [one for each in fleet.locks for one in each.per_holder()]
    states = RunStates(app, rows, 0.0)
    dead = (e for e in rows if e.holder and e.holder.task_id and states.of(e) == DEAD)
    if workers := sorted({worker for each in dead for worker in each.workers}):
        yield with_details(
            f"Workers hold locks but have stopped renewing them: {', '.join(workers)}",
            "Either the worker has crashed, or a task is blocking its process",
            remedy("To see these locks", singleton_command("list", "--state", "dead")),
        )


def _time_limit(app: Any, setup: Setup, pool: Pool) -> float | None:
    """The time limit that a worker of 0.1.0 enforces for all its tasks.

    It reports one number for both kinds of limit, or none at all. So the settings of this process
    have to say which kind that is.
    """
    soft = app.conf.task_soft_time_limit
    limit = setup.get("time_limit", app.conf.task_time_limit or soft)
    is_soft = limit == soft != app.conf.task_time_limit
    return pool.enforced(None, limit) if is_soft else pool.enforced(limit, None)


def _on_time_limits(app: Any, fleet: Fleet, pools: Mapping[str, Pool]) -> Iterator[str]:
    """Warn of tasks that no time limit ends on these workers, which do not say so themselves."""
    workers_by_line = defaultdict(list)
    for worker, pool in pools.items():
        setup = fleet.setups.get(worker, {})
        has_checked = bool(setup) and pool.name == "prefork"
        if not has_checked and not _time_limit(app, setup, pool):
            tasks = [each for each in tasks_that_lock(app) if fleet.tasks[worker].get(each.name)]
            for line in on_missing_time_limits(pool, tasks, fleet.queues.get(worker, ())):
                workers_by_line[line].append(worker)
    return (f"{', '.join(workers)}: {line}" for line, workers in workers_by_line.items())


def _on_pauses(app: Any, fleet: Fleet) -> Iterator[str]:
    """Warn where a paused task may run all the same. The pause itself is no problem."""
    older = [
        each for each in fleet.with_locks if "knows_task_pauses" not in fleet.setups.get(each, {})
    ]
    for each in fleet.paused:
        if not each.is_complete:
            yield said_of_task(each)
        tasks = {task.task_name for task in TaskPauses(app).tasks_of(each.lock_name)}
        workers = [worker for worker in older if tasks & fleet.tasks[worker].keys()]
        yield from ignored_by(workers, f"the pause of {each.lock_name} for new locks")


def _on_overrides(fleet: Fleet, overridden: Sequence[SeenLock]) -> Iterator[str]:
    """Warn of workers that ignore an override. The override itself is no problem."""
    by_name = {name_and_digest(each.key)[0]: each.tasks for each in overridden}
    for name, tasks in sorted(by_name.items()):
        names = {each.task_name for each in tasks}
        older = fleet.unaware_of("overrides")
        workers = [each for each in older if not names or names & fleet.tasks[each].keys()]
        yield from ignored_by(workers, f"the override for {name}")


class _NoWorker:
    """Stands for a worker of this app if none answers, as far as :func:`on_setup` looks at it."""

    def __init__(self, app: Any) -> None:
        self.app = app
        self.pool_cls = app.conf.worker_pool
        self.time_limit = app.conf.task_time_limit
        self.soft_time_limit = app.conf.task_soft_time_limit


def _say_setup(ctx: click.Context, fleet: Fleet) -> None:
    """Print the versions, where the locks live, and a table of the workers' settings."""
    versions = ", ".join(f"{name} {fleet.here['versions'][name]}" for name in PACKAGES)
    say(ctx, f"{versions}, Python {fleet.here['versions']['python']}")
    say(ctx, f"Locks are stored in {fleet.here['locks']}")
    if fleet.was_asked:
        say(ctx, f"Workers that responded: {', '.join(fleet.tasks) or 'none'}")
    rows = [
        (
            worker,
            setup["versions"]["celery-singleton-lock"],
            setup["versions"]["celery"],
            setup["versions"]["python"],
            setup["pool"],
            str(setup["slots"]),
            str(setup["prefetched"]),
            "late" if setup["acks_late"] else "early",
            f"{setup['time_limit']:g}s" if setup["time_limit"] else "none",
        )
        for worker, setup in fleet.setups.items()
    ]
    if rows:
        say_table(ctx, _COLUMNS, rows)
