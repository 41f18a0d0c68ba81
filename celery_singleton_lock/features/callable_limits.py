"""A callable as ``lock_limit`` or ``lock_rate``, so that each call has terms of its own.

The callable may query a database, so a worker's main process never calls it. The caller does, and
sends the terms in a header. If a message has none, as after ``send_task``, the main process cannot
park its run. That run calls the callable in its slot, and has the header if it is requeued.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from celery import current_task

from ..body.run import Run, RunHooks
from ..callers.outcomes import fail_downstream
from ..errors import ConfigurationError
from ..locking.stores.base import LockRequest
from ..locking.stores.terms import Terms, secret_in
from ..messages.headers import TERMS, read_terms
from ..options.limits import parse_limit, parse_rates
from ..options.lock_options import LockOptions, TermsHooks, own_setting
from ..options.names import declared_option, setting_name
from ..options.registry import Feature
from ..options.signatures import check_takes_arguments, first_name
from ..publishing.calls import Call
from ..publishing.publish import PublishHooks
from ..text.loggers import get_logger

logger = get_logger(__name__)

_POLICY_SETTING = "singleton_on_conflict"


@dataclass(frozen=True)
class CallableLimits(Feature, TermsHooks, PublishHooks, RunHooks):
    """For the tasks whose ``lock_limit`` or ``lock_rate`` is a callable."""

    def for_task(self, task_class: Any, options: LockOptions) -> Feature | None:
        names = [
            option for option in ("lock_limit", "lock_rate") if callable(getattr(options, option))
        ]
        for name in names:
            origin = f"{name} of task {options.task_name}"
            check_takes_arguments(getattr(options, name), origin, options.signature)
        if names and not _has_chosen_policy(task_class):
            raise ConfigurationError(
                f"Task {options.task_name} has a callable as its {names[0]}, so it needs "
                "on_conflict to decide what happens to calls over the limit. Set "
                'on_conflict="wait" (or "skip" or "fail") on the task, or use the setting '
                f"{setting_name(task_class.app, _POLICY_SETTING)}"
            )
        return self if names else None

    def warnings(self, task_class: Any, options: LockOptions) -> list[str]:
        if options.lock_args is not None or len(options.signature.parameters) < 2:
            return []
        return [
            f"Task {options.task_name} has a callable as its lock_limit, but no lock_args, so "
            "only calls with identical arguments share a limit. Set lock_args to the arguments "
            f'that the limit applies to, for example lock_args="{first_name(options.signature)}"'
        ]

    def message_terms(self, options: LockOptions, headers: Mapping[str, Any]) -> Terms | None:
        sent = read_terms(headers)
        seats, rates = options.terms
        if sent is None:
            return None
        # During a deploy, the caller's task may have had other options than this one.
        if callable(options.lock_limit) and not (seats := sent.seats):
            return None
        if callable(options.lock_rate) and (rates := sent.rates) is None:
            return None
        return Terms(seats, rates)

    def call_terms(
        self, options: LockOptions, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> Terms:
        args, kwargs = options.parameters.for_callable(args, kwargs)
        seats, rates = options.terms
        if callable(options.lock_limit):
            seats = _checked(options.lock_limit(*args, **kwargs), "lock_limit", options)
        if callable(options.lock_rate):
            rates = _checked(options.lock_rate(*args, **kwargs), "lock_rate", options)
        return Terms(seats, rates)

    def on_publish(self, call: Call, headers: dict[str, Any]) -> None:
        headers.pop(TERMS, None)
        if not call.is_sent_by_worker:
            headers[TERMS] = self.call_terms(call.options, call.args, call.kwargs).token("")
        elif current_task:  # else this is the main process
            # An error would lose the retry, or the rest of a chain. Its run asks again instead.
            try:
                headers[TERMS] = self.call_terms(call.options, call.args, call.kwargs).token("")
            except Exception as error:  # noqa: BLE001 -- it is the user's code
                logger.debug(
                    "A callable limit or rate of task %s raised %s",
                    call.options.task_name,
                    type(error).__name__,
                )

    def lock_request(self, run: Run, request: LockRequest) -> LockRequest:
        if self.message_terms(run.options, run.headers) is not None:
            return request  # the terms were in the header
        terms = self._terms_or_failure(run)
        run.headers[TERMS] = terms.token("")
        return request._replace(owner_token=terms.token(secret_in(request.owner_token)))

    def _terms_or_failure(self, run: Run) -> Terms:
        try:
            return self.call_terms(run.options, run.args, run.kwargs)
        except Exception as error:
            if not run.is_eager:
                fail_downstream(run.task, error)
            raise

    def after_acquire(self, run: Run) -> None:
        run.headers.pop(TERMS, None)  # a retry gets the terms of its own time


def _has_chosen_policy(task_class: Any) -> bool:
    of_task = declared_option(task_class, "on_conflict")
    return bool(of_task or own_setting(task_class.app, _POLICY_SETTING))


def _checked(value: Any, option: str, options: LockOptions) -> Any:
    """What the callable of that option has returned, as a number of seats or as rates."""
    origin = f"The value returned by the {option} callable of task {options.task_name}"
    try:
        if value is None:  # a forgotten return, or a plan that is not in a dict
            raise ConfigurationError(f"{origin} is None")
        if option == "lock_limit":
            return parse_limit(value, origin, may_be_infinite=True)
        return parse_rates(value, origin, may_be_empty=True)
    except ConfigurationError as error:
        remedy = "no limit, return math.inf" if option == "lock_limit" else "no rate, return ()"
        raise ConfigurationError(f"{error}. For {remedy}") from None
