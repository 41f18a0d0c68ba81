"""Refuses a task of tenant-schemas-celery whose calls could count as those of another tenant.

The tenant's header is no default for ``lock_headers``, because that would multiply each limit and
rate that is meant for all tenants together.
"""

from __future__ import annotations

from typing import Any

from ..celery_glue.internals import is_of_package
from ..errors import ConfigurationError
from .lock_options import LockOptions
from .names import DEDUPLICATING_SCOPES, declared_option, setting_name

_HEADER = "_schema_name"


def check_tenants(task_class: Any, app: Any, options: LockOptions) -> None:
    """Raise unless each tenant has its own locks, or the task only makes them take turns."""
    has_tenants = any(is_of_package(base, "tenant_schemas_celery") for base in task_class.__mro__)
    if not has_tenants or _HEADER in options.lock_headers:
        return
    if declared_option(task_class, "lock_headers") is None:
        setting = setting_name(app, "singleton_lock_headers")
        raise ConfigurationError(
            f"Task {options.task_name} is a TenantTask, but its lock key leaves out the tenant, "
            "so one tenant could get another's result, or be skipped for its call. Set "
            f'{setting} = "{",".join([*options.lock_headers, _HEADER])}". For a limit or a rate '
            'that all tenants share, give the task lock_headers=() and on_conflict="wait"'
        )
    # An idempotency key has a window too.
    compares_calls = options.lock_duplicate_window or options.lock_scope in DEDUPLICATING_SCOPES
    if compares_calls or options.on_conflict != "wait":
        raise ConfigurationError(
            f"Task {options.task_name} is a TenantTask, but its lock_headers leave out {_HEADER}, "
            "so one tenant could get another's result, or be skipped for its call. Use "
            f"lock_headers={(*options.lock_headers, _HEADER)!r}. A lock that all tenants share "
            'needs on_conflict="wait", without an idempotency key, a duplicate window or a '
            "lock_scope that deduplicates"
        )
