"""The earlier releases, and how to run one beside the current tree: imported, or in a process."""

from __future__ import annotations

import ast
import os
import re
import subprocess
import sys
import zipfile
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple
from unittest.mock import patch

from celery.utils.dispatch import Signal
from packaging.version import Version

#: Programs of this folder import ``support`` from there.
TESTS = Path(__file__).parents[2]
#: Has a folder for each release, which ``record.py`` writes.
FOLDERS = TESTS / "releases"
#: Two builds call themselves 0.1.0, and this is the earlier one.
_FIRST_BUILD = "64d00bf"


def _since(version: str) -> Any:
    """A property of a release: whether it has what came with that version."""
    return property(lambda self: not self.commit or Version(self.version) >= Version(version))


def _since_second_build() -> Any:
    return property(lambda self: self.commit != _FIRST_BUILD)


class Release(NamedTuple):
    """A released commit; without arguments, the current tree.

    Nothing is ever removed, so its version says what a release can do. To record a new feature,
    give it a line here, and add scenes that depend on it to the programs in this folder.

    Attributes:
        commit: Names its folder in ``tests/releases``.
        version: What it calls itself.
    """

    commit: str = ""
    version: str = ""

    has_limits = _since_second_build()
    has_dozes = _since_second_build()
    has_debouncing = _since_second_build()
    has_task_pauses = _since_second_build()
    #: Whether its workers tell ``doctor`` their version and settings.
    reports_setup = _since_second_build()
    #: Whether its workers take other messages there while runs wait.
    waits_on_rabbitmq_4 = _since_second_build()
    has_rates = _since("0.2.0")
    has_overrides = _since("0.2.0")
    has_backlogs = _since("0.2.0")
    has_workflows = _since("0.2.0")
    has_interrupts = _since("0.2.0")
    #: Whether a plain step leaves a marker that keeps copies of its message from running.
    marks_plain_steps = _since("0.3.0")
    has_priorities = _since("0.3.0")
    has_lock_headers = _since("0.3.0")
    records_revokes = _since("0.3.0")
    #: Whether a single call can have a reservation and a record of its successes.
    has_call_entries = _since("0.4.0")
    has_idempotency_keys = _since("0.5.0")
    #: Whether a call whose reservation has expired takes that of a newer one.
    runs_late_calls = _since("0.5.0")
    #: Whether a call that follows a terminated one waits for it, instead of being dropped.
    records_terminations = _since("0.6.0")

    @property
    def messages(self) -> str:
        """The subpackage with its modules ``headers`` and ``delivery``."""
        return "publishing" if self.commit == _FIRST_BUILD else "messages"

    @property
    def recorded(self) -> Path:
        """The folder with its wheel and its records. Nothing in there ever changes."""
        return FOLDERS / self.commit


def release_in(wheel: Path) -> Release:
    """The release that has this wheel in its folder."""
    return Release(wheel.parent.name, wheel.name.split("-")[1])


#: Oldest first.
RELEASES = tuple(
    sorted(
        map(release_in, FOLDERS.glob("*/*.whl")),
        key=lambda release: (Version(release.version), release.commit != _FIRST_BUILD),
    )
)
#: The store suite has hundreds of tests, so a night runs it only for the oldest and the newest.
FOR_STORE_SUITE = (
    RELEASES if os.environ.get("SINGLETON_ALL_RELEASES") else (RELEASES[0], RELEASES[-1])
)
#: The last release without rates, overrides, backlogs, workflows and interrupts.
LAST_OF_0_1 = Release("fd2ca13", "0.1.0")


def releases_with(feature: str) -> list[Release]:
    """The releases for which this property is true: ``releases_with("has_rates")``."""
    return [release for release in RELEASES if getattr(release, feature)]


def unpack(release: Release, parent: Path) -> Path:
    """Put that release into a new folder in ``parent``, and return it for ``PYTHONPATH``."""
    (wheel,) = release.recorded.glob("*.whl")
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(parent / release.commit)
    return parent / release.commit


def imported() -> Release:
    """The release that this process imports, so that a program leaves out what that one lacks."""
    folder = Path(find_spec("celery_singleton_lock").origin).parents[1]
    return next((release for release in RELEASES if release.commit == folder.name), Release())


