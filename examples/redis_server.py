"""A Redis for examples, tests and benchmarks, which is started and ended with its user.

A server that is started here keeps nothing on disk, and listens on a loopback port of its own. It
ends with the ``with`` block, at interpreter exit, on Ctrl-C, and (on Linux) even when its user is
killed.
"""

from __future__ import annotations

import atexit
import ctypes
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from types import TracebackType

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from ports import ReservedPort
from redis_program import server_binary

ENVIRONMENT_VARIABLE = "SINGLETON_REDIS_URL"
#: Seconds for a start. It takes a tenth of one; a machine may be busy.
LONGEST_START = 300.0
#: Where nothing waits for a disk, if there is such a folder. A Sentinel writes its file before each
#: vote, and a cluster's node too: on a slow disk the votes come too late, again and again.
IN_MEMORY = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None

# Loaded here: between a fork and its exec there is no safe time for it.
_LIBC = ctypes.CDLL(None) if sys.platform == "linux" else None


def _end_with_parent() -> None:
    PR_SET_PDEATHSIG = 1  # noqa: N806  # the kernel's name
    _LIBC.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


#: For subprocess.Popen(preexec_fn=...): on Linux the child is killed when its parent is.
END_WITH_PARENT = _end_with_parent if _LIBC else None


class RedisServer:
    """A running Redis of our own.

    Args:
        *options: Configuration, as on redis-server's command line:
            ``RedisServer("--requirepass", "secret")``.
        port: Its loopback port, which the caller has reserved; by default one of its own.

    Attributes:
        port: Its loopback port.
        process: The server process.
    """

    def __init__(self, *options: str, port: int = 0) -> None:
        self.options = options
        self._binary = server_binary()
        self._folder = tempfile.mkdtemp(prefix="singleton-redis-", dir=IN_MEMORY)
        self._reserved = None if port else ReservedPort()
        self.port = self._reserved.number if self._reserved else port
        self._start()
        atexit.register(self.stop)

    def url(self, database: int = 0) -> str:
        """The address, without the password that ``options`` may have set."""
        return f"redis://127.0.0.1:{self.port}/{database}"

    def client(self, database: int = 0, **kwargs: object) -> redis.Redis:
        """A client that decodes to str."""
        options = {"decode_responses": True, **kwargs}
        return redis.Redis(host="127.0.0.1", port=self.port, db=database, **options)

    def stop(self) -> None:
        """End the server and remove what it left. Does nothing the second time."""
        atexit.unregister(self.stop)
        self.kill()
        if self._reserved:
            self._reserved.release()
        shutil.rmtree(self._folder, ignore_errors=True)

    def kill(self) -> None:
        """End it as a power cut would."""
        self.process.kill()
        self.process.wait()

    def restart(self) -> None:
        """End it and start an empty one on the same port."""
        self.kill()
        self._start()

    def __enter__(self) -> RedisServer:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.stop()

    def _arguments(self) -> list[str]:
        where = ["--port", str(self.port), "--bind", "127.0.0.1", "--dir", self._folder]
        return [*where, "--save", "", "--appendonly", "no", "--daemonize", "no", *self.options]

    def _start(self) -> None:
        command = [self._binary, *self._arguments()]
        self.process = subprocess.Popen(
            command,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            # A Ctrl-C is for the user of the server, who ends it in good order.
            start_new_session=True,
            preexec_fn=END_WITH_PARENT,
        )
        if not _answers(self.process, self.port):
            self.stop()
            raise RuntimeError(f"Redis did not start. To see why, run: {shlex.join(command)}")


def _answers(process: subprocess.Popen[bytes], port: int) -> bool:
    # Protocol 2 needs no HELLO, which the options may have taken away.
    with redis.Redis(
        port=port, socket_timeout=1, retry=Retry(NoBackoff(), 0), protocol=2
    ) as client:
        give_up_at = time.monotonic() + LONGEST_START
        while process.poll() is None and time.monotonic() < give_up_at:
            try:
                client.ping()
            except redis.AuthenticationError:
                return True
            except (redis.ConnectionError, redis.TimeoutError):
                time.sleep(0.01)
            else:
                return True
    return False


def given_url() -> str | None:
    """The URL of a server that the environment names, if any."""
    return os.environ.get(ENVIRONMENT_VARIABLE)
