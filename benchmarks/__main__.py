"""What a lock costs, compared with other locks: ``tox run -e bench``.

Every round measures every contender. Figures are medians, with the quartiles in brackets.
Trust ratios and counts: absolute times say more about the machine than about the code.
"""

from __future__ import annotations

import argparse
import os
import platform
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from datetime import datetime, timezone
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

from redis_server import RedisServer

from . import (
    brokers,
    customers,
    fleet,
    hot,
    keys,
    leases,
    limits,
    pairs,
    plots,
    publishing,
    replicas,
    runs,
    scripts,
    waiting,
)
from .contenders import BROKER, LOCKS
from .effort import QUICK, Effort, log
from .report import Section, for_page, markdown, write_into

PACKAGES = (
    *("celery", "kombu", "redis", "hiredis"),
    *("celery-singleton", "celery-once", "celery-heimdall", "python-redis-lock"),
)
RESULTS = Path("results")


def main() -> None:
    """Measure, print the tables, and write them and their pictures into ``results/``."""
    arguments = _arguments()
    effort = QUICK if arguments.quick else Effort()
    if arguments.rounds:
        effort = effort._replace(rounds=arguments.rounds)
    with ExitStack() as stack:
        measurements, redis_version = _measurements(stack, effort)
        heading, sections = _heading(effort, redis_version), []
        RESULTS.mkdir(exist_ok=True)
        for name in arguments.only or measurements:
            sections.append(measurements[name]())
            # After each part, so that a failure in a later one does not cost half an hour.
            (RESULTS / "benchmarks.md").write_text(markdown(sections, heading), "utf-8")
    print(markdown(sections, heading))
    tables = [table for section in sections for table in section.tables]
    for path in plots.draw(tables, RESULTS):
        log(f"wrote {path}")
    if arguments.page:
        write_into(arguments.page, for_page(sections, heading))


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    names = (
        "hot",
        "customers",
        "runs",
        "pairs",
        "replicas",
        "publishing",
        "keys",
        "waiting",
        "leases",
        "brokers",
        "limits",
        "scripts",
        "fleet",
    )
    parser.add_argument("--rounds", type=int, help="interleaved rounds (15; --quick: 3)")
    parser.add_argument("--only", choices=names, action="append", help="may be repeated")
    parser.add_argument(
        "--quick", action="store_true", help="a first look, with a few short rounds"
    )
    parser.add_argument("--page", type=Path, help="also replace the figures on this page")
    arguments = parser.parse_args()
    if arguments.rounds is not None and arguments.rounds < 1:
        parser.error("--rounds must be at least 1")
    return arguments


def _measurements(
    stack: ExitStack, effort: Effort
) -> tuple[Mapping[str, Callable[[], Section]], str]:
    """By name; and the version of the servers that they use."""
    broker, locks = stack.enter_context(RedisServer()), stack.enter_context(RedisServer())
    # Before a contender is imported, here or in a worker.
    os.environ[BROKER], os.environ[LOCKS] = broker.url(), locks.url()
    servers = runs.Servers(
        # It waits for workers: longer than redis-py would wait for an answer.
        stack.enter_context(broker.client(socket_timeout=None)),
        stack.enter_context(locks.client()),
    )
    measurements = {
        "hot": lambda: hot.measure(locks, effort),
        "customers": lambda: customers.measure(locks, effort),
        "runs": lambda: runs.measure(servers, effort),
        "pairs": lambda: pairs.measure(locks, effort),
        "replicas": lambda: replicas.measure(effort),
        "publishing": lambda: publishing.measure(servers, effort),
        "keys": lambda: keys.measure(effort),
        "waiting": lambda: waiting.measure(effort),
        "leases": lambda: leases.measure(locks, effort),
        "brokers": lambda: brokers.measure(locks, effort),
        "limits": lambda: limits.measure(servers.broker, effort),
        "scripts": lambda: scripts.measure(effort),
        "fleet": lambda: fleet.measure(effort),
    }
    return measurements, str(servers.locks.info("server")["redis_version"])


def _heading(effort: Effort, redis_version: str) -> str:
    """When and where."""
    versions = [f"Redis {redis_version}"]
    for package in PACKAGES:
        with suppress(PackageNotFoundError):
            versions.append(f"{package} {version(package)}")
    day = datetime.now(timezone.utc).date()
    return (
        f"{day}, {effort.rounds} rounds, {os.cpu_count()} x {_processor()}, "
        f"{platform.system()} {platform.release().split('-')[0]}, "
        f"Python {platform.python_version()}, {', '.join(versions)}."
    )


def _processor() -> str:
    with suppress(OSError):
        for line in Path("/proc/cpuinfo").read_text("utf-8").splitlines():
            if line.startswith("model name"):
                return line.partition(":")[2].strip()
    return platform.processor() or platform.machine()


if __name__ == "__main__":
    main()
