"""The current execution: whose lease ``self.lease`` is, and which locks the caller has already.

An execution is a thread, a greenlet, or a task of asyncio in one of them. It may inherit the
context of its parent. Then ``self.lease`` is the lease of the parent's run. A lock of the parent is
not its own all the same, if both can run at the same time.
"""

from __future__ import annotations

import asyncio
import threading
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Protocol, TypeVar

from celery import Task, current_task, states

from ..locking.lease import Lease, NullLease, UncertainLease
from .last_hook import receive_last

NO_LEASE = NullLease()
#: The attribute of Celery's request that has our run. Its ``lease`` is what ``self.lease`` is.
RUN = "singleton_run"


class _WrapsBody(Protocol):
    """What this module needs of a ``Work`` from ``body/work``."""

    def around_body(self, lease: Lease) -> AbstractContextManager[None]: ...


class _RunInContext(Protocol):
    """What this module needs of a ``Run`` from ``body/run``, which explains these attributes."""

    task: Any
    args: Sequence[Any]
    kwargs: Mapping[str, Any]
    lease: Lease
    shared_result: tuple[Any, ...]
    is_started: bool
    start_error: Exception | None
    is_in_body: bool
    was_in_body: bool
    window: Any

    @property
    def work(self) -> _WrapsBody | None: ...


_Run = TypeVar("_Run", bound=_RunInContext)


@dataclass(slots=True)
class _Frame:
    """A run around the code that asks; or a direct call of a task, which has no run."""

    task: Any
    lease: Lease
    #: A weak reference, because nothing else reveals that a run is gone.
    run: Callable[[], _RunInContext | None] | None = None


_frames: ContextVar[tuple[_Frame, ...]] = ContextVar("frames", default=())


def enter(run: _RunInContext) -> None:
    """Register the run with its task and the current context, where ``self.lease`` finds it."""
    runs = run.task._singleton_runs
    reference = weakref.ref(run, runs.discard)
    runs.add(reference)
    _frames.set((*_frames.get(), _Frame(run.task, run.lease, reference)))


def leave(run: _RunInContext) -> None:
    """Remove an ended run from its task and the current context.

    Threads that it has left behind still see its lease.
    """
    run.task._singleton_runs.discard(weakref.ref(run))
    frames = _frames.get()
    if len(frames) == 1 and frames[0].run and frames[0].run() is run:
        _frames.set(())
        return
    # Also drop runs whose weak reference is dead: a signal can keep a run from leaving.
    gone = None, run
    remaining = [frame for frame in frames if frame.run is None or frame.run() not in gone]
    _frames.set(tuple(remaining))


@contextmanager
def calling_directly(task: Any, lease: Lease = NO_LEASE) -> Iterator[None]:
    """In this block a task is called as a function, and ``lease`` is its ``self.lease``."""
    token = _frames.set((*_frames.get(), _Frame(task, lease)))
    try:
        if lease is not NO_LEASE:
            task._singleton_runs.add(lease)
        yield
    finally:
        task._singleton_runs.discard(lease)
        _frames.reset(token)


_is_outside: ContextVar[bool] = ContextVar("is_outside", default=False)


@contextmanager
def outside_workflow() -> Iterator[None]:
    """Calls that you send inside this block do not become steps of the current workflow.

    ::

        with outside_workflow():
            send_reminder.apply_async((user_id,), countdown=7 * 86400)

    The workflow does not wait for them, so they may run after it has released its lock. Outside a
    workflow, this does nothing, so library code and signal receivers can always use it. It also
    works as a decorator: ``@outside_workflow()``.
    """
    token = _is_outside.set(True)
    try:
        yield
    finally:
        _is_outside.reset(token)


def is_outside_workflow() -> bool:
    """Whether the caller is in a block of :func:`outside_workflow`."""
    return _is_outside.get()


def current_lease(task: Any) -> Lease:
    """The lease of the run of ``task`` that the caller belongs to.

    In the body's own thread, Celery's request stack has the run. Other threads and asyncio tasks
    find it in the context variable, if they have inherited the body's context.

    Returns:
        The null lease outside any run or direct call of the task in this process. An
        :class:`UncertainLease` in a thread that may or may not belong to a run.
    """
    frame = next((entered for entered in reversed(_frames.get()) if entered.task is task), None)
    if frame is not None and frame.run is None:
        return frame.lease
    stack = task.request_stack.stack
    if stack:
        return _top_run_lease(stack, frame) or NO_LEASE
    if frame is not None:
        return frame.lease
    if current_task and not current_task.request.called_directly:
        return NO_LEASE  # another task's run, which a worker has given to this thread
    # celery-aio-pool runs a body apart from its hooks. They share the default request, which Celery
    # uses for threads without one.
    shared = _top_run_lease([task.request], None)
    return shared or (UncertainLease(task.name) if task._singleton_runs else NO_LEASE)


