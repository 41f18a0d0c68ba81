"""Stores an outcome for a run that is skipped, and for the rest of its chain, group or chord."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from copy import copy
from typing import Any, NamedTuple
from uuid import uuid4

from celery import current_task, states
from celery.app.task import Context
from celery.exceptions import ChordError, TaskRevokedError
from celery.utils.functional import maybe_list
from celery.utils.saferepr import saferepr

from ..text.loggers import get_logger
from .result_backend import stored_state
from .results import Answered, DuplicateTaskError, Skipped

logger = get_logger(__name__)

#: Seconds for which Redis remembers that a part was reported to its chord. Later, the stored result
#: of the part is enough.
CHORD_CLAIM_TTL = 60
#: The text of the ``TaskRevokedError`` that the callers of a discarded call get.
DISCARDED = "discarded"


def store_skipped(task: Any, error: DuplicateTaskError, is_result_ignored: bool) -> None:
    """Store REVOKED for the current run, and end its chord and the tasks downstream of it.

    Celery's ``mark_as_revoked`` would store its own exception, without a holder.
    """
    request = task.request
    fail_downstream(task, error, states.REVOKED)
    task.backend.mark_as_failure(
        request.id,
        error,
        request=request,
        store_result=not is_result_ignored or task.store_errors_even_if_ignored,
        call_errbacks=False,
        state=states.REVOKED,
    )


def prepare_skip(
    task: Any, ending: Skipped, error: DuplicateTaskError, is_result_ignored: bool
) -> Skipped:
    """Store REVOKED, so that ``.get()`` raises ``error``. Returns ``ending``, for raising it."""
    if not task.request.is_eager or task.app.conf.task_store_eager_result:
        store_skipped(task, error, is_result_ignored)
    ending.error = error
    return ending


def prepare_answer(task: Any, ending: Answered, value: Any, is_result_ignored: bool) -> Answered:
    """Store SUCCESS, so that ``.get()`` returns ``value``. Returns ``ending``, for raising it.

    The run's chord gets ``value`` too, as after a return.
    """
    request = task.request
    task.backend.mark_as_done(request.id, value, request, not is_result_ignored)
    if request.is_eager:
        ending.result = value
    else:  # it goes to the main process, which only shows it
        ending.result = saferepr(value, task.resultrepr_maxsize)
    return ending


def fail_after_discarded(task: Any, request: Context) -> None:
    """Store REVOKED for all tasks downstream of a waiting call that an operator has discarded.

    This also reports the call to its chord, and clears ``request.chord``. Otherwise an older Celery
    would report it, raise an error if the chord's body is a chain, and never end the call.
    """
    error = TaskRevokedError(DISCARDED)
    # A copy, because fail_downstream() clears the chain, which the call needs if it keeps waiting.
    task.request_stack.push(copy(request))
    try:
        fail_downstream(task, error, states.REVOKED)
    finally:
        task.request_stack.pop()
    _report_to_chord(task, _Downstream(request, error, states.REVOKED))
    request.chord = None


def fail_unsent_steps(task: Any, steps: Sequence[Any], error: Exception) -> None:
    """Fail these steps after the current run, which could not send them, and call its errbacks.

    Celery would fail the run too, and its chord.
    """
    request = Context(vars(task.request), chain=steps, callbacks=None, chord=None)
    task.request_stack.push(request)
    try:
        fail_downstream(task, error)
        task.backend.mark_as_failure(request.id, error, request=request, store_result=False)
    except Exception:
        logger.exception("Could not call the errbacks of task %s", request.id)
    finally:
        task.request_stack.pop()


def fail_downstream(
    task: Any, error: Exception, state: str = states.FAILURE, interrupted_workflow_id: str = ""
) -> None:
    """Store an outcome for all tasks downstream of the current run, which does not run.

    Celery itself stores one for the steps of a chain, and for a chord whose body is one task. All
    else it leaves PENDING, so that a caller would wait for ever: groups and chords that are steps
    of a chain, a chord around a chord, a body that is a chain or a group, links, what comes after a
    chord, and what comes after a run whose own result is ignored. Some of these depend on its
    version.

    ``interrupted_workflow_id`` is set if a newer call has interrupted the run's workflow. The
    workflow's chords are then revoked. Their members are not reported to them, because Celery calls
    a chord's errbacks when the last member is reported. But a chord that has the whole workflow as
    a member belongs to the workflow's caller, and fails as usual.
    """
    request = task.request
    if request.is_eager:
        return  # its caller gets the error, and does not publish the later steps
    steps = []
    for step in _find_downstream(task, error, state, interrupted_workflow_id):
        _store(task, step)
        steps.append(step)
    request.chain = None  # else Celery would report the same steps to the chord again
    # Only after all outcomes are stored. When the last part of a header has ended, Celery fails the
    # chord's body, unless that has an outcome already.
    for step in steps:
        _report_to_chord(task, step)


def is_published_by_canvas(task_id: str | None, options: Mapping[str, Any]) -> bool:
    """Whether Celery publishes this call because the current run has ended.

    Then it is a link, the next step of a chain, or the body of a chord. If publishing it raised an
    error, the current run would fail with that, and the callers of this call would wait for ever.
    """
    if options.get("parent_id") is not None:
        return True
    if task_id is None or not current_task:
        return False
    request = current_task.request
    if request.get("task") == "celery.chord_unlock":
        return True
    body = request.chord
    if not isinstance(body, Mapping):
        return False
    body_options = body.get("options") or {}
    return bool(body_options.get("task_id") == task_id)


class _Downstream(NamedTuple):
    """A downstream task: its request, which knows its chord, and its outcome."""

    request: Context
    error: Exception
    state: str


def _find_downstream(
    task: Any, error: Exception, state: str, interrupted_workflow_id: str
) -> Iterator[_Downstream]:
    """All downstream tasks that have no outcome yet, each once.

    These are the steps of the run's chain, its links, and what comes after those. If the run or
    such a step is a part of a chord, the chord's body is one, too. But if that step has
    succeeded, its chord knows, and the body is left alone: the current run is a second copy of a
    run that ended long ago.

    The body of a chord gets Celery's own ``ChordError``.
    """
    request = task.request
    seen = set()
    to_visit: list[tuple[Mapping[str, Any], Exception, str]]
    to_visit = [
        (signature, error, state)
        for signature in (*(request.chain or ()), *(request.callbacks or ()))
    ]
    to_visit += _chord_body(_Downstream(request, error, state), interrupted_workflow_id)
    for signature, its_error, its_state in to_visit:  # the loop appends to it
        for step in _single_tasks([signature]):
            if step.id in seen:
                continue
            seen.add(step.id)
            stored = stored_state(task, step.id)
            downstream = _Downstream(step, its_error, its_state)
            if stored not in states.READY_STATES:
                yield downstream
            if stored != states.SUCCESS:
                to_visit += _chord_body(downstream, interrupted_workflow_id)


def _chord_body(
    part: _Downstream, interrupted_workflow_id: str
) -> list[tuple[Mapping[str, Any], Exception, str]]:
    """``[(body, error, state)]`` with which to end the chord of ``part``; ``[]`` without one."""
    member, error, state = part
    if not member.chord:
        return []
    # If the member is the workflow's own task, then the chord is its caller's.
    is_callers_chord = member.id == interrupted_workflow_id
    if interrupted_workflow_id and not is_callers_chord and state == states.REVOKED:
        body = member.chord
        member.chord = None  # so that _report_to_chord() leaves it out
        return [(body, error, state)]
    if member.chord.get("subtask_type") != "group":  # Celery passes a group the error unwrapped
        error = ChordError(f"Dependency {member.id} raised {error!r}")
    return [(member.chord, error, states.FAILURE)]


def _store(task: Any, step: _Downstream) -> None:
    """Store the outcome of a task that will not run. Only log errors, so the others get theirs."""
    request, error, state = step
    try:
        task.backend.store_result(request.id, error, state, request=request)
    except Exception:
        logger.exception(
            "Could not record in the result backend that task %s will not run", request.id
        )


def _report_to_chord(task: Any, step: _Downstream) -> None:
    """Report to the step's chord that this part has ended, as Celery does after a run."""
    request, error, state = step
    if request.chord and _claim_chord_part(task, request):
        try:
            task.backend.on_chord_part_return(request, state, error)
        except Exception:
            logger.exception(
                "Could not notify the chord that its member %s will not run", request.id
            )


