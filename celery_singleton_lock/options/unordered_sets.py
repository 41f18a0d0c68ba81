"""Warns of pydantic models with a set, which pydantic sends as a list in no fixed order.

Equal calls then have different keys. We cannot sort that list for the key, because that would also
change the keys of callers who send it in an order of their own.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, get_args, get_type_hints

from .lock_options import LockOptions
from .names import DEDUPLICATING_SCOPES

#: A set of these has the same order in every process, so its keys are stable as they are.
_SAME_HASH_EVERYWHERE = "bool", "int", "float", "decimal", "uuid"


def warn_of_unordered_sets(tasks: Sequence[Any]) -> Iterator[str]:
    """One warning for each task whose calls are compared by an argument with such a model."""
    for task in tasks:
        annotations = _annotations(task)
        compared = [annotations.get(name) for name in _compared(task._singleton_options)]
        if fields := sorted({*_unordered_fields(compared)}):
            yield (
                f"Equal calls of {task.name} may not count as duplicates, because pydantic sends "
                f"a set in an order that differs between processes: {', '.join(fields)}. Declare "
                "each as in Annotated[set[str], PlainSerializer(lambda s: sorted(s, key=str))]"
            )


def _annotations(task: Any) -> dict[str, Any]:
    try:
        return get_type_hints(task.run)
    except Exception:  # noqa: BLE001 -- annotations can be any code. Celery does the same
        return getattr(task.run, "__annotations__", {})


def _compared(options: LockOptions) -> list[str]:
    """The parameters that are in the lock key, or make calls equal. A callable names none."""
    parameters = list(options.signature.parameters)
    is_reserved = options.lock_scope in DEDUPLICATING_SCOPES
    drops_only_equal_calls = is_reserved and not options.policy.drops_duplicates
    compares_calls = (
        options.lock_duplicate_window or options.shares_result or drops_only_equal_calls
    )
    compares_all = options.lock_args is None or compares_calls
    if compares_all and not options.lock_idempotency_key:
        return parameters
    chosen = options.lock_args, options.lock_idempotency_key
    return [name for names in chosen if isinstance(names, tuple) for name in names]


def _unordered_fields(annotations: Sequence[Any]) -> Iterator[str]:
    """Look at each model in these annotations, also in ``Order | None`` or ``list[Order]``."""
    for annotation in annotations:
        yield from _unordered_fields(get_args(annotation))
        if hasattr(annotation, "model_rebuild"):  # pydantic may not have built its schema yet
            try:
                annotation.model_rebuild(raise_errors=False)
            except Exception:  # noqa: BLE001 -- it has no schema, as BaseModel itself
                continue
        yield from _sets_in(getattr(annotation, "__pydantic_core_schema__", None), field="root")


def _sets_in(schema: Any, field: str) -> Iterator[str]:
    """The fields in a part of pydantic's schema that have a set, and no serializer of their own."""
    if isinstance(schema, (list, tuple)):
        for part in schema:
            yield from _sets_in(part, field)
    if not isinstance(schema, dict):
        return
    if schema.get("serialization") or schema.get("serialization_exclude"):
        return
    is_set = schema.get("type") in ("set", "frozenset")
    if is_set and schema.get("items_schema", {}).get("type") not in _SAME_HASH_EVERYWHERE:
        yield field
    for key, part in schema.items():
        if key == "fields" and isinstance(part, dict):
            for name in part:
                yield from _sets_in(part[name], name)
        elif key not in ("default", "metadata"):  # those have the user's own data
            yield from _sets_in(part, schema.get("name", field))  # a dataclass names fields there