def _top_run_lease(stack: list[Any], frame: _Frame | None) -> Lease | None:
    """The lease of the run on top of Celery's request stack; ``None`` if no run is there.

    ``frame`` is the task's innermost entry in the current context, if it has one.
    """
    top = stack[-1]
    if len(stack) > 1 and top.called_directly and frame and frame.run:
        # The user's __call__ may have called Celery's, which hides the run's request behind a new
        # one (of 5.4; that of 5.7 is a copy).
        below = vars(stack[-2]).get(RUN)
        if below is not None and frame.run() is below:
            top = stack[-2]
    lease = getattr(vars(top).get(RUN), "lease", None)
    # Check the type: Celery makes an attribute of each header, so a message can set this one.
    return lease if isinstance(lease, Lease) else None


class ExecutionId:
    """Identifies a thread, greenlet or asyncio task. A reused thread id gets a new object.

    Attributes:
        of_thread: For an asyncio task, the code that runs its loop. That stands still meanwhile.
    """

    def __init__(self, execution: object, inherited: ExecutionId | None) -> None:
        self.execution = execution
        outer = inherited.of_thread if inherited and inherited.of_thread else inherited
        is_same_thread = outer and outer.execution == threading.get_ident()
        self.of_thread: ExecutionId | None = outer if is_same_thread else None


_owner: ContextVar[ExecutionId | None] = ContextVar("owner", default=None)


def current_execution() -> object:
    """The id of the current thread or greenlet, with the current asyncio task if there is one."""
    # current_task() raises outside a loop.
    task = None if asyncio._get_running_loop() is None else asyncio.current_task()
    # Weak, because an id must not keep its task alive. A dead reference equals no other one.
    return threading.get_ident() if task is None else (threading.get_ident(), weakref.ref(task))


def owner_here() -> ExecutionId:
    """The object that identifies the current thread, greenlet or asyncio task; made on demand."""
    owner = _owner.get()
    execution = current_execution()
    if owner is None or owner.execution != execution:  # it may be inherited with the context
        owner = ExecutionId(execution, owner)
        _owner.set(owner)
    return owner


def wrap_task_call(
    task_class: Any,
    run_of: Callable[[Any, Any], _Run],
    note_return: Callable[[_Run, Any], None],
    call_directly: Callable[..., Any],
) -> None:
    """Give the class a ``__call__`` that distinguishes a run's body from a direct call.

    Celery's request stack is no guide: a ``__call__`` of the user's need not make a request, and
    Celery's own makes one for some bodies too. In a worker Celery calls ``__call__`` for any task.

    Args:
        task_class: A class of ours that was bound to its app.
        run_of: Returns the run of a task and its current request.
        note_return: Gets a run that has a duplicate window, and what its body has returned.
        call_directly: Makes a direct call, given the task, its own ``__call__`` and the arguments.
    """
    own = vars(task_class).get("__call__")
    if hasattr(own, "singleton_own"):
        return  # it was bound to another app before
    user_call = _next_call(task_class)

    def __call__(self: Any, *args: Any, **kwargs: Any) -> Any:  # noqa: N807
        request = self.request_stack.top or request_without_stack(self)
        next_call = user_call or Task.__call__  # not earlier, because Celery patches its own
        if type(self) is not task_class:  # a subclass's wrapper has handled this call already
            return next_call(self, *args, **kwargs)
        run = None if request is None or request.called_directly else run_of(self, request)
        if run is None or run.is_in_body or _is_other_call(run, args, kwargs):
            return call_directly(self, next_call, args, kwargs)
        if run.start_error:  # a before_start of the user's has caught it
            raise run.start_error
        if not run.is_started:
            self._singleton_start_late(run)
        if run.shared_result:  # it has joined another run, whose value replaces that of the body
            return run.shared_result[0]
        run.is_in_body = True
        run.was_in_body = True
        try:
            with run.work.around_body(run.lease) if run.work else nullcontext():
                if user_call:
                    value = user_call(self, *args, **kwargs)
                else:
                    # Celery's own __call__ would cost 9 µs more, and give the body a copy of its
                    # request. It also sets this, so that a direct call from the body gets its own.
                    request._protected = 1
                    value = self.run(*args, **kwargs)
        finally:
            run.is_in_body = False
            receive_last()  # only now, because the body may have imported a receiver
        if run.window:
            note_return(run, value)
        return value

    __call__.singleton_own = own  # type: ignore[attr-defined]
    task_class.__call__ = __call__


def request_without_stack(task: Any) -> Any:
    """Celery's default request, if a run is in progress there, as on celery-aio-pool."""
    run = None if task.request_stack.stack else vars(task.request).get(RUN)
    is_in_progress = run and run.is_started and run.state == states.STARTED
    return task.request if is_in_progress else None


def _is_other_call(run: _RunInContext, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
    """Whether a hook calls its task after the body, with other arguments than those of the run."""
    if not run.was_in_body:
        return False
    given = *args, *kwargs.values()
    own = *run.args, *run.kwargs.values()
    return list(map(id, given)) != list(map(id, own))


def _next_call(task_class: Any) -> Callable[..., Any] | None:
    """The first user-defined ``__call__`` in the MRO; ``None`` if Celery's own comes first."""
    for owner in task_class.__mro__:
        call = vars(owner).get("__call__")
        call = getattr(call, "singleton_own", call)  # for our wrapper: the method that it replaced
        if owner is Task or call is not None:
            return None if owner is Task else call
    return None