def module(release: Path, name: str) -> ModuleType:
    """A module of that release, beside the current one: ``module(folder, "locking.keys")``.

    It connects no signal of Celery, or the release would act on the runs of other tests.
    """
    package = f"celery_singleton_lock_{release.name}"
    if package not in sys.modules:  # its __init__ imports everything, and is left out
        sys.modules[package] = ModuleType(package)
        sys.modules[package].__path__ = [str(release / "celery_singleton_lock")]
    connect = Signal.connect

    def connect_others(signal: Signal, *args: Any, **kwargs: Any) -> Any:
        is_ours = args and getattr(args[0], "__module__", "").startswith(package)
        return args[0] if is_ours else connect(signal, *args, **kwargs)

    with patch.object(Signal, "connect", connect_others):
        return import_module(f"{package}.{name}")


def run_with(release: Path, *words: str, told: str = "") -> str:
    """What Python prints with that release: ``run_with(folder, "-c", "print(1)")``."""
    path = filter(None, [str(release), str(TESTS), os.environ.get("PYTHONPATH")])
    played = subprocess.run(
        [sys.executable, *words],
        # With these Python looks in the current folder first, which may have the current tree.
        cwd=release if words[0] in ("-c", "-m") else None,
        input=told,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert played.returncode == 0, played.stderr
    return played.stdout


#: What a user adds to a complete store. The dots are for the methods that not every store has.
_OWN_STORE = """

import os
import secrets

from celery_singleton_lock.locking.stores.base import *


class SlowStore(MemoryStore):
    is_shared_between_processes = True
    known = {}

    @classmethod
    def from_url(cls, url):
        return cls.known.setdefault(url, cls())

...
"""


def write_own_store(release: Path, package: Path) -> None:
    """Write a package with ``SlowStore``, as a user of that release could have written it.

    It has the text of the release in each method of a store. Only its imports lead to the package
    that is installed.
    """
    stores = release / "celery_singleton_lock" / "locking" / "stores"
    package.mkdir()
    for path in _memory_modules(stores):
        # Since 0.2.0 they lie in a folder, so their imports have one more dot.
        text, dots = path.read_text("utf-8"), "." * len(path.relative_to(stores).parts)
        for more, within in (("..", ""), (".", "locking."), ("", "locking.stores.")):
            text = re.sub(
                rf"^from {re.escape(dots + more)}(?!memory_)(?=\w)",
                f"from celery_singleton_lock.{within}",
                text,
                flags=re.M,
            )
        text = re.sub(r"\bBell\b", "SignalSafeEvent", text).replace(".ring()", ".set()")  # private
        if path.name in ("memory.py", "__init__.py"):
            (package / "__init__.py").write_text(text + _slow_store(stores), "utf-8")
        else:
            (package / path.name).write_text(text, "utf-8")


def _memory_modules(stores: Path) -> list[Path]:
    return [*stores.glob("memory*.py"), *stores.glob("memory/*.py")]


def _slow_store(stores: Path) -> str:
    base = (stores / "base.py").read_text("utf-8")
    (interface,) = (
        node for node in ast.parse(base).body if getattr(node, "name", "") == "LockStore"
    )
    written = "".join(path.read_text("utf-8") for path in _memory_modules(stores))
    methods = [
        ast.get_source_segment(base, method, padded=True) or ""
        for method in interface.body
        if isinstance(method, ast.FunctionDef) and not method.decorator_list
        if f"    def {method.name}(" not in written
    ]
    return _OWN_STORE.replace("...", "\n\n".join(methods))


#: Private name in the current tree → its names in earlier releases.
OLD_NAMES = {
    "backlog_queue_name": ("name_of",),
    "find_place": ("place_of",),
    "from_headers": ("told_by",),
    "next_header": ("put_back",),
    "open_broker": ("broker_of",),
    "read_generation": ("generation_in",),
    "read_lock_key": ("lock_key_in",),
    "read_pinned_key": ("pinned_key_in", "kept_key_in"),
    "read_reserved_key": ("reserved_in",),
    "read_step_header": ("sent_in",),
    "read_terms": ("terms_header_in",),
}


def attribute(owner: Any, name: str) -> Any:
    """An attribute of the current tree, or what an earlier release has in its place."""
    return next(getattr(owner, n) for n in (name, *OLD_NAMES[name]) if hasattr(owner, n))
