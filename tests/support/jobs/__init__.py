"""Helpers for the tests in ``tests/jobs``."""
