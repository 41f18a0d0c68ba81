"""A real Prometheus on a loopback port, and the parts of its HTTP API that tests need."""

from __future__ import annotations

import json
import shutil
import subprocess
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import urlopen

import yaml

from ports import ReservedPort
from redis_server import END_WITH_PARENT
from support.servers import missing
from support.waiting import DEADLINE, wait_until


def program_or_skip(name: str) -> str:
    """The path of ``prometheus`` or ``promtool``, or :func:`servers.missing`."""
    return shutil.which(name) or missing(f"{name} is not installed: apt-get install prometheus")


class PrometheusServer:
    """Starts at once, and stops at the end of a ``with`` block.

    Args:
        folder: For its configuration, its data and its log.
        config: The contents of ``prometheus.yml``.
    """

    def __init__(self, folder: Path, config: dict[str, Any]) -> None:
        program = program_or_skip("prometheus")
        self._port, self._log = ReservedPort(), folder / "prometheus.log"
        (folder / "prometheus.yml").write_text(yaml.safe_dump(config), "utf-8")
        command = [
            program,
            f"--config.file={folder / 'prometheus.yml'}",
            f"--storage.tsdb.path={folder / 'data'}",
            f"--web.listen-address=127.0.0.1:{self._port.number}",
        ]
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                command, cwd=folder, stdout=log, stderr=log, preexec_fn=END_WITH_PARENT
            )

    def __enter__(self) -> PrometheusServer:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.wait()
        self._port.release()

    def wait_until_ready(self) -> None:
        """Wait until it answers queries. Fails with its log if it exits instead."""

        def is_ready() -> bool:
            log = self._log.read_text("utf-8")
            assert self._process.poll() is None, log
            return "Server is ready to receive web requests" in log

        wait_until(is_ready, "Prometheus is ready")

    def get(self, path: str, **parameters: object) -> Any:
        """The ``data`` of the response from ``/api/v1/PATH``."""
        url = f"http://127.0.0.1:{self._port.number}/api/v1/{path}?{urlencode(parameters)}"
        try:
            with urlopen(url, timeout=DEADLINE) as response:
                return json.load(response)["data"]
        except HTTPError as error:
            with error:
                raise AssertionError(f"{parameters}: {error.read().decode()}") from None

    def values(self, query: str) -> list[float]:
        """The current value of each series that the query returns."""
        return [float(series["value"][1]) for series in self.get("query", query=query)["result"]]
