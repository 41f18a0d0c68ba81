"""What a task can have on top of its lock, one module each."""

from . import debounce, delivery_limit

__all__ = ["debounce", "delivery_limit"]
