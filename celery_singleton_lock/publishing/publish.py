"""Publishes a call, and decides whether ``reservations`` checks it for duplicates first."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from ..locking.canonical import LEAVES
from ..messages.delivery import new_message_id
from ..messages.headers import TERMINATED
from ..options.lock_options import LockOptions
from ..options.names import DEDUPLICATING_SCOPES
from .calls import Call
from .reservations import can_reserve, follows_revoked, never_skipped, reserve_and_send
from .revoked import has_just_revoked, has_just_terminated_by_stamp, just_terminated
from .unsent import can_deduplicate

#: Options that only a member of a canvas has. If it were not published, the canvas would hang.
_CANVAS_OPTIONS = ("chain", "chord", "group_id", "group_index")


class PublishHooks:
    """How a feature takes part in a publish, in the process of the caller."""

    def on_publish(self, call: Call, headers: dict[str, Any]) -> None:
        """A call or a retry is about to be published. The feature may add to its headers."""

    def message_options(
        self,
        task: Any,  # noqa: ARG002
        call: Call,  # noqa: ARG002
        message: Mapping[str, Any],
    ) -> Mapping[str, Any]:
        """The options of ``apply_async`` to publish with: ``message``, or a changed copy."""
        return message


def publish(task: Any, call: Call, message: Mapping[str, Any], send: Callable[..., Any]) -> Any:
    """Publish a call, unless its lock begins at the publish and an earlier run covers it.

    Args:
        task: The task.
        call: The call.
        message: The options of ``apply_async``, without ``args`` and ``kwargs``.
        send: Publishes the call. Takes such options.

    Returns:
        The result of the new run; or that of the earlier run, with ``is_duplicate`` and ``holder``.

    Raises:
        DuplicateTaskError: The call is a duplicate, and the policy is "fail".
    """
    features = call.options.hooks(PublishHooks)
    if features:
        headers = dict(message.get("headers") or {})
        for feature in features:
            feature.on_publish(call, headers)
            message = feature.message_options(task, call, message)
        message = {**message, "headers": headers}
    if call.options.answers_late_repeats:  # it has a duplicate window, which delay() checks
        message = with_message_id(message)  # due_time() reads the time of the publish from the id

    def send_with_id(**more: Any) -> Any:
        return send(**with_message_id({**message, **more}))

    if call.options.may_drop_calls and (terminated := just_terminated()):
        message = {**message, "headers": {**(message.get("headers") or {}), TERMINATED: terminated}}
    if not call.is_to_be_reserved:
        return send_with_id()
    if is_always_published(message) or has_just_terminated_by_stamp():
        if has_just_revoked() and follows_revoked(task, call):
            message = never_skipped(message)
        return send_with_id()
    if not (can_reserve(task.app, call.options) and can_deduplicate(task)):
        return send_with_id()
    return reserve_and_send(task, call, message, send_with_id)


def needs_no_key(options: LockOptions, args: Any, kwargs: Any) -> bool:
    """Whether the caller can save itself deriving the lock key.

    Normally it derives the key to reject bad arguments early. Plain values are never rejected.
    """
    if options.lock_scope in DEDUPLICATING_SCOPES or options.hooks(PublishHooks):
        return False  # the caller itself uses the key
    if has_just_revoked():
        return False  # publish() may have to pass that on
    if options.effective_lock_args is not None or options.lock_headers:
        return False
    if type(args) not in (tuple, list) or type(kwargs) is not dict:
        return False
    if "__type__" in kwargs:  # Celery's JSON may take these keywords for one typed value
        return False
    values = *args, *kwargs.values()
    for value in values:
        if type(value) is int and value.bit_length() > 64:
            return False  # one with thousands of digits has no key
    return LEAVES.issuperset(map(type, values))


def with_message_id(message: Mapping[str, Any]) -> dict[str, Any]:
    """A message's options with an id, which all copies of this message and no other will have."""
    return {**message, "message_id": message.get("message_id") or new_message_id()}


def is_always_published(message: Mapping[str, Any]) -> bool:
    """Whether a call is published in any case, so that only its run asks for the lock.

    That is so for these calls:

    - A member of a canvas: without it, the canvas would hang.
    - A call with links: they would be lost.
    - A call whose caller names the task id, and so wants that run.
    - A call with stamps. It can be revoked by those, and then its duplicates would be lost too.

    Args:
        message: The options of ``apply_async``, ``task_id``, ``link`` and ``link_error`` included.
    """
    for name in _CANVAS_OPTIONS:
        if message.get(name) is not None:
            return True
    return any(map(message.get, ("task_id", "link", "link_error", "stamped_headers")))
