"""The kinds of keys in Redis, such as ``first`` in ``singleton:{23}:first:1:shop.buy:…``.

A kind that the scripts' README lists is also tried in ``test_rehearsal.py``, so a worker whose
user may not write such keys says that at its start.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from support.store_commands import PACKAGE

_KIND = re.compile(r"\{\d+}:([\w-]+)")
_PAGE = PACKAGE / "locking" / "stores" / "scripts" / "README.md"
#: Also lock keys, which begin with their format, the lock that a starting worker tries, and the
#: wake-ups of a process, which have a bucket only in a cluster.
REGISTERED = {*_KIND.findall(_PAGE.read_text("utf-8")), "1", "check", "calls"}


def kinds_of(keys: Iterable[str]) -> set[str]:
    """The kinds of those keys that have a bucket."""
    return {found[1] for found in map(_KIND.search, keys) if found}


def assert_registered(kinds: set[str]) -> None:
    assert kinds <= REGISTERED, (
        f"Unknown kinds of keys: {sorted(kinds - REGISTERED)}. List each in "
        f"{_PAGE.relative_to(PACKAGE.parent)}, name it in the key_kinds of its feature or in "
        "_key_kinds() of app/locks.py, and write it in a scene of tests/support/releases"
    )
