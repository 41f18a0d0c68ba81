"""What a task can have on top of its lock, one module each. ARCHITECTURE.md says how to add one."""

from ..options.registry import register
from .callable_limits import CallableLimits
from .debounce import Debounce
from .delivery_limit import DeliveryLimit
from .interrupt import Interrupt
from .join import Join
from .rate_limit import RateLimit
from .rerun import Rerun
from .workflow import WorkflowScope

# Hooks are called in this order, and error messages list the policies in it.
register(
    DeliveryLimit(),
    Rerun(),
    Join(),
    Debounce(),
    Interrupt(),
    RateLimit(),
    CallableLimits(),
    WorkflowScope(),
)