def _claim_chord_part(task: Any, part: Context) -> bool:
    """Claim in Redis the right to report this part to its chord; False if another run has it.

    Before Celery 5.7, a chord in Redis never ends if one of its parts is counted twice.
    """
    token = uuid4().hex.encode()
    try:
        client = task.backend.client
        key = task.backend.get_key_for_group(part.group, f".{part.id}")
        if client.set(key, token, nx=True, ex=CHORD_CLAIM_TTL):
            return True
        # If redis-py has sent that command twice, the token that is there is our own.
        return bool(client.get(key) == token)
    except Exception as error:  # noqa: BLE001 -- each backend has errors of its own
        logger.debug("Could not claim the chord part of task %s: %r", part.id, error)
        return True  # the result backend is no Redis, or is down


def _single_tasks(signatures: Iterable[Mapping[str, Any]]) -> Iterator[Context]:
    """All single tasks in these signatures, and all downstream of them, as requests."""
    for signature in signatures:
        kind = signature.get("subtask_type")
        options = signature["options"]
        inner = signature["kwargs"]
        if kind == "chord":
            for member in _single_tasks(maybe_list(inner["header"])):
                member.chord = None  # the chord was never published, so it counts no parts
                yield member
            yield from _single_tasks([inner["body"]])
        elif kind in ("chain", "group"):
            yield from _single_tasks(inner["tasks"])
        elif options.get("task_id"):
            yield Context(options, id=options["task_id"], group=options.get("group_id"))
        # Celery puts what comes after a chord into the options of its body.
        for following in ("link", "chain"):
            yield from _single_tasks(maybe_list(options.get(following)) or ())
