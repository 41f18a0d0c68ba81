"""You can store locks somewhere other than Redis, and check your store with this package's tests.

Subclass ``celery_singleton_lock.locking.stores.base.LockStore``, and use the path of your class as
the scheme of ``singleton_store_url``. Then import the tests into a test module, and write three
fixtures::

    import time

    import pytest
    from celery_singleton_lock.testing.store_suite import *
    from shop.locks import SlowStore


    @pytest.fixture
    def store():
        return SlowStore.from_url("shop.locks.SlowStore://db.internal/locks")


    @pytest.fixture
    def let_time_pass():
        return time.sleep


    @pytest.fixture
    def lose_data(store):
        return store.delete_everything

- ``store`` is a new store without locks.
- ``let_time_pass(seconds)`` lets its locks grow older. If your store has a clock, turn that.
- ``lose_data()`` deletes all data, as a restart without a disk does.

Class attributes declare what else your store supports, and turn on the tests for it:
``knows_limits = True`` for ``lock_limit``, ``knows_rates = True`` for ``lock_rate``, and
``knows_wildcards = True`` for pausing all locks of a task. ``back_off()``, ``set_limit()``,
``lock_duplicate_window``, ``lock_scope="workflow"`` and ``on_conflict="interrupt"`` only work with
the built-in stores and their subclasses.
"""

import pytest

_MODULES = (
    "generations",
    "limits",
    "line",
    "locks",
    "marks",
    "parking",
    "rates",
    "reservations",
    "telling",
    "wildcards",
)
pytest.register_assert_rewrite(*(f"{__name__}.{name}" for name in _MODULES))

from .generations import *  # noqa: E402, F403
from .limits import *  # noqa: E402, F403
from .line import *  # noqa: E402, F403
from .locks import *  # noqa: E402, F403
from .marks import *  # noqa: E402, F403
from .parking import *  # noqa: E402, F403
from .rates import *  # noqa: E402, F403
from .reservations import *  # noqa: E402, F403
from .telling import *  # noqa: E402, F403
from .wildcards import *  # noqa: E402, F403

#: All tests and fixtures. A fixed list could leave out a new test without anybody noticing.
__all__ = [name for name in list(globals()) if not name.startswith("_")]
