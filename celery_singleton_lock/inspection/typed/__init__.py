"""Finds out what people mean by what they type into a command, or into the admin's search box.

``parsing`` and ``task_ids`` only read the text. ``names`` matches it with tasks and locks, and
``calls`` finds the lock of a task and its arguments.
"""

from celery.exceptions import CeleryCommandException


class InputError(CeleryCommandException):  # type: ignore[misc]
    """What the user has typed makes no sense, or is ambiguous. Commands report a wrong usage."""

    def __init__(self, message: str) -> None:
        super().__init__(message, exit_code=2)
