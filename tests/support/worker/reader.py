"""Somebody who does what a page says: pastes each of its blocks into one new directory."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Iterable
from contextlib import closing, suppress
from importlib.metadata import version
from itertools import pairwise
from pathlib import Path

import yaml
from celery.bin.celery import celery
from click import Context, Group
from packaging.requirements import Requirement

from redis_program import server_binary
from redis_server import RedisServer
from support.pages import ROOT, Block, blocks
from support.servers import missing
from support.waiting import DEADLINE, wait_until
from support.worker.warm_python import Program, end

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

#: Only the tutorial shows how to set up the app. Other pages add to its ``shop.py``.
_TUTORIAL_APP = next(
    block for block in blocks(ROOT / "docs" / "tutorial" / "first-lock.md") if block.name
)
#: A command that goes on until it is stopped: a reader opens another terminal.
_WORKER = re.compile(r"celery (-A [\w.]+ worker\b.*)")
#: One that ends, and needs no shell.
_COMMAND = re.compile(r"celery ([^$|&;\n]*)\n")
#: One that waits for a second for the workers' answers, which is too short on a busy machine.
_ASKS_WORKERS = re.compile(r"(celery -A \w+ (?:singleton (?:why|release|doctor)|control))\b")


class Reader:
    """Runs the blocks of one page, in their order.

    A ``text`` block is compared with what the block before it has printed; ``…`` stands for
    anything. After a worker, each of its lines is awaited in the worker's log.

    Args:
        folder: An empty directory.
        server: Stands for the Redis at localhost:6379.
    """

    def __init__(self, folder: Path, server: RedisServer) -> None:
        self._folder = folder
        self._server = server
        self._workers: list[Program] = []
        self._log: Path | None = None
        self._printed = ""
        self._all_printed = ""
        folders = [Path(sys.executable).parent, os.environ["PATH"], Path(server_binary()).parent]
        programs = os.pathsep.join(map(str, folders))  # redis-cli lies beside the server
        self._environment = {**os.environ, "PATH": programs, "PYTHONPATH": str(folder)}

    def reads(self, page: Iterable[Block]) -> None:
        """Run these blocks. A file that grows over several of them is run once, after the last."""
        for block, following in pairwise([*page, None]):
            if following and following.is_addition and following.name == block.name:
                self._save(block)
            else:
                self.does(block)

    def does(self, block: Block) -> None:
        """Run one block.

        Raises:
            AssertionError: It does not do what the page says.
        """
        run_block = {
            "": self._sh,
            "console": self._console,
            "python": self._python,
            "redis": self._redis,
            "requirements": self._requirements,
            "sh": self._sh,
            "sql": self._sql,
            "text": self._text,
            "toml": self._toml,
            "yaml": self._yaml,
        }[block.language]
        run_block(self._text_of(block), block.name or f"line_{block.line}.py")
        self._all_printed += self._printed

    @property
    def output(self) -> str:
        """All that the blocks have printed, and the logs of their workers."""
        logs = (log.read_text("utf-8") for log in self._folder.glob("worker-*.log"))
        return self._all_printed + "".join(logs)

    def _text_of(self, block: Block) -> str:
        """What the block says, after what its file has already."""
        text = block.text.replace("localhost:6379", f"localhost:{self._server.port}")
        extends_shop = block.is_addition and block.name == _TUTORIAL_APP.name
        imports_shop = "from shop import" in text or "import shop" in text
        if (extends_shop or imports_shop) and not any(self._folder.glob("shop*")):
            self._save(_TUTORIAL_APP)
        if not block.is_addition:
            return text
        return (self._folder / str(block.name)).read_text("utf-8") + text

    def _save(self, block: Block) -> None:
        path = self._folder / str(block.name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(self._text_of(block), "utf-8")

    def __enter__(self) -> Reader:
        return self

    def __exit__(self, *_: object) -> None:
        """End the workers, with their children."""
        for worker in self._workers:
            end(worker)

    def _python(self, text: str, name: str) -> None:
        path = self._folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, "utf-8")
        module = name.removesuffix(".py").replace("/", ".")
        if (self._folder / "manage.py").exists() and not name.startswith("shop/"):
            self._run([sys.executable, "manage.py", "shell", "-v0", "-c", f"import {module}"])
        else:
            self._start("import", module)

    def _start(self, target: str, *args: str) -> None:
        printed = self._folder / "printed"
        printed.write_text("")
        program = self._program(target, printed, *args)
        with suppress(subprocess.TimeoutExpired):
            program.wait(DEADLINE)
        end(program)
        self._printed, self._log = printed.read_text("utf-8"), None
        assert program.returncode == 0, self._printed

    def _program(self, target: str, log: Path, *args: str) -> Program:
        return Program(target, self._folder, log, *args, environment=self._environment)

    def _sh(self, text: str, name: str) -> None:
        text = _ASKS_WORKERS.sub(r"\1 --timeout 5", text)
        if worker := _WORKER.match(text):
            if " -n " not in text:  # without a name of its own, it replaces the one that runs
                self.__exit__()
            self._log = self._folder / f"worker-{len(self._workers)}.log"
            args = [*shlex.split(worker[1]), "--without-mingle"]  # asks for a second who is there
            self._workers.append(self._program("celery", self._log, *args))
            wait_until(self._log.exists, "the worker has a log")
        elif command := _COMMAND.fullmatch(text):
            self._start("celery", *shlex.split(command[1]))
        elif text.startswith("pip install "):
            install, _, others = text.partition("\n")
            if others:
                self._sh(others, name)
            for word in install.split()[2:]:
                if word == ".":  # in a clone
                    assert (ROOT / "pyproject.toml").exists()
                    continue
                wanted = Requirement(word)
                assert wanted.specifier.contains(version(wanted.name))
        elif re.match("(pipx run |uvx .*)?tox run ", text):
            environments = re.findall(r"run -e (\w+)", text)
            known = (ROOT / "tox.ini").read_text("utf-8")
            assert all(f"[testenv:{env}]" in known for env in environments)
        elif tests := re.match(r"pytest (tests/\S+)( -m nightly)?$", text):
            assert (ROOT / tests[1]).exists()  # they run anyway
        else:
            if folder := re.match(r"cd (tests/\S+)", text):
                shutil.copytree(ROOT / folder[1], self._folder / folder[1])
            self._run(["bash", "-ec", text])

    def _console(self, text: str, name: str) -> None:
        """What somebody has seen: its commands are ones that Celery has, with these options."""
        for typed in re.findall(r"^\$ celery -A \w+ (.*)", text, re.MULTILINE):
            words, command = shlex.split(typed), celery
            while isinstance(command, Group):
                verb, command, words = command.resolve_command(Context(command), words)
            command.make_context(verb, words)

    def _run(self, command: list[str]) -> None:
        done = subprocess.run(
            command,
            cwd=self._folder,
            env=self._environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=DEADLINE,
        )
        if done.returncode == 127:  # bash does not find a program
            missing(done.stdout)
        assert done.returncode == 0, done.stdout
        self._printed, self._log = done.stdout, None

    def _text(self, text: str, name: str) -> None:
        parts = [re.escape(part) for part in text.strip().split("…")]
        expected = re.compile(".*".join(parts), re.DOTALL)
        if self._log is None:
            assert expected.fullmatch(self._printed.strip()), f"{text}\nis not\n{self._printed}"
            return
        log = self._log
        with suppress(AssertionError):  # to show the log instead
            wait_until(lambda: expected.search(log.read_text("utf-8")), "the log says so")
        said = log.read_text("utf-8")
        assert expected.search(said), f"{text}\nis not in\n{said}"

    def _redis(self, text: str, name: str) -> None:
        """Commands, as one types them into ``redis-cli``."""
        with self._server.client() as client:
            for line in text.splitlines():
                client.execute_command(*line.split())

    def _requirements(self, text: str, name: str) -> None:
        assert all(version(Requirement(line).name) for line in text.splitlines())

    def _sql(self, text: str, name: str) -> None:
        with closing(sqlite3.connect(":memory:")) as database:
            database.executescript(text)

    def _toml(self, text: str, name: str) -> None:
        assert tomllib.loads(text)

    def _yaml(self, text: str, name: str) -> None:
        assert all(yaml.safe_load_all(text))
