"""SingletonTask: Celery's hooks, each a few lines that call downwards."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from datetime import datetime, timedelta
from functools import partial
from typing import Any, ClassVar, NoReturn

from celery import Task
from celery.exceptions import Ignore
from celery.result import EagerResult
from celery.signals import task_postrun

from .app.context import current_lease, wrap_task_call
from .body.back_off import LONGEST_BACK_OFF, RetryAfter, back_off
from .body.retry import keeping_for_retry
from .body.run import Run
from .body.start import start
from .body.started import defer_started, store_started
from .callers.canvas import is_published_by_canvas
from .callers.results import (
    Interrupted,
    SingletonEagerResult,
    Skipped,
    combine_results,
    singleton_result,
    skipped_result,
)
from .errors import ConfigurationError, Holder, KeyDerivationError, LockHeldError
from .escaping import get_logger
from .internals import (
    is_asked_by_decorator,
    is_made_by_decorator,
    is_of_package,
    plain_arguments,
)
from .locking.lease import Lease
from .locking.store_lease import StoreLease
from .manual_lock import Lock
from .messages.delivery import as_received, note_consumer
from .messages.headers import next_headers, read_pinned_key
from .options.lock_options import LockOptions, is_enabled
from .options.names import ATTRIBUTES, DECLARED, check_call_options, option_meant
from .options.parsing import UnsupportedByAppError, are_errors_deferred, lock_options
from .options.policies import OnConflict
from .options.registry import Feature
from .publishing.reservations import Call, needs_no_key, publish, signed
from .worker.brokers.redis_restore import EarlyReturnStep
from .worker.dead_child import DeadChildrenStep
from .worker.local_redelivery import LocalRedeliveryStep
from .worker.monitoring import Monitoring
from .worker.other_brokers import HandBackStep
from .worker.remote_command import add_remote_command
from .worker.request import combined_request
from .worker.revokes import install_revoke_hooks
from .worker.waiting.step import ParkingStep, parking_strategy
from .worker.worker_check import StoreCheck

logger = get_logger(__name__)


class _NotABase:
    """Explains the mistake ``base=SingletonTask()``, an instance in place of the class.

    Celery derives a class from ``base``. With an instance, Python would only say "metaclass
    conflict", but it reads ``__mro_entries__`` first. Mocks and introspection read that, too, and
    get an ``AttributeError``, as if it was not there.
    """

    def __get__(self, instance: Any, owner: type) -> NoReturn:
        if is_asked_by_decorator():
            name = owner.__name__
            raise ConfigurationError(
                f"base must be a class, but {name}() is an instance. Use base={name}"
            )
        raise AttributeError("__mro_entries__")


class SingletonTask(Task):
    """A task of which only one instance runs at a time, across all workers.

    ::

        @app.task(base=SingletonTask)
        def place_order(order_id, sku): ...

    By default, calls with equal arguments share a lock. Use ``lock_args`` and ``lock_name`` to
    change that. The worker acquires the lock when the task starts, renews it while the task is
    running, and releases it when the task ends, whether it succeeds or fails.

    Calling ``task(...)`` directly takes no lock, because no worker is involved. A lock does not
    make side effects exactly-once: a task can be killed after it has sent an e-mail, and then run
    again.

    An invalid value or a misspelt option raises ``ConfigurationError`` when Celery binds the task.
    """

    #: The arguments that identify the lock: one name, several names, or a callable that receives
    #: the task's arguments (without ``self``) and returns one value or a tuple. In a class body,
    #: wrap a function in ``staticmethod()``. Default: all arguments.
    lock_args: ClassVar[str | Sequence[str] | Callable[..., Any] | None] = None
    #: What happens to a task that finds its lock held: ``"skip"``, ``"fail"``, ``"wait"``,
    #: ``"join"`` (share the holder's result, which needs a result backend), ``"rerun"`` (only the
    #: newest call runs next), ``"debounce"`` (a newer call also replaces one whose countdown is not
    #: over) or ``"interrupt"`` (the newest call stops the running one). A callable receives a
    #: ``Conflict`` and returns one of the first four. Required if ``lock_args`` leaves out an
    #: argument. Default: ``singleton_on_conflict``, or ``"skip"``; ``"wait"`` with
    #: ``lock_scope="one_queued_one_running"``.
    on_conflict: ClassVar[OnConflict | None] = None
    #: What the lock covers. ``"one_running"``: one instance runs at a time.
    #: ``"one_queued_one_running"``: one instance runs, and one more can be queued.
    #: ``"one_in_total"``: one instance is queued or running. With the last two, :meth:`apply_async`
    #: does not send duplicates. ``"workflow"``: the task holds its lock until everything that it
    #: sends, such as a chain or a chord, has finished. Default: ``"one_running"``.
    lock_scope: ClassVar[str | None] = None
    #: How many tasks may hold the same lock at once. If tasks with different limits share a lock,
    #: the smallest limit among them applies. Use ``math.inf`` to be limited only by ``lock_rate``.
    #: A callable receives the task's arguments and returns the limit. Default: 1.
    lock_limit: ClassVar[float | Callable[..., float] | None] = None
    #: How many tasks with the same lock may start in any period, across all workers: ``"100/m"``,
    #: ``("10/s", "1000/h")``, or a callable as for ``lock_limit``. Retries count as starts. It
    #: requires ``lock_args`` and ``lock_limit``, and makes ``"wait"`` the default policy. Default:
    #: no rate limit.
    lock_rate: ClassVar[str | Sequence[str] | Callable[..., str | Sequence[str]] | None] = None
    #: Seconds by which each call without its own countdown is delayed. A newer call in that time
    #: replaces it. Makes ``"debounce"`` the default policy. Default: no debouncing.
    lock_debounce: ClassVar[float | timedelta | None] = None
    #: Seconds after the first call of a burst at which the task runs, even if calls keep arriving.
    #: Default: ten times the countdown.
    lock_debounce_max_wait: ClassVar[float | timedelta | None] = None
    #: Seconds that a task waits for its lock before it fails with ``LockHeldError``. Retries and
    #: redelivered messages keep waiting. Default: ``singleton_lock_wait_timeout``, or no limit (60
    #: s for manual locks and eager tasks).
    lock_wait_timeout: ClassVar[float | timedelta | None] = None

    # Advanced options, which most tasks do not need.

    #: Tasks with the same name share locks. Default: the task's name.
    lock_name: ClassVar[str | None] = None
    #: Seconds until the lock expires if it is not renewed. The worker renews it while the task is
    #: running. Default: ``singleton_lock_ttl``, or 30.
    lock_ttl: ClassVar[float | timedelta | None] = None
    #: The lock stays locked for at least this many seconds after the task first started, even if
    #: the task fails, but not if its process is killed. The task's own retry is let through.
    #: Default: 0.
    lock_min_hold_from_start: ClassVar[float | timedelta | None] = None
    #: ``"hold"`` keeps the lock between a run and its retry. Default: ``singleton_lock_on_retry``,
    #: ``"release"``.
    lock_on_retry: ClassVar[str | None] = None
    #: Seconds after a message is due at which it is considered lost, so that its lock stops waiting
    #: for it. Default: ``singleton_lock_reservation_ttl``, or 3600.
    lock_reservation_ttl: ClassVar[float | timedelta | None] = None
    #: What happens to a running task that has lost its lock. ``"warn"``: it continues with a
    #: warning, and ``self.lease.check()`` raises. ``"abort"``: it is stopped with
    #: ``LeaseLostError``, as far as the pool allows. Default: ``singleton_on_lease_lost``, or
    #: ``"warn"``.
    on_lease_lost: ClassVar[str | None] = None

    __mro_entries__ = _NotABase()

    Request: str | type = "celery_singleton_lock.worker.request:SingletonRequest"

    #: Strictly private: the checked options of the class; ``None`` for Celery's own tasks. If they
    #: are wrong, this is the error, and each use of the task raises it again. Celery registers a
    #: task before it binds it, so a program that catches the error could still call the task.
    _singleton_checked: ClassVar[LockOptions | ConfigurationError | None] = None
    #: Strictly private: weak references to the task's runs that go on in this process.
    _singleton_runs: ClassVar[set[Any]] = set()

    @classmethod
    def bind(cls, app: Any) -> Any:
        """Check the lock options. Celery calls this when it binds the task to ``app``."""
        super().bind(app)
        # Not in on_bound(): a subclass that forgot super() there would run without a lock.
        cls._singleton_bind(app)
        return app

    @classmethod
    def _singleton_bind(cls, app: Any) -> None:
        """Check and store the task's lock options, and add our steps to the app's workers."""
        if is_of_package(cls, "celery"):
            # This is one of Celery's own tasks, such as chord_unlock, and our class is the app's
            # task_cls. If that is bound, the task must not inherit its options.
            cls._singleton_checked = None
            return
        _warn_of_a_task_cls_that_is_replaced(cls, app)
        try:
            options = lock_options(cls, app)
        except ConfigurationError as error:
            cls._singleton_checked = error
            if are_errors_deferred() or isinstance(error, UnsupportedByAppError):
                app.steps["worker"].add(StoreCheck)  # a worker refuses to start all the same
                return
            raise
        if cls.name is None:  # app.register_task() will give only the instance a name: this one
            options = options.named(app.gen_task_name(cls.__name__, cls.__module__))
        if DECLARED not in vars(cls):
            setattr(cls, DECLARED, {name: vars(cls).get(name) for name in ATTRIBUTES})
        cls._singleton_checked = options
        cls._singleton_runs = set()
        wrap_task_call(cls, Run.of)
        combine_results(cls)
        defer_started(cls)
        for name in ATTRIBUTES:  # effective values, for people to see
            setattr(cls, name, _unbound(getattr(options, name)))
        for feature in options.hooks(Feature):
            feature.on_bound(cls, app)
            for warning in feature.warnings(cls, options):
                warnings.warn(warning, stacklevel=2)
        throws = cls.throws if isinstance(cls.throws, (tuple, list)) else (cls.throws,)
        cls.throws = (
            *(error_class for error_class in throws if error_class is not LockHeldError),
            LockHeldError,
        )
        app.steps["worker"].update((StoreCheck, Monitoring, DeadChildrenStep))
        app.steps["consumer"].update(
            (EarlyReturnStep, ParkingStep, LocalRedeliveryStep, HandBackStep)
        )

    @property
    def _singleton_options(self) -> LockOptions | None:
        """The options of this task, if it takes locks."""
        options = self._singleton_own_options
        return options if options and is_enabled(self.app) else None

    @property
    def _singleton_own_options(self) -> LockOptions | None:
        """The options of this task, even if locks are switched off; ``None`` if it never locks."""
        options = self._singleton_checked
        if isinstance(options, ConfigurationError):
            raise ConfigurationError(str(options))
        # An instance can have another name than its class.
        if options is None or options.task_name == self.name:
            return options
        return options.named(self.name)

    @property
    def lease(self) -> Lease:
        """The lease of the current run.

        In a direct call, or when the task is not running, this is a null lease whose checks always
        pass.

        In a thread that your task has started, the lease is unknown and ``check()`` raises
        ``LeaseLostError``. Read ``lease = self.lease`` in the task and pass it to the thread.
        ``asyncio.to_thread`` does that automatically.
        """
        return current_lease(self)

    def lock(self, *args: Any, **kwargs: Any) -> Lock:
        """Return the lock that a call with these arguments would use, without acquiring it.

        Raises:
            KeyDerivationError: An argument cannot be part of a lock key.
            TypeError: The arguments do not match the task's signature.
        """
        options = self._singleton_own_options
        if options is None:
            raise ConfigurationError(
                f"{self.name} is one of Celery's built-in tasks, which have no lock"
            )
        self._singleton_check_arguments(args, kwargs)
        return Lock(self.app, options, *self._singleton_as_sent(args, kwargs))

    def holder(self, *args: Any, **kwargs: Any) -> Holder | None:
        """Return who holds the lock for these arguments, or ``None`` if it is free.

        A lock that stays locked after a run, for example for a retry, has a holder too. If several
        tasks hold the lock, this is the first. ``task.lock(...).holders()`` returns them all.

        Raises:
            StoreError: The lock store is unreachable.
        """
        return self.lock(*args, **kwargs).holder()

    def apply_async(
        self,
        args: Any = None,
        kwargs: Any = None,
        task_id: str | None = None,
        producer: Any = None,
        link: Any = None,
        link_error: Any = None,
        shadow: str | None = None,
        **options: Any,
    ) -> Any:
        """Send the call, unless the task's ``lock_scope`` makes it a duplicate of an earlier one.

        For a duplicate, you get the result of the earlier call, with ``is_duplicate`` set to True
        and ``holder`` describing that call.

        Raises:
            ConfigurationError: You passed a lock option, which cannot be set for a single call.
            KeyDerivationError: An argument cannot be part of a lock key.
            LockHeldError: The call is a duplicate, and ``on_conflict`` is "fail".
        """
        is_canvas_step = is_published_by_canvas(task_id, options)
        options = self._singleton_checked_call(options, is_canvas_step)
        send = partial(super().apply_async, args, kwargs)
        message = {
            "task_id": task_id,
            "producer": producer,
            "link": link,
            "link_error": link_error,
            "shadow": shadow,
            **options,
        }
        own = self._singleton_own_options
        if own and needs_no_key(own, args or (), kwargs or {}) and is_enabled(self.app):
            return send(**signed(message))
        call = self._singleton_call(args, kwargs, is_canvas_step=is_canvas_step, **options)
        if call and (is_canvas_step or options.get("retries")):
            call = call._replace(is_sent_by_worker=True)
        return publish(self, call, message, send) if call else send(**message)

    def AsyncResult(self, task_id: str, **kwargs: Any) -> Any:  # noqa: N802
        """Return the result for a task id, as a :class:`SingletonResult`."""
        return singleton_result(super().AsyncResult(task_id, **kwargs))

    def apply(
        self,
        args: Any = None,
        kwargs: Any = None,
        link: Any = None,
        link_error: Any = None,
        task_id: str | None = None,
        retries: int | None = None,
        throw: bool | None = None,
        *rest: Any,
        **options: Any,
    ) -> Any:
        """Run the task in this process, with its lock. If it is skipped, its state is REVOKED.

        Raises:
            ConfigurationError: You passed a lock option, which cannot be set for a single call.
        """
        # Reading the property raises if the task's own options are wrong, so it comes first.
        if self._singleton_own_options and options:
            options = self._singleton_checked_call(options)
            if timetable := vars(self.app).get("_singleton_timetable"):  # of the test kit
                run = partial(SingletonTask.apply, self, args, kwargs, link, link_error)
                message = {**options, "task_id": task_id, "retries": retries, "throw": throw}
                if later := timetable.put_off(self, args or (), kwargs or {}, message, run):
                    return later
        result = super().apply(
            args, kwargs, link, link_error, task_id, retries, throw, *rest, **options
        )
        if isinstance(result.result, Interrupted) and result.result.error is None:
            raise result.result  # it is meant for the body that has made this call
        if isinstance(result.result, Skipped):
            is_raised = self.app.conf.task_eager_propagates if throw is None else throw
            result = skipped_result(result, is_raised)
        if type(result) is EagerResult:
            result.__class__ = SingletonEagerResult  # not a wrapper: copies and pickles keep it
        elif not isinstance(result, SingletonEagerResult):
            result.is_duplicate, result.holder = False, None
        return result

    def retry(
        self,
        args: Any = None,
        kwargs: Any = None,
        exc: Any = None,
        throw: bool = True,
        eta: datetime | None = None,
        countdown: float | None = None,
        *rest: Any,
        **options: Any,
    ) -> Any:
        """Retry the task. With ``lock_on_retry="hold"``, it stays locked until the retry.

        Raises:
            ConfigurationError: You passed a lock option, which cannot be set for a single retry.
        """
        options = self._singleton_checked_call(options)
        if self.request.called_directly:  # Celery raises an error, and retries nothing
            return super().retry(args, kwargs, exc, throw, eta, countdown, *rest, **options)
        run = Run.of(self)
        call = self._singleton_next_call(run, args, kwargs)
        if options.get("task_id") not in (None, self.request.id):
            call = None  # the store keeps a lock for this run's task id, and for no new one
        with keeping_for_retry(run, call, eta, countdown) if call else nullcontext():
            if options.get("headers") is not None:
                ours = next_headers(self.request.headers or {})
                options["headers"] = {**ours, **options["headers"]}
            return super().retry(args, kwargs, exc, throw, eta, countdown, *rest, **options)

    def back_off(
        self,
        retry_after: RetryAfter,
        *,
        max_wait: float | timedelta = LONGEST_BACK_OFF,
        **options: Any,
    ) -> Any:
        """Pause this task's lock and retry the task when the pause is over, as after an HTTP 429.

        ::

            if response.status_code == 429:
                raise self.back_off(response.headers.get("Retry-After"))

        An existing pause is never shortened. The retry is an ordinary Celery retry, so
        ``max_retries`` applies. The lock is paused even if this task has no retries left.

        Args:
            retry_after: Seconds, a point in time, or the value of a ``Retry-After`` header. If it
                is missing or cannot be parsed, ``default_retry_delay`` is used.
            max_wait: The longest pause, whatever the header says. Default: an hour.
            options: Passed on to :meth:`retry`, for example ``exc`` and ``max_retries``.
        """
        if named := options.keys() & {"countdown", "eta"}:
            raise ConfigurationError(
                f"back_off() does not accept {min(named)}. Pass the value as retry_after"
            )
        return self.retry(countdown=back_off(self, retry_after, max_wait), **options)

    def start_strategy(self, app: Any, consumer: Any, **kwargs: Any) -> Any:
        """Prepare a worker to receive this task. Celery calls this hook."""
        # Not earlier: a request class that is named by a string may not be importable before.
        self.Request = combined_request(type(self))
        note_consumer(app, consumer)
        install_revoke_hooks()
        add_remote_command()
        return parking_strategy(consumer, partial(super().start_strategy, app, consumer, **kwargs))

    def before_start(self, task_id: str, args: Any, kwargs: Any) -> None:
        """Acquire the lock, or keep the task from running. Celery calls this before it starts."""
        super().before_start(task_id, args, kwargs)
        # Not Run.of(): celery-aio-pool has one request for all runs, with the run before this one.
        run, options = Run(self), self._singleton_options
        try:
            if options is not None:
                start(run, options, args, kwargs)
        except (Ignore, LockHeldError) as ending:
            # Without the traceback: Celery would send the code of each frame to the main process,
            # 64 kB here on Python 3.14. A worker of Celery 5.7 that stops may not read that. Then
            # the child waits at its full pipe, and never ends.
            raise ending.with_traceback(None)  # noqa: B904 -- it is the same error
        if self.track_started:
            store_started(self)

    def after_return(self, status: Any, retval: Any, *args: Any) -> None:
        """Release the lock. Celery calls this after the task has returned or failed."""
        try:
            super().after_return(status, retval, *args)
        finally:
            Run.of(self).end(status, retval)

    def _singleton_checked_call(
        self, options: dict[str, Any], is_canvas_step: bool = False
    ) -> dict[str, Any]:
        """The options of one call, checked: it cannot have lock options of its own."""
        if self._singleton_own_options is None or not any(map(option_meant, options)):
            return options
        try:
            check_call_options(self.name, options)
        except ConfigurationError as error:
            if not is_canvas_step:
                raise
            # A run that has ended publishes this call. If it was not published, its callers would
            # wait for ever.
            logger.error("%s. The call was published without that option", error)
        return {name: value for name, value in options.items() if not option_meant(name)}

    def _singleton_call(
        self,
        args: Any,
        kwargs: Any,
        serializer: str | None = None,
        headers: Any = None,
        is_canvas_step: bool = False,
        **_: Any,
    ) -> Call | None:
        """One call of this task; ``None`` if it takes no lock.

        ``is_canvas_step`` says that the run which has just ended publishes it, such as the next
        step of a chain. The other arguments are those of :meth:`apply_async`.
        """
        options, args, kwargs = self._singleton_options, args or (), kwargs or {}
        if options is None:
            return None
        pinned = read_pinned_key(headers, options.lock_name)
        if pinned:  # a retry, whose arguments may have no key by now
            return Call(options, pinned, args, kwargs, is_key_pinned=True)
        try:
            self._singleton_check_arguments(args, kwargs)
            return Call.of(options, *self._singleton_as_sent(args, kwargs, serializer))
        except TypeError:
            return None  # Celery raises the same error before it publishes
        except KeyDerivationError as error:
            if not is_canvas_step:
                raise
            # A run that has just succeeded publishes this call, and would fail with an error here.
            logger.error("%s. The call is published anyway, and will fail in the worker", error)
            return None

    def _singleton_check_arguments(self, args: Any, kwargs: Any) -> None:
        """Raise TypeError, as Celery does, if the arguments do not fit the task's function."""
        if self.typing and hasattr(self, "__header__"):
            self.__header__(*args, **kwargs)

    def _singleton_next_call(self, run: Run, args: Any, kwargs: Any) -> Call | None:
        """The call of a retry with these arguments; ``None`` if the run has no lock of its own."""
        if not isinstance(run.lease, StoreLease):
            return None
        if args is None and kwargs is None:
            # The body may have changed the arguments in place, but this is still the same call. So
            # keep its key.
            key = run.key.removeprefix(run.locks.address.key_prefix)
            call = self.request.args or (), self.request.kwargs or {}
            return Call(run.options, key, *call, is_key_pinned=True)
        args = self.request.args if args is None else args
        kwargs = self.request.kwargs if kwargs is None else kwargs
        return self._singleton_call(args, kwargs)

    def _singleton_as_sent(self, args: Any, kwargs: Any, serializer: str | None = None) -> Any:
        """The arguments of a call as its worker gets them, as far as the lock key needs that."""
        serializer = serializer or self.serializer or self.app.conf.task_serializer
        if serializer != "pickle":
            args, kwargs = plain_arguments(self, args, kwargs)
        options = self._singleton_own_options
        if options is None or not (callable(options.lock_args) or options.terms_per_call):
            return args, kwargs  # they have the same lock key before and after they are sent
        return as_received(args, kwargs, serializer)


