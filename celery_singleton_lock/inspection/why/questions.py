"""Answers what people ask ``why`` or the admin: about a run, a task, a lock or a call."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

from ...app.task_pauses import TaskPause, is_of_task
from ...locking.keys import is_wildcard, lock_name_of
from ...locking.stores.base import LockStatus
from ...text.escaping import shorten, strip_quotes
from .. import Locks
from ..calls import first_queued_calls
from ..descriptions import (
    MOST_NAMED,
    as_data,
    describe_no_worker,
    describe_overrides,
    describe_task,
    describe_waiting_count,
    short,
    task_pause_as_data,
)
from ..layout import lines, plural, remedy, singleton_command, with_details
from ..liveness import RunStates
from ..remote import IS_BROKER_DOWN
from ..snapshots import LockSnapshot, shown_keys, survey, with_limits, with_seats
from ..typed import InputError
from ..typed.calls import TypedCall, find_call, similar_lock_hints
from ..typed.names import (
    describe_guess,
    describe_several,
    find_lock_name,
    match_locks,
    matching_names,
)
from ..typed.task_ids import task_ids
from ..waits import describe_last
from .answers import Answer
from .obstacles import describe_holders, how_to_resume, how_to_unblock
from .search import Search
from .wanted import WantedRun

_ASK_BY_ID = "To find out what happened to a particular call, pass its task id"


def explain(app: Any, text: str, seconds: float) -> Answer:
    """The answer about a task id, a lock, or the name of a task. Workers have ``seconds``.

    Raises:
        InputError: The text is blank, or has several task ids.
        CeleryCommandException: A server is down, or several task ids begin with the text.
    """
    typed = strip_quotes(text, strip_punctuation=True)
    if not typed:
        raise InputError("Pass a task id or a task name")
    locks, paused, meant = _locks_named(app, text)
    if locks or paused:
        return _explain_locks(app, locks, paused, seconds)
    run = WantedRun(app, task_ids(text), seconds)
    answer = explain_run(app, run)
    if answer.state != "unknown":
        return answer._replace(guess=describe_guess(text, [run.task_id]))
    if not meant and matching_names(app, typed, (), any_part=True):
        # Only now, because the beginning of a task id may be part of a name too.
        locks, paused, meant = _locks_named(app, text, any_part=True)
        if locks or paused:
            answer = _explain_locks(app, locks, paused, seconds)
            return answer._replace(guess=describe_guess(typed, meant))
    if len(set(meant.values())) > 1:
        return answer._replace(text=lines(describe_several(typed, meant)))
    if meant:
        fact = f"No task holds or is waiting for a lock of {', '.join(meant)}"
        no_worker = describe_no_worker(seconds) if run.has_no_workers else ""
        return answer._replace(text=lines(with_details(fact, _ASK_BY_ID), no_worker))
    if not re.search(r"\d", typed):  # probably meant as a name
        remark = f"No singleton task or lock is named {shorten(typed)}, "
        remark += "so it was treated as a task id"
        return answer._replace(text=lines(remark, answer.text))
    return answer


def explain_run(app: Any, run: WantedRun) -> Answer:
    """The answer about a task id. Its state is ``"unknown"`` if the run is not found."""
    search = Search(app, run)
    if IS_BROKER_DOWN.get():  # the result backend may well be the same server
        answer = search.in_store()
        return answer or Answer("unknown", lines("It neither holds a lock nor waits for one"), {})
    answer = search.answer() or search.answer_to_prefix() or search.nowhere()
    if _may_lack_a_worker(answer) and run.has_no_workers:
        answer = answer._replace(text=lines(answer.text, describe_no_worker(run.seconds)))
    return answer._replace(more={"task_id": run.task_id, **answer.more})


def _may_lack_a_worker(answer: Answer) -> bool:
    """False if the run has ended, or its worker has confirmed it. That saves a whole timeout."""
    has_ended = answer.state in ("ended", "skipped", "failed")
    is_parked = answer.more.get("how") == "parked" and not answer.more["is_in_doubt"]
    return not (has_ended or is_parked or answer.more.get("is_alive"))


def explain_call(app: Any, typed: TypedCall, seconds: float) -> Answer:
    """The answer about the lock of a call. Its state is ``"free"`` if that is not in use.

    Raises:
        InputError: The name is unknown or ambiguous, or the arguments do not fit the task.
    """
    call, lock, guess = find_call(app, typed)
    run_states = RunStates.of_all_holders(app, [lock], seconds)
    text = _describe_lock(lock, run_states, "The lock is free")
    is_free = not (lock.is_in_use or lock.pause)
    if is_free:
        queued = "A call that is still in its queue would not show here"
        text = lines(with_details(text, queued, _ASK_BY_ID), *similar_lock_hints(call))
    text = lines(text, *describe_overrides([lock]), run_states.describe_missing_workers())
    return Answer("free" if is_free else "lock", text, {"lock": run_states.as_data(lock)}, guess)


def _locks_named(
    app: Any, text: str, any_part: bool = False
) -> tuple[list[LockSnapshot], TaskPause | None, dict[str, str]]:
    """The locks to report on, if the user asks about a task or a lock and not about a run.

    Also returns the pause of their whole task, and the names that the text may mean.
    """
    typed = strip_quotes(text, strip_punctuation=True)
    is_run = re.search(r"\[|\btask |[0-9a-f]{8}-", text)  # "name[id]", "task id", or a UUID
    if is_run and not matching_names(app, typed, ()):
        return [], None, {}
    locks = Locks(app)
    found, pauses, limited = survey(locks)
    tasks = {lock_name_of(status.key): status for status in limited}
    found += [LockStatus(call.key, call.holder) for call in first_queued_calls(app, found)]
    in_use = {lock_name_of(status.key) for status in found} | {
        task_pause.lock_name for task_pause in pauses
    }
    meant = matching_names(app, typed, {*in_use, *tasks}, any_part)
    names = set(meant.values())
    name = None
    if len(names) == 1:
        name = names.pop()
    elif pauses or tasks:
        name = find_lock_name(app, text)
    paused = next((task_pause for task_pause in pauses if task_pause.lock_name == name), None)
    keys = shown_keys(found)

    def is_named(status: LockStatus) -> bool:
        spellings = status, status._replace(key=keys[status.key])
        return bool(match_locks(text, spellings, locks.key_prefix))

    if name:
        named = [status for status in found if lock_name_of(status.key) == name]
    else:
        named = list(filter(is_named, found))
    whole = [tasks[name]] if name in tasks else []
    snapshots = with_limits(locks, with_seats(locks, named))
    return [*whole, *(one._replace(key=keys[one.key]) for one in snapshots)], paused, meant


def _explain_locks(
    app: Any, found: Sequence[LockSnapshot], paused: TaskPause | None, seconds: float
) -> Answer:
    """The answer that says who has each lock, and how many runs wait.

    ``paused`` is the pause of their whole task, which is named once. So are its overrides, for
    which ``found`` may have a lock with the digest ``*``.
    """
    more = {
        "locks": [as_data(status) for status in found],
        "paused_task": task_pause_as_data(paused) if paused else None,
    }
    parts = []
    if paused:
        resume = how_to_resume(shorten(paused.lock_name)) if paused.is_complete else ""
        parts += [describe_task(paused), resume]
        found = [_without_pause_of_task(status) for status in found]
    tasks = [status for status in found if is_wildcard(status.key)]
    locks = [status for status in found if not is_wildcard(status.key)]
    locks.sort(key=lambda status: (-status.waiting, not status.holder))
    shown = locks[:MOST_NAMED]
    run_states = RunStates.of_all_holders(app, shown, seconds)
    if_free = "Nobody holds it" if paused else "The lock is free"
    parts += [_describe_lock(status, run_states, if_free) for status in shown]
    parts += [*describe_overrides([*tasks, *shown]), run_states.describe_missing_workers()]
    if len(locks) > MOST_NAMED:
        name = shorten(lock_name_of(locks[0].key))
        others = plural(len(locks) - MOST_NAMED, "more lock")
        parts.append(remedy(f"To see {others}", singleton_command("list", "--task", name)))
    return Answer("locks", lines(*parts), more)


def _without_pause_of_task(status: LockSnapshot) -> LockSnapshot:
    own = (pause for pause in status.pauses if not is_of_task(pause))
    return status._replace(pause=next(own, None), shorter_pause=None)


def _describe_lock(status: LockSnapshot, run_states: RunStates, if_free: str) -> str:
    return with_details(
        short(status.key),
        describe_holders(status, run_states) or if_free,
        describe_waiting_count(status.waiting),
        describe_last(status),
        how_to_unblock(status, run_states),
    )
