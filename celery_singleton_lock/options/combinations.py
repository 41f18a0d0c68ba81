"""Options that contradict each other. "Combining options" in the manual has the same table."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from .names import DEDUPLICATING_SCOPES
from .policies import POLICIES, Policy

#: The name of an option, and a test for those of its values that a rule is about.
_Values = tuple[str, Callable[[Any], object]]


def _policies(test: Callable[[Policy], bool]) -> _Values:
    return "on_conflict", lambda value: test(Policy() if callable(value) else POLICIES[value])


_DEBOUNCE = ("lock_debounce", bool)
_RATE = ("lock_rate", bool)
_LIMIT = ("lock_limit", lambda limit: limit != 1)
_MIN_HOLD = ("lock_min_hold_from_start", bool)
_DEDUPLICATION = "lock_scope", lambda scope: scope in DEDUPLICATING_SCOPES
_ONE_QUEUED = "lock_scope", lambda scope: scope == "one_queued_one_running"
_PRIORITY = "lock_order", lambda order: order == "priority"
_WINDOW = "lock_duplicate_window", bool
_KEY = "lock_idempotency_key", bool
_WORKFLOW = "lock_scope", lambda scope: scope == "workflow"
_CALLABLE = "on_conflict", callable
_NOT_WAIT = "on_conflict", lambda value: value != "wait"
_NOT_DEBOUNCED = _policies(lambda policy: not policy.may_be_debounced)
_LATEST_WINS = _policies(lambda policy: policy.latest_wins)
_NO_LINE = _policies(lambda policy: policy.latest_wins or policy.drops_duplicates)
_JOIN = _policies(lambda policy: policy.shares_result)
_INTERRUPT = _policies(lambda policy: policy.interrupts)

_UNSENT = "the newest call must be published, and this scope does not publish duplicates"
_OUT_OF_ORDER = "an older call could finish after the newest one"
_MERGED = "one run would do the work of several calls"
_NOTHING_TO_PASS = "new calls do not wait in line then, so an urgent one has nothing to pass"
_LEFT_TO_THE_BULK = "an urgent call would not be published while an equal one waits among the bulk"
_CHANGED_BACK = "the newest call must run, even if it repeats an earlier one"
_NEW_RUN = "this scope promises a new run after each call"
_TOO_EARLY = "the task succeeds before its steps have run"
_EVERY_CALL = "a rate limit lets every call run in its turn, but the other option drops some"
_SIDE_BY_SIDE = "equal calls could run side by side, before one has succeeded"
_AFTER_FAILURE = "the task would stay locked after a failure too"
_PLAIN_POLICY = "Remove lock_duplicate_window, or set on_conflict to 'wait', 'skip' or 'fail'"
_ONE_IN_TOTAL = "Remove lock_duplicate_window, or set lock_scope='one_in_total'"
_ONE_RUNNING = "Remove lock_order, or set lock_scope='one_running'"
_REMOVE_ONE = "Remove one of the two"
_USE_ITS_POLICY = f"{_REMOVE_ONE}, or set on_conflict='debounce'"
_SPACE_OUT = "To space those runs out, use lock_min_hold_from_start instead of lock_rate"
_REMOVE_LIMIT = "Remove lock_limit, or set on_conflict to 'wait', 'skip' or 'fail'"
_TWO_RATES = 'Remove lock_min_hold_from_start. To combine two rates, use ("10/s", "1000/h")'
_USE_DEBOUNCE = "Remove lock_min_hold_from_start. To run the task less often, use lock_debounce"

#: Two options, the reason, and the remedy. The first match is reported. lock_idempotency_key and
#: lock_debounce come first, because they bring defaults, and an error must not blame an option that
#: nobody has written.
_CONTRADICTIONS: tuple[tuple[_Values, _Values, str, str], ...] = (
    (_KEY, _DEBOUNCE, _CHANGED_BACK, _REMOVE_ONE),
    (_KEY, _NOT_WAIT, "each call has to get the result for its own key", "Set on_conflict='wait'"),
    (_KEY, _ONE_QUEUED, _NEW_RUN, f"{_REMOVE_ONE}, or set lock_scope='one_in_total'"),
    (_KEY, _WORKFLOW, _TOO_EARLY, _REMOVE_ONE),
    (_KEY, _RATE, _EVERY_CALL, _REMOVE_ONE),
    (_KEY, _LIMIT, _SIDE_BY_SIDE, _REMOVE_ONE),
    (_KEY, _MIN_HOLD, _AFTER_FAILURE, _REMOVE_ONE),
    (_DEBOUNCE, _RATE, _EVERY_CALL, _REMOVE_ONE),
    (_DEBOUNCE, _NOT_DEBOUNCED, "debouncing is a policy of its own", _USE_ITS_POLICY),
    (_DEBOUNCE, _DEDUPLICATION, _UNSENT, f"{_REMOVE_ONE}, or set lock_scope='one_running'"),
    (_DEBOUNCE, _LIMIT, _OUT_OF_ORDER, f"{_REMOVE_ONE}, or set lock_limit=1"),
    (_DEBOUNCE, _PRIORITY, _NOTHING_TO_PASS, _REMOVE_ONE),
    (_WINDOW, _DEBOUNCE, _CHANGED_BACK, _REMOVE_ONE),
    (_WINDOW, _LATEST_WINS, _CHANGED_BACK, _PLAIN_POLICY),
    (_WINDOW, _JOIN, "a late duplicate would be skipped, and share no result", _PLAIN_POLICY),
    (_WINDOW, _CALLABLE, "the callable decides only while the lock is held", _PLAIN_POLICY),
    (_WINDOW, _ONE_QUEUED, _NEW_RUN, _ONE_IN_TOTAL),
    (_WINDOW, _WORKFLOW, _TOO_EARLY, _REMOVE_ONE),
    (_WINDOW, _RATE, _EVERY_CALL, _REMOVE_ONE),
    (_WINDOW, _LIMIT, _SIDE_BY_SIDE, _REMOVE_ONE),
    (_WINDOW, _MIN_HOLD, _AFTER_FAILURE, _REMOVE_ONE),
    (_PRIORITY, _NO_LINE, _NOTHING_TO_PASS, "Remove lock_order, or set on_conflict='wait'"),
    (_PRIORITY, _DEDUPLICATION, _LEFT_TO_THE_BULK, _ONE_RUNNING),
    (_NOT_WAIT, _ONE_QUEUED, "later calls rely on the queued task", "Set on_conflict='wait'"),
    (_LATEST_WINS, _DEDUPLICATION, _UNSENT, _REMOVE_ONE),
    (_RATE, _DEDUPLICATION, _MERGED, _SPACE_OUT),
    (_RATE, _LATEST_WINS, _MERGED, _SPACE_OUT),
    (_RATE, _JOIN, _MERGED, _SPACE_OUT),
    (_RATE, _MIN_HOLD, "only one of them can limit how often the task starts", _TWO_RATES),
    (_LIMIT, _DEDUPLICATION, "this scope allows only one instance at a time", _REMOVE_ONE),
    (_LIMIT, _LATEST_WINS, _OUT_OF_ORDER, _REMOVE_LIMIT),
    (_LIMIT, _JOIN, "a duplicate shares the result of the one running task", _REMOVE_LIMIT),
    (_INTERRUPT, _MIN_HOLD, "the newest call could not start during that time", _USE_DEBOUNCE),
)


def describe_contradiction(options: Mapping[str, Any], settings: Mapping[str, str]) -> str:
    """Why a task cannot have these options, and what to write instead; empty if it can.

    ``settings`` names the app's setting for each option that has its value from there.
    """

    def show(name: str) -> str:
        value = options[name]
        text = (
            f"a callable as {name}" if callable(value) else f"{name}={value!r}".removesuffix(".0")
        )
        if value == "one_in_total" and options["lock_idempotency_key"]:
            return f"{text} (the default with lock_idempotency_key)"
        return f"{text} (from the setting {settings[name]})" if name in settings else text

    for (first, is_first), (second, is_second), reason, remedy in _CONTRADICTIONS:
        if is_first(options[first]) and is_second(options[second]):
            both = f"{show(first)} cannot be combined with {show(second)}"
            return f"{both}, because {reason}. {remedy}"
    return ""
