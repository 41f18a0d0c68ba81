"""Finds out what the admin's pages show, with the code in :mod:`..inspection`.

All texts here are plain text. The templates escape them.

Without the broker, the pages show a warning and what the store knows, and judge holders by their
renewals. Each visit to the list reads every lock that is in use, and not only those on its page.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from contextvars import copy_context
from typing import Any, NamedTuple, TypeVar

from celery.exceptions import CeleryCommandException
from django.db import connections

from ..app.locked_tasks import tasks_that_lock
from ..app.locks import AppLocks
from ..errors import ConfigurationError
from ..inspection import Locks
from ..inspection.calls import first_queued_calls, queued_calls
from ..inspection.descriptions import (
    describe_overrides,
    describe_pause,
    describe_rate,
    describe_task,
    describe_tenure,
    describe_waiting_count,
    seats_taken,
)
from ..inspection.layout import EscapedLines, capitalized, in_one_line, lines, plural
from ..inspection.liveness import RENEWS, RUNS, RunStates, is_alive
from ..inspection.remote import IS_BROKER_DOWN, call_with_timeout, fetch_arguments
from ..inspection.rows import (
    STATES,
    all_locks,
    oldest_first,
    rate_cells,
    row_cells,
    row_colour,
    seats_cell,
    steps_cell,
    troubled_first,
)
from ..inspection.snapshots import LockSnapshot, lock_snapshot
from ..inspection.typed import InputError
from ..inspection.typed.calls import FoundCall, find_call, split_call
from ..inspection.typed.names import matching_names
from ..inspection.typed.parsing import parse_call
from ..inspection.waiters import describe_waiters, list_waiters
from ..inspection.waits import describe_last
from ..inspection.why.questions import explain, explain_run
from ..inspection.why.wanted import WantedRun
from ..locking.keys import is_queued_key, is_wildcard, lock_name_of, lock_of_call, lock_told_by
from ..options.names import add_namespace
from ..text.escaping import LONGEST_TEXT, escape, shorten, strip_quotes
from ..worker.brokers.access import has_broker, is_broker_spared, spare_broker
from ..worker.remote_command import why_no_remote_control
from . import commands

T = TypeVar("T")

#: How many holders the page of one lock lists, and how many waiting tasks.
MOST_LISTED = 100
#: Seconds that a question to the broker may take beyond the time that workers get to answer.
BROKER_ANSWERS_IN = 3.0
#: How often one question may wait for workers at most: ``why`` asks them one thing after another.
_ROUNDS = 6
_WITHOUT_BROKER = (
    "{}, so this page shows only what Redis knows. Holders are judged by their lock renewals, and "
    "tasks that wait in the broker may be missing."
)
_COLOURS = ("red", "yellow", "plain")
_IS_ALIVE = {RUNS: "Its worker confirms that it is running", RENEWS: "It renews the lock on time"}


class Row(NamedTuple):
    """One lock in the list. If it has several holders, the row is about one of them."""

    key: str
    lock: str
    state: str
    task_id: str
    worker: str
    age: str
    ttl: str
    waiting: str
    alive: str
    details: str
    arguments: str
    colour: str


class Entry(NamedTuple):
    """Facts about one thing with the commands that act on it, and its task id if it has one."""

    text: EscapedLines
    task_id: str = ""


class Reports:
    """Answers the questions of one request.

    Its methods raise :class:`~celery_singleton_lock.errors.StoreError` if Redis is down. If the
    broker is down, they show what Redis knows.

    Args:
        app: The Celery app.
        seconds: How long workers have to answer.
        with_arguments: Whether the user may see arguments. If not, nobody is asked for them.

    Attributes:
        warnings: What could not be checked, and other things to show above the page.
        search_error: Why the call that a search names could not be looked up.

    Raises:
        ConfigurationError: A lock option is wrong, or this process cannot look at the locks.
    """

    def __init__(self, app: Any, seconds: float, with_arguments: bool) -> None:
        if not AppLocks.of(app).store.is_shared_between_processes:
            raise ConfigurationError(
                "This app keeps its locks in memory, so no other process can see them. "
                f"Set {add_namespace(app, 'singleton_store_url')} to a Redis URL"
            )
        tasks_that_lock(app)  # raises here, where it cannot be mistaken for an error of the broker
        self._app = app
        self._locks = Locks(app)
        self._seconds = seconds
        self._with_arguments = with_arguments
        self.warnings: list[str] = []
        self.search_error = ""
        self._has_checked_workers = False
        if cause := why_no_remote_control(app):
            self._warn(f"Holders are judged only by their lock renewals, because {cause}.")

    def rows(self, search: str) -> tuple[list[Row], int]:
        """The locks that match all words of ``search``, and how many are in use.

        If it names a task and arguments, the lock of this call is among them, even if it is free.
        Dead ones come first, then the silent and the paused ones. Within each, the oldest do.
        """
        found, partly_paused = all_locks(self._locks)
        found += first_queued_calls(self._app, found)
        self.warnings += [lines(describe_task(task_pause)) for task_pause in partly_paused]
        states, arguments = self._ask_about_holders(found)
        words = [strip_quotes(word, strip_punctuation=True).casefold() for word in search.split()]
        rows = []
        sure_rows = []
        for lock in sorted(found, key=oldest_first):
            row = _make_row(lock, states, arguments)
            text = _searched_text(lock, row, arguments) if words else ""
            if all(word in text or word in escape(lock.key).casefold() for word in words):
                rows.append(row)
                if all(_is_no_accident(word, text) for word in words[1:]):
                    sure_rows.append(row)
        is_filter = bool(sure_rows or set(words[1:]) & set(STATES))
        call = self._find_call(search, found) if words else None
        if call or self.search_error:
            rows = sure_rows
        if is_filter:  # such as "sync dead", so only a lock that is in use can be meant too
            self.search_error = ""
            call = call if call and call.lock.is_in_use else None
        if call:
            row = _make_row(call.lock, states, arguments)
            row = row._replace(arguments=row.arguments or escape(shorten(call.call.shown)))
            rows = [row, *(other for other in rows if other.key != row.key)]
        return sorted(rows, key=lambda row: _COLOURS.index(row.colour)), len(found)

    def _find_call(self, search: str, found: Sequence[LockSnapshot]) -> FoundCall | None:
        """The call that a search names, if it begins with a task or a lock and has arguments."""
        in_use = {lock_name_of(lock.key) for lock in found}
        try:
            typed = split_call(search)
            name, _, _ = parse_call(typed.name)
            is_named = matching_names(self._app, name, in_use, any_part=True)
            if not (is_named and typed.has_arguments(self._app)):
                return None
            if self._with_arguments:  # or anybody could find out a lock's arguments by guessing
                return find_call(self._app, typed)
            cause = "You need the permission view_lock_arguments"
        except InputError as error:
            cause = in_one_line(error.message)
        self.search_error = escape(shorten(f"Could not search by arguments. {cause}", LONGEST_TEXT))
        return None

    def whole_key(self, shown: str) -> str:
        """The key in a link. A long one is shortened there, because web servers limit URLs."""
        if "\u2026" not in shown:
            return shown
        found, _ = all_locks(self._locks)
        found += first_queued_calls(self._app, found)
        keys = (lock_of_call(lock.key) or lock.key for lock in found)
        return next((key for key in keys if shorten(key) == shown), shown)

    def lock(self, key: str) -> dict[str, list[Entry]] | None:
        """The sections of the page of one lock; ``None`` if that is no lock key of this app."""
        if lock_told_by(key, self._locks.key_prefix) != key:
            return None
        lock = lock_snapshot(self._locks, key)
        limits = seats_taken(lock), describe_rate(lock), *describe_overrides([lock])
        sections = {
            "Tasks that take this lock": [Entry(lines(*(task.task_name for task in lock.tasks)))],
            "Holders": [] if is_wildcard(key) else list(self._holders(lock)),
            "Queued": [
                entry
                for call in queued_calls(self._app, lock)[:MOST_LISTED]
                for entry in self._holders(call)
            ],
            "Waiting": [] if is_wildcard(key) else list(self._waiters(lock)),
            "Limits": [Entry(lines(*limits, *commands.for_limits(lock)))],
            "Pause": [] if is_queued_key(key) else _pauses(lock),
        }
        return {
            title: entries for title, entries in sections.items() if entries and entries[0].text
        }

    def task(self, typed: str) -> Entry:
        """What ``why`` says about a task id, or about the name of a task."""

        def look() -> str:
            try:
                return explain(self._app, typed, self._seconds).text
            except InputError:  # an id can look like several
                return explain_run(self._app, WantedRun(self._app, [typed], self._seconds)).text

        try:
            text = self._ask(look, needs_results=True)
        except CeleryCommandException as error:  # says what is down, or which ids match
            text = lines(*str(error).splitlines())
        return Entry(lines(text, commands.for_task(typed)))

    def _holders(self, lock: LockSnapshot) -> Iterator[Entry]:
        """An entry for each holder, first for those that need attention."""
        states, arguments = self._ask_about_holders([lock])
        holders = troubled_first(lock.per_holder(), states)
        for row in holders[:MOST_LISTED]:
            if row.holder is None:
                yield Entry(lines("Nobody holds this lock"))
                return
            task_id = row.holder.task_id
            text = lines(
                capitalized(describe_tenure(row.holder, row.workflow)),
                states.describe(row) or _IS_ALIVE.get(states.of(row), ""),
                f"Arguments: {arguments[task_id]}" if task_id in arguments else "",
                *commands.for_holder(row),
            )
            yield Entry(text, task_id)
        if len(holders) > MOST_LISTED:
            yield Entry(lines(f"And {plural(len(holders) - MOST_LISTED, 'more holder')}"))

    def _waiters(self, lock: LockSnapshot) -> Iterator[Entry]:
        """How many tasks wait, and then the first of them."""
        yield Entry(
            lines(
                describe_waiting_count(lock.waiting), describe_last(lock), *commands.for_line(lock)
            )
        )
        if not lock.waiting:
            return
        listed = self._ask(lambda: list_waiters(self._app, lock.key, self._seconds))[:MOST_LISTED]
        for waiter in listed:
            yield Entry(lines(*map(str.strip, describe_waiters([waiter], 0))), waiter.task_id)
        if listed and (rest := lock.waiting - sum(1 + waiter.behind for waiter in listed)) > 0:
            yield Entry(lines(f"And {rest} more behind these, on workers or in the broker"))

    def _ask_about_holders(self, found: Sequence[LockSnapshot]) -> tuple[RunStates, dict[str, str]]:
        """Whether the holders of these locks still run, and their arguments by task id."""

        def ask() -> tuple[RunStates, dict[str, str]]:
            states = RunStates.of_all_holders(self._app, found, self._seconds)
            if not self._has_checked_workers:  # once a page, because it may take a whole timeout
                self._has_checked_workers = True
                self._warn(states.describe_missing_workers())
            # Only workers that have just answered, or a dead one would be waited for twice.
            holders = (one for status in found for one in status.per_holder())
            running = [row.holder for row in holders if states.of(row) == RUNS]
            if self._with_arguments:
                with suppress(CeleryCommandException):
                    return states, fetch_arguments(self._app, running, self._seconds)
            return states, {}

        return self._ask(ask)

    def _ask(self, question: Callable[[], T], needs_results: bool = False) -> T:
        """The answer to a question that uses the broker, or else its answer without the broker.

        A broker that hangs must not use up the web server's workers during an incident. So after a
        timeout it is left alone for a while, or reloading the page would pile up threads. With
        ``needs_results``, the result backend may be what hangs, so the broker is not blamed.
        """
        cause = "The broker is not responding"

        def ask() -> T:
            try:
                return question()
            finally:
                connections.close_all()  # of this thread, if results are stored in the database

        if not has_broker(self._app):
            cause = "This app has no broker, or runs its tasks eagerly"
        elif not is_broker_spared(self._app):
            answer = call_with_timeout(ask, BROKER_ANSWERS_IN + _ROUNDS * self._seconds)
            if answer.done():
                return answer.result()
            if needs_results:
                cause = "The broker or the result backend is not responding"
            else:
                spare_broker(self._app)
        self._warn(_WITHOUT_BROKER.format(cause))
        without_broker = copy_context()
        without_broker.run(IS_BROKER_DOWN.set, True)
        return without_broker.run(question)

    def _warn(self, text: str) -> None:
        if text and text not in self.warnings:
            self.warnings.append(text)


def _pauses(lock: LockSnapshot) -> list[Entry]:
    """An entry for each pause of the lock, or else one that says how to pause it."""
    entries = [
        Entry(lines(f"It is {describe_pause(pause)}", commands.to_resume(lock, pause)))
        for pause in lock.pauses
    ]
    return entries or [Entry(lines("Not paused", commands.to_pause(lock)))]


def _make_row(lock: LockSnapshot, states: RunStates, arguments: dict[str, str]) -> Row:
    """The row of a lock, about a holder that needs attention or else the oldest."""
    shown = troubled_first(lock.per_holder(), states)[0]
    details = []
    if lock.is_shared and lock.seats:
        one_of_several = ", one holder shown" if len(lock.seats) > 1 else ""
        details.append(f"{seats_cell(lock)} seats{one_of_several}")
    if lock.rates:
        used, next_start = rate_cells(lock)
        details.append(f"used {used}" + ("" if next_start == "-" else f", next {next_start}"))
    if shown.workflow:
        details.append(f"steps: {steps_cell(shown)}")
    if lock.overrides:
        details.append("overridden")
    its_arguments = arguments.get(shown.holder.task_id, "") if shown.holder else ""
    alive = {True: "yes", False: "no", None: ""}[is_alive(states.of(shown))]
    cells = *row_cells(shown, states), alive, "; ".join(details), its_arguments
    key = lock_of_call(lock.key) or lock.key  # a queued call is on the page of its lock
    return Row(key, *map(escape, (*cells, row_colour(shown, states) or "plain")))


def _is_no_accident(word: str, text: str) -> bool:
    """Whether the text has it as a whole word, or it is too long to be in a digest by chance."""
    is_whole = re.search(rf"(?<![^\W_]){re.escape(word)}(?![^\W_])", text)
    return bool(is_whole) or len(word) >= 8


def _searched_text(lock: LockSnapshot, row: Row, arguments: dict[str, str]) -> str:
    """What a search looks through: also the holders that the row has no room for."""
    parts = [row.lock, row.state, row.worker, *(task.task_name for task in lock.tasks)]
    for holder in filter(None, [*lock.holders, lock.pause]):
        parts += [holder.task_id, holder.worker, arguments.get(holder.task_id, "")]
    return "\n".join(map(escape, parts)).casefold()
