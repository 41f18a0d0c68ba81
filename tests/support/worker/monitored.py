"""The files in ``examples/monitoring``, and a Prometheus that uses them on a real worker."""

from __future__ import annotations

import json
import os
import re
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from subprocess import Popen
from tempfile import mkdtemp
from typing import Any

import pytest
import yaml

from ports import ReservedPort
from redis_server import END_WITH_PARENT
from support.pages import ROOT, blocks
from support.started.prometheus_server import PrometheusServer
from support.waiting import wait_until
from support.worker_environment import ENVIRONMENT_VARIABLE, PYTHON_PATH

FOLDER = ROOT / "examples" / "monitoring"
ALERTS = FOLDER / "alerts.yml"
(GROUP,) = yaml.safe_load(ALERTS.read_text("utf-8"))["groups"]
RULES = {rule["alert"]: rule for rule in GROUP["rules"] if "alert" in rule}
DASHBOARD = json.loads((FOLDER / "dashboard.json").read_text("utf-8"))
PANELS = {panel["title"]: panel for panel in DASHBOARD["panels"] if panel["type"] != "row"}
VARIABLES = {variable["name"]: variable for variable in DASHBOARD["templating"]["list"]}

#: The names of the two groups of rules that Prometheus evaluates side by side.
SHIPPED, SHORTENED = GROUP["name"], "shortened"
#: The shortened rules have no ``for``, and these thresholds. Nothing else differs.
SHORTER = {
    "CeleryPeriodicTaskNotRunning": ("+ 120", ""),
    "CeleryLockHeldTooLong": ("> 300", "> 1"),
    "CeleryLockWaitTooLong": ("> 60", "> 0.5"),
}


def _shortened(rule: dict[str, Any]) -> dict[str, Any]:
    old, new = SHORTER.get(rule["alert"], ("", ""))
    assert old in rule["expr"]
    return {**rule, "expr": rule["expr"].replace(old, new), "for": "0s"}


def interpolated(query: str, tasks: tuple[str, ...] = ()) -> str:
    """A query as Grafana sends it if these tasks are selected, or else "All"."""
    # Grafana escapes the values of a multi-value variable for a regular expression in a string.
    escaped = [re.sub(r"([][$^*{}+?.()|])", r"\\\\\1", task) for task in tasks]
    selected = f"({'|'.join(escaped)})" if tasks else VARIABLES["task"]["allValue"]
    values = {"task": selected, "__rate_interval": "1m", "__range": "3600s"}
    return re.sub(r"\$(\w+)", lambda found: values[found[1]], query)


