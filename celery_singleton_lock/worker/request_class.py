"""Combines our request class with those of the application, so that both work."""

from __future__ import annotations

from celery.worker.request import Request
from kombu.utils.imports import symbol_by_name

from .request import SingletonRequest


def combined_request(task_class: type) -> type[Request]:
    """The request class of a task: ours, combined with those that the task or its bases name.

    Ours comes first. Otherwise, a method of another class that does not call ``super()`` would
    keep our method from releasing the lock.
    """
    found: list[type] = []
    for owner in task_class.__mro__:
        if "Request" in vars(owner):
            request_class = symbol_by_name(vars(owner)["Request"])  # type: ignore[no-untyped-call]
            if not any(issubclass(other, request_class) for other in found):
                # Leave out the classes that this one extends. It includes them, and Python refuses
                # a base class that is listed before its subclass.
                found = [
                    candidate for candidate in found if not issubclass(request_class, candidate)
                ]
                found.append(request_class)
    if len(found) == 1:
        return found[0]
    bases = sorted(found, key=lambda base: not issubclass(base, SingletonRequest))
    return type("+".join(base.__name__ for base in bases), tuple(bases), {})
