"""The command line in this process, for all tests of this folder."""

from __future__ import annotations

from support.unit.cli_of_one_app import app, singleton_says, store, take

__all__ = ["app", "singleton_says", "store", "take"]