class Monitored:
    """Prometheus with the example's configuration, and the exporter of the page on metrics.

    The exporter is scraped under two instance names, so a query that adds up exporters shows twice
    the true number.

    Args:
        folder: An empty directory.
        stack: Stops everything.
        settings: For the app of workers and exporter.
        start_worker: The fixture.
    """

    def __init__(
        self,
        folder: Path,
        stack: ExitStack,
        settings: dict[str, Any],
        start_worker: Callable[..., Any],
    ) -> None:
        self._folder, self._settings, self._start_worker = folder, settings, start_worker
        self._began = time.time()
        ports = ReservedPort(), ReservedPort()
        for port in ports:
            stack.callback(port.release)
        self.worker_port, self._exporter_port = (port.number for port in ports)
        self.prometheus = stack.enter_context(PrometheusServer(folder, self._config()))
        self.start_exporter()
        stack.callback(self.stop_exporter)
        self.prometheus.wait_until_ready()

    def _config(self) -> dict[str, Any]:
        text = (FOLDER / "prometheus.yml").read_text("utf-8").replace("15s", "1s")
        text = text.replace("localhost:9540", f"127.0.0.1:{self.worker_port}")
        config = yaml.safe_load(text.replace("localhost:9541", f"127.0.0.1:{self._exporter_port}"))
        exporters = config["scrape_configs"][1]["static_configs"]
        exporters.append({**exporters[0], "labels": {"instance": "second"}})
        group = {"name": SHORTENED, "rules": [_shortened(rule) for rule in RULES.values()]}
        (self._folder / "short.yml").write_text(yaml.safe_dump({"groups": [group]}), "utf-8")
        config["rule_files"] = [*(str(FOLDER / name) for name in config["rule_files"]), "short.yml"]
        return config

    def start_exporter(self) -> None:
        """Run the page's ``exporter.py`` with the tests' app, on loopback."""
        page = blocks(ROOT / "docs" / "operations" / "monitoring.md")
        code = next(block.text for block in page if block.name == "exporter.py")
        code = code.replace("from shop ", "from support.tasks.dashboard_tasks ")
        code = code.replace("(9541)", f"({self._exporter_port}, '127.0.0.1')")
        environment = {
            **os.environ,
            "PYTHONPATH": os.pathsep.join([*PYTHON_PATH, os.getenv("PYTHONPATH", "")]),
            "METRICS_PORT": "0",  # only a worker opens it
            ENVIRONMENT_VARIABLE: json.dumps(self._settings),
        }
        self._exporter = Popen(
            [sys.executable, "-c", code],
            cwd=self._folder,
            env=environment,
            preexec_fn=END_WITH_PARENT,
        )

    def stop_exporter(self) -> None:
        """Kill the exporter."""
        self._exporter.kill()
        self._exporter.wait()

    def start_worker(self, has_directory: bool = True) -> Any:
        """Start a prefork worker, with a new ``PROMETHEUS_MULTIPROC_DIR`` or without one."""
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("METRICS_PORT", str(self.worker_port))
            if has_directory:
                patch.setenv("PROMETHEUS_MULTIPROC_DIR", mkdtemp(dir=self._folder))
            return self._start_worker(concurrency=3, **self._settings)

    def wait_for(self, query: str) -> None:
        """Wait until the query returns something."""
        wait_until(lambda: self.prometheus.values(query), query)

    def _group(self, name: str) -> dict[str, Any]:
        return next(
            group for group in self.prometheus.get("rules")["groups"] if group["name"] == name
        )

    def alerts(self, group: str) -> dict[str, list[dict[str, Any]]]:
        """The pending and firing alerts of each rule that has any."""
        rules = self._group(group)["rules"]
        assert [rule["lastError"] for rule in rules if rule.get("lastError")] == []
        return {rule["name"]: rule["alerts"] for rule in rules if rule.get("alerts")}

    def wait_for_evaluation(self, group: str) -> None:
        """Wait for an evaluation of the rules that has begun after this call."""
        seen = set()

        def has_seen_two_more() -> bool:
            seen.add(self._group(group)["lastEvaluation"])
            return len(seen) > 2

        wait_until(has_seen_two_more, "the rules have been evaluated")

    def highest(self, target: dict[str, Any], *tasks: str) -> float:
        """The highest value that one query of a panel shows, or -1 if it shows none."""
        query = interpolated(target["expr"], tasks)
        if target["instant"]:
            return max(self.prometheus.values(query), default=-1)
        times = {"start": self._began, "end": time.time(), "step": 0.5}
        series = self.prometheus.get("query_range", query=query, **times)["result"]
        for curve in series:  # or the legend would have gaps, or the same entry twice
            assert set(re.findall(r"{{(\w+)}}", target["legendFormat"])) == set(curve["metric"])
        values = [value for curve in series for _, value in curve["values"] if value != "NaN"]
        return max(map(float, values), default=-1)

    def selectable_tasks(self) -> list[str]:
        """The values of the variable ``task``."""
        found = re.fullmatch(r"label_values\((.+), (\w+)\)", VARIABLES["task"]["query"])
        return self.prometheus.get(f"label/{found[2]}/values", **{"match[]": found[1]})