@task_postrun.connect
def _release_after_any_ending(task: Any, state: Any, retval: Any, **_: Any) -> None:
    """Release the lock if ``after_return`` has not done so.

    Celery does not call that after Retry, Ignore, Reject and more. It sends this signal from a
    ``finally``, so the signal comes after every ending, unless the process is killed.
    """
    if isinstance(task, SingletonTask):
        Run.of(task).end(state, retval)


def _warn_of_a_task_cls_that_is_replaced(task_class: Any, app: Any) -> None:
    """Warn if ``base=`` takes the place of the app's own task class, which Celery does not say."""
    theirs = app.Task.__base__  # Celery derives from it for each app
    if issubclass(task_class, theirs) or is_of_package(theirs, "celery"):
        return  # of Celery's classes, only delay_on_commit() can be missing, and that is an error
    # The text does not name the task. Python shows each text only once, and an app may have many
    # tasks with the same mistake.
    ours = task_class.__base__ if is_made_by_decorator(task_class) else task_class
    warnings.warn(
        f"Tasks of class {ours.__qualname__} do not inherit from the app's task_cls "
        f"{theirs.__qualname__}, because base= replaces it. To get both, define class "
        f"Both({ours.__name__}, {theirs.__name__}) and use base=Both",
        stacklevel=2,
    )


def _unbound(value: Any) -> Any:
    """The value for a class attribute, where a callable must not become a method."""
    return staticmethod(value) if callable(value) else value
