"""Programs that start in a fork of a Python that has imported Celery, which saves a second."""

from __future__ import annotations

import atexit
import os
import signal
import subprocess
import sys
import threading
import time
import warnings
from collections.abc import Mapping
from contextlib import suppress
from importlib import import_module
from multiprocessing import forkserver, get_context
from multiprocessing.context import ForkServerProcess
from pathlib import Path
from pkgutil import iter_modules
from typing import Any

import celery.bin

from redis_server import END_WITH_PARENT
from support.worker_coverage import ask_to_save, save_when_asked

#: Not celery.bin.celery, which loads this package as its plugin: each program finds its own copy.
_COMMANDS = [module.name for module in iter_modules(celery.bin.__path__) if module.name != "celery"]
get_context("forkserver").set_forkserver_preload(
    [
        "celery.__main__",
        "celery.app.control",
        "celery.app.log",
        "celery.apps.worker",
        "celery.backends.redis",
        "celery.concurrency.prefork",
        "celery.events",
        "celery.fixups.django",
        "celery.worker.components",
        "celery.worker.consumer",
        "celery.worker.strategy",
        "click_didyoumean",
        "click_plugins",
        "kombu.transport.pyamqp",
        "kombu.transport.redis",
        "unittest.mock",
        *(f"celery.bin.{name}" for name in _COMMANDS),
    ]
)


class Program(ForkServerProcess):
    """A new process, as ``python`` or ``celery`` would be; it leads a process group.

    Has what tests use of :class:`subprocess.Popen`.

    Args:
        target: What to do: ``"import"`` a module and have Celery bind its tasks, or ``"celery"``.
        folder: Where it works, and finds its modules.
        log: Gets what it prints, after what is there.
        args: The module's name, or what stands after ``celery``.
        environment: All of its environment.

    Attributes:
        returncode: As of the last look.
    """

    returncode: int | None = None

    def __init__(
        self, target: str, folder: Path, log: Path, *args: str, environment: Mapping[str, str]
    ) -> None:
        super().__init__(name="MainProcess")  # as logs call it
        self._command = target, folder, log, args, dict(environment)
        self.start()
        atexit.register(end, self)  # else multiprocessing waits for it there

    def run(self) -> None:
        """In the new process."""
        if END_WITH_PARENT:
            END_WITH_PARENT()
        # As long as anybody has that open, the fork server outlives its tests.
        os.close(forkserver._forkserver._forkserver_alive_fd)
        os.setsid()
        save_when_asked()
        target, folder, log, args, environment = self._command
        with log.open("ab") as file:
            os.dup2(file.fileno(), 1)
            os.dup2(file.fileno(), 2)
        os.chdir(folder)
        os.environ.clear()
        os.environ.update(environment)
        time.tzset()  # which a new Python would do by itself
        sys.path[:0] = [str(folder), *environment["PYTHONPATH"].split(os.pathsep)]
        sys.argv = [target, *args]
        try:
            {"import": _import, "celery": _celery}[target]()
        finally:  # as Python ends; multiprocessing leaves out the second
            threading._shutdown()
            atexit._run_exitfuncs()

    def poll(self) -> int | None:
        """As of a :class:`subprocess.Popen`."""
        self.returncode = self.exitcode
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        """As of a :class:`subprocess.Popen`."""
        self.join(timeout)
        if (code := self.poll()) is None:
            raise subprocess.TimeoutExpired(self._command[0], timeout or 0.0)
        return code

    def send_signal(self, number: int) -> None:
        """As of a :class:`subprocess.Popen`."""
        if self.poll() is None and self.pid is not None:
            os.kill(self.pid, number)


def end(program: Program | subprocess.Popen[Any]) -> None:
    """Kill it with its children. Does nothing the second time."""
    if program.returncode is None:  # later, its id may be another's
        with suppress(ProcessLookupError, PermissionError):  # macOS, if all in it have exited
            ask_to_save(program.pid)
            os.killpg(program.pid, signal.SIGKILL)
        program.kill()  # it may lead no group yet
        program.wait()


def _import() -> None:
    from celery import current_app

    warnings.simplefilter("error", UserWarning)  # ours; not what other packages deprecate
    import_module(sys.argv[1])
    current_app.finalize()


def _celery() -> None:
    from celery.__main__ import main

    main()
