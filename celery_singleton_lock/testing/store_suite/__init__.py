"""Tests for a lock store of your own.

Import them into a test module, and write three fixtures::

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

The tests of ``lock_limit`` are skipped unless your store has ``knows_limits = True``. The tests of
the pause of a whole task need ``knows_wildcards = True``, and those of ``lock_rate`` need
``knows_rates = True``.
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
