"""Has the broker redeliver a crashed call if earlier calls were dropped in its favour.

Without that, one kill would lose a whole burst. Such a task is written to run once more, so a
redelivery does no harm. Other tasks keep Celery's default, because theirs could repeat a payment.
"""

from __future__ import annotations

from typing import Any

from celery.app.annotations import resolve_all

from ..celery_glue.internals import is_of_package, is_set_by_user
from .lock_options import LockOptions, is_enabled

#: How often a call starts at most with these defaults. It may be what kills its process.
MOST_STARTS = 3

_OPTIONS = ("acks_late", "reject_on_worker_lost")
#: Where a bound task class keeps what its user has set of those. Binding fills in the others.
_DECLARED = "_singleton_given_acks"


def prepare_binding(task_class: Any) -> None:
    """Before Celery binds a task: note what its user has set, and undo an inherited default."""
    if _DECLARED not in vars(task_class):
        setattr(task_class, _DECLARED, {name: vars(task_class).get(name) for name in _OPTIONS})
    if task_class._singleton_most_starts:
        task_class._singleton_most_starts = None
        for name in _OPTIONS:
            setattr(task_class, name, _declared(task_class, name))


def acknowledge_late(task_class: Any, app: Any, options: LockOptions) -> None:
    """Give a task that keeps only its newest call these defaults, unless its user has chosen."""
    keeps_newest = options.policy.latest_wins or options.lock_scope == "one_queued_one_running"
    if not (keeps_newest and is_enabled(app)):
        return
    annotated = {name for found in resolve_all(app.annotations, task_class) for name in found}
    for name in _OPTIONS:
        is_of_task = name in annotated or _declared(task_class, name) is not None
        if is_of_task or is_set_by_user(app, f"task_{name}"):
            return
    task_class.acks_late = True
    task_class.reject_on_worker_lost = True
    task_class._singleton_most_starts = MOST_STARTS


def _declared(task_class: Any, name: str) -> Any:
    """What the user has set on the task or a base class; ``None`` if nothing."""
    for owner in task_class.__mro__:
        value = vars(owner).get(_DECLARED, vars(owner)).get(name)
        # Celery binds its own base class, and so copies its default there.
        is_default = not value and _DECLARED not in vars(owner) and is_of_package(owner, "celery")
        if value is not None and not is_default:
            return value
    return None
