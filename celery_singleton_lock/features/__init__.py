"""What a task can have on top of its lock, one module each. ARCHITECTURE.md says how to add one."""

from ..options.registry import register
from .debounce import Debounce
from .delivery_limit import DeliveryLimit
from .join import Join
from .rerun import Rerun

# Hooks are called in this order, and error messages list the policies in it.
register(
    DeliveryLimit(),
    Rerun(),
    Join(),
    Debounce(),
)
