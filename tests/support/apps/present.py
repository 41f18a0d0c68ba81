"""Which modules ``features/`` has.

The core must not depend on a feature. To show that, delete the feature's module and its entry in
``features/__init__.py``: its own tests are left out, and all others have to pass.
"""

from __future__ import annotations

from importlib.resources import files


def has_feature(name: str) -> bool:
    """Whether the file is there. A feature that is broken, or not registered, fails its tests."""
    folder = files("celery_singleton_lock").joinpath("features")
    return not folder.is_dir() or folder.joinpath(f"{name}.py").is_file()  # earlier releases: none


def or_wait(policy: str) -> str:
    """For a task of an app that many tests share: they can import it without that feature."""
    return policy if has_feature(policy) else "wait"
