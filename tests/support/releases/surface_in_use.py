"""What programs see of the package once they use it: options, settings, commands, metrics.

Each teller yields lines for ``surface.py``. It does what programs do, so it finds the same in every
release, however that is built.
"""

from __future__ import annotations

import json
import logging
import math
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from importlib.metadata import entry_points
from threading import Event, Thread
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import click
from celery import Celery
from celery.bin.base import CLIContext
from click.testing import CliRunner

import celery_singleton_lock
from celery_singleton_lock import SingletonTask, lock
from celery_singleton_lock.testing import held, lose, settings, store_away
from support.releases.released import imported

RELEASE = imported()


def sku_of(sku: str, quantity: int = 1) -> str:
    """A ``lock_args``."""
    return sku


# Some play with clocks, which the package warns of.
logging.getLogger("celery_singleton_lock").addHandler(logging.NullHandler())

SPANS = (5, 0.5, timedelta(minutes=1))
#: Task option → values that it takes.
OPTIONS: dict[str, tuple[Any, ...]] = {
    "lock_args": ("sku", ("sku", "quantity"), ["sku"], sku_of),
    "on_conflict": ("skip", "fail", "wait", "join", "rerun", len),
    "lock_scope": ("one_running", "one_queued_one_running", "one_in_total"),
    "lock_wait_timeout": SPANS,
    "lock_name": ("inventory",),
    "lock_ttl": SPANS,
    "lock_min_hold_from_start": (0, *SPANS),
    "lock_on_retry": ("release", "hold"),
    "lock_reservation_ttl": SPANS,
    "on_lease_lost": ("warn", "abort"),
}
if RELEASE.has_limits:
    OPTIONS["lock_limit"] = (1, 3)
if RELEASE.has_debouncing:
    OPTIONS["on_conflict"] += ("debounce",)
if RELEASE.has_rates:
    OPTIONS["lock_rate"] = ("100/m", "2/s", ("10/s", "1000/h"), sku_of)
    OPTIONS["lock_limit"] += (math.inf, sku_of)
    OPTIONS["lock_debounce"] = SPANS
if RELEASE.has_workflows:
    OPTIONS["lock_scope"] += ("workflow",)
if RELEASE.has_interrupts:
    OPTIONS["on_conflict"] += ("interrupt",)
#: Setting → values that it takes.
SETTINGS: Mapping[str, tuple[Any, ...]] = {
    "singleton_store_confirm": (0, 1, "all"),
    "singleton_enabled": (True, False),
    "singleton_key_prefix": ("shop:",),
    "singleton_longest_wait": (0, *SPANS),
}
ADDRESSES = (
    "memory://",
    "redis://:PASSWORD@host:6379/0",
    "redis://host?confirm=1&socket_timeout=1",
    "redis://host?confirm=all",
    "rediss://host",
    "unix:///run/redis.sock?db=0",
    "redis+socket:///run/redis.sock?virtual_host=0",
    "redis+sentinel://:PASSWORD@a:26379,b:26379/NAME/0?sentinel_username=me&sentinel_password=pw",
    "rediss+sentinel://a/NAME",
    "sentinel://:PASSWORD@a:26379/0;sentinel://b:26379/0?master_name=NAME",
    "redis+cluster://:PASSWORD@a:6379,b:6379",
    "rediss+cluster://a",
    "valkey://host",
    "valkeys://host",
    "valkey+sentinel://a/NAME",
    "valkeys+sentinel://a/NAME",
    "valkey+cluster://a",
    "valkeys+cluster://a",
)
#: Commands as the docs have people type them, beside their arguments.
TYPED = {
    "list": ("--older-than=10m", "--state=held", "--task=buy", "--worker=here"),
    "holder": ('--args=["May"]', '--kwargs={"sku": 1}'),
    "pause": ("--for=20m", "--reason=count"),
}


def new_app(**settings: Any) -> Celery:
    """An app whose locks live in memory."""
    app = Celery("shop", broker="memory://", backend="cache+memory://", set_as_current=False)
    app.conf.update({"singleton_store_url": "memory://", "task_always_eager": True, **settings})
    return app


def new_task(app: Celery, **options: Any) -> Any:
    """A task with these options."""

    def buy(sku: str, quantity: int = 1) -> None: ...

    # The last two are what on_conflict="rerun" asks for.
    options = {"name": "buy", "acks_late": True, "reject_on_worker_lost": True, **options}
    return app.task(base=SingletonTask, shared=False, **options)(buy)


def of_options() -> Iterator[str]:
    """Defaults, and the values that options take, from a task and from the app's setting."""
    default = new_task(new_app())
    for option, values in OPTIONS.items():
        name = f"task option {option}"
        yield name
        yield f"{name} by default: {getattr(default, option)!r}"
        setting = f"singleton_{option}"
        for value in values:
            with _if_accepted():
                task = new_task(new_app(), **{option: value, **_needed_with(option, value)})
                yield f"{name}={_shown(value)}: {_shown(getattr(task, option))}"
            with _if_accepted():
                told = _shown(getattr(new_task(new_app(**{setting: value})), option))
                yield f"{name} by setting {setting}"
                yield f"{name} by setting {setting}={_shown(value)}: {told}"
    with _if_accepted():
        task = new_task(new_app(), lock_scope="one_queued_one_running")
        yield f"task option on_conflict beside {task.lock_scope!r} by default: {task.on_conflict!r}"


def _needed_with(option: str, value: Any) -> dict[str, Any]:
    """The options without which a task is refused if it has this one."""
    if option == "lock_args":
        return {"on_conflict": "wait"}
    if option == "lock_rate" or value in ("workflow", math.inf, sku_of):
        rate = {"lock_rate": "1/s"} if value == math.inf else {}
        return {"on_conflict": "wait", "lock_limit": 1, "lock_args": "sku", **rate, option: value}
    return {"lock_args": "sku"} if option == "lock_debounce" else {}


def of_settings() -> Iterator[str]:
    """Settings of the whole app, and where locks can live."""
    for setting, values in SETTINGS.items():
        for value in values:
            with _if_accepted():
                app = new_app(**{setting: value})
                with lock(app, "inventory") as lease:
                    taken = lock(app, "inventory")
                    key, is_held = taken.key, bool(taken.holder() and lease)
                yield f"setting {setting}"
                yield f"setting {setting}={value!r}"
                if setting == "singleton_key_prefix":
                    yield f"setting {setting}={value!r}, keys begin with: {key.partition('{')[0]}"
                if setting == "singleton_enabled":
                    yield f"setting {setting}={value!r}, a lock is held: {is_held}"
    try:
        lock(new_app(singleton_store_confirm="some"), "inventory").holder()
    except celery_singleton_lock.ConfigurationError:
        yield "setting singleton_store_confirm='some' is refused"
    key = lock(new_app(), "inventory").key
    yield f"setting singleton_key_prefix by default, keys begin with: {key.partition('{')[0]}"
    for address in ADDRESSES:
        with _if_accepted():
            if lock(new_app(singleton_store_url=address), "inventory").key:
                yield f"setting singleton_store_url={address}"


@contextmanager
def _if_accepted() -> Iterator[None]:
    """Leave out what raises ConfigurationError."""
    with suppress(celery_singleton_lock.ConfigurationError):
        yield


def of_waiting() -> Iterator[str]:
    """How long somebody waits who has no queue to go back to."""
    app = new_app()
    task = new_task(app, on_conflict="wait")
    with held(task.lock("anvil")):
        yield f"seconds until a lock by hand gives up: {_waited(task.lock('anvil').__enter__)}"
        yield f"seconds until an eager run gives up: {_waited(lambda: task.apply(('anvil',)))}"


def _waited(wait: Any) -> int:
    """Seconds that a wait takes by a clock on which each look at the lock takes one."""
    began = time.time()
    looks = 0

    def await_turn(*_: Any) -> None:
        nonlocal looks
        looks += 1

    store = "celery_singleton_lock.locking.stores.memory.MemoryStore.await_turn"
    with (
        patch(store, await_turn),
        patch("time.monotonic", lambda: began + looks),
        patch("time.time", lambda: began + looks),
        suppress(celery_singleton_lock.LockHeldError),
    ):
        wait()
    return looks


def of_duplicates() -> Iterator[str]:
    """What becomes of a run that finds its lock held and may not wait."""
    app = new_app(singleton_longest_wait=0)
    for name in ("skip", "fail", "wait", "join"):
        callable_ = partial(returns, name)
        for how, policy in ((f"on_conflict={name!r}", name), (f"callable for {name!r}", callable_)):
            task = new_task(app, name=how, on_conflict=policy)
            with held(task.lock("anvil")):
                result = task.delay("anvil")
            yield f"duplicate under {how}: {result.state}, {type(result.result).__name__}"


def returns(name: str, conflict: Any) -> str:
    """An ``on_conflict`` that says the same of each conflict."""
    return name


def of_signals() -> Iterator[str]:
    """Which signal is sent for what."""
    heard: list[str] = []

    def hear(signal: Any, event: Any, **_: Any) -> None:
        outcome = f", outcome={event.outcome!r}" if event.outcome else ""
        heard.append(f"signal {signal.name} with at={event.at!r}{outcome}")

    names = "lock_acquired", "lock_refused", "lock_released", "lease_lost"
    for name in names:
        getattr(celery_singleton_lock, name).connect(hear)
    app = new_app(
        singleton_store_url="support.releases.shared_store.SharedStore://",
        singleton_longest_wait=0.01,
    )
    policies = "skip", "fail", "wait", "join"
    tasks = [new_task(app, name=policy, on_conflict=policy) for policy in policies]
    published = new_task(app, name="published", lock_scope="one_in_total")
    for task in tasks:
        with held(task.lock("anvil")):
            task.delay("anvil")
        task.delay("anvil")
    with settings(app, task_always_eager=False), held(published.lock("anvil")):
        published.delay("anvil")
    with tasks[0].lock("anvil"):
        lose(tasks[0].lock("anvil"))
    for name in names:
        getattr(celery_singleton_lock, name).disconnect(hear)
    yield from heard


def of_commands() -> Iterator[str]:
    """The verbs of ``celery singleton``, with their arguments, options and defaults."""
    (found,) = entry_points(group="celery.commands", name="singleton")
    group = found.load()
    for name, verb in group.commands.items():
        command = f"celery singleton {name}"
        needed = [param for param in verb.params if param.required]
        arguments = [param for param in needed if isinstance(param, click.Argument)]
        yield command
        yield " ".join([command, *(argument.human_readable_name for argument in arguments)])
        words = ["1"] * len(arguments)
        unsaid = verb.make_context(name, [*words]).params
        for typed in TYPED.get(name, ()):
            with suppress(click.UsageError):
                said = verb.make_context(name, [*words, typed]).params
                changed = [said[param] for param in said if said[param] != unsaid[param]]
                yield f"{command} {typed}: {changed}"
        for option in verb.params:
            if not isinstance(option, click.Option):
                continue
            for spelling in option.opts:
                is_long = spelling.startswith("--")
                yield f"{command} {spelling}{'' if option.is_flag else '=' if is_long else ' …'}"
            yield f"{command} without {option.opts[-1]}: {unsaid[option.name]!r}"
            for choice in getattr(option.type, "choices", ()):
                yield f"{command} {option.opts[-1]}={choice}"


def of_answers() -> Iterator[str]:
    """What ``celery singleton`` writes for programs, and its exit codes."""
    (found,) = entry_points(group="celery.commands", name="singleton")
    app = new_app(
        singleton_store_url="support.releases.shared_store.SharedStore://", task_always_eager=False
    )
    nobody = SimpleNamespace(_request=lambda *_, **__: {})
    app.control = SimpleNamespace(inspect=lambda *_, **__: nobody)
    task = new_task(app)

    def say(*words: str) -> tuple[int, str]:
        context = CLIContext(app, no_color=True, workdir=None)
        answer = CliRunner().invoke(found.load(), words, obj=context)
        return answer.exit_code, answer.output

    with held(task.lock("anvil")) as holder:
        name = task.lock("anvil").key
        for verb in (["list"], ["holder", "buy", '--args=["anvil"]'], ["why", holder.task_id]):
            code, output = say(*verb, "--json")
            yield f"answer of {verb[0]} if there is one, exit code: {code}"
            yield from _of_json(f"answer of {verb[0]} --json", json.loads(output))
        say("pause", name)
        code, output = say("list", "--json")
        yield from _of_json("answer of list --json", json.loads(output))
        yield f"answer of resume if it was paused, exit code: {say('resume', name)[0]}"
        # By force: whoever holds it renews it, which later releases see.
        code, _ = say("release", name, "--yes", "--force")
        yield f"answer of release if it was held, exit code: {code}"
    if RELEASE.has_limits:
        limited = new_task(app, name="export", lock_limit=3)
        with held(limited.lock("anvil"), seats=2):
            _, output = say("holder", "export", '--args=["anvil"]', "--json")
            found_seats = json.loads(output)
            yield from _of_json("answer of holder --json with seats", found_seats)
            yield from _of_json(
                "answer of holder --json with seats.holders", found_seats["holders"]
            )
            words = "release", limited.lock("anvil").key, "--yes", "--force"
            yield f"answer of release if no seat is named, exit code: {say(*words)[0]}"
            code, _ = say(*words, "--holder", found_seats["holders"][0]["task_id"])
            yield f"answer of release --holder, exit code: {code}"
    if RELEASE.has_task_pauses:
        yield f"answer of pause for a task, exit code: {say('pause', 'buy')[0]}"
        yield from _of_json(
            "answer of list --json for a task", json.loads(say("list", "--json")[1])
        )
        paused = json.loads(say("doctor", "--json")[1])["paused_tasks"]
        yield from _of_json("answer of doctor --json.paused_tasks", paused)
        yield f"answer of resume for a task, exit code: {say('resume', 'buy')[0]}"
    code, output = say("doctor", "--json")
    yield f"answer of doctor if it finds anything, exit code: {code}"
    yield from _of_json("answer of doctor --json", json.loads(output))
    free = ["holder", "buy", '--args=["anvil"]'], ["why", "1"], ["release", name], ["resume", name]
    for verb in free:
        yield f"answer of {verb[0]} if there is none, exit code: {say(*verb)[0]}"
    yield f"answer to wrong usage, exit code: {say('list', '--wrong')[0]}"
    with store_away(app):
        yield f"answer if the store is away, exit code: {say('list')[0]}"


def _of_json(head: str, found: Any) -> Iterator[str]:
    if isinstance(found, list):
        found, head = found[0], f"{head} [0]"
    for name, value in found.items():
        yield f"{head}.{name}"
        if isinstance(value, dict) and name != "versions":
            yield from _of_json(f"{head}.{name}", value)


def of_logs() -> Iterator[str]:
    """The names of loggers, and the fields of log records."""
    records: list[logging.LogRecord] = []
    logger = logging.getLogger("celery_singleton_lock")
    handler = logging.Handler()
    handler.emit = records.append  # type: ignore[method-assign]
    logger.addHandler(handler)
    logger.setLevel(logging.DEBUG)
    app = new_app()
    skipped, waiting = new_task(app), new_task(app, name="sell", on_conflict="wait")
    with held(skipped.lock("anvil")):
        skipped.delay("anvil")
    with _held_for_a_moment(waiting.lock("anvil")):
        waiting.delay("anvil")
    logger.removeHandler(handler)
    own = vars(logging.makeLogRecord({})).keys() | {"message", "asctime", "taskName"}
    for record in records:
        for field in vars(record).keys() - own:
            yield f"log records have the field {field}"


@contextmanager
def _held_for_a_moment(taken: Any) -> Iterator[None]:
    begun = Event()

    def hold() -> None:
        with taken:
            begun.set()
            time.sleep(0.1)

    thread = Thread(target=hold)
    thread.start()
    begun.wait()
    yield
    thread.join()


def of_metrics() -> Iterator[str]:
    """The metrics for Prometheus, with their labels."""
    from prometheus_client import REGISTRY

    from celery_singleton_lock import LockEvent, prometheus, signals

    app = new_app()
    prometheus.count_locks()
    prometheus.watch_locks(app)
    for outcome, at in (("skip", "start"), ("skip", "publish")):
        event = LockEvent("buy", "1", "key", outcome=outcome, at=at, waited=1.0, requeues=1)
        for name in ("lock_acquired", "lock_refused", "lock_released", "lease_lost"):
            getattr(signals, name).send(sender=None, event=event)
    with lock(app, "inventory"):
        for family in REGISTRY.collect():
            for sample in family.samples:
                if sample.name.startswith("celery_singleton") and "created" not in sample.name:
                    yield f"metric {sample.name}{{{', '.join(sorted(sample.labels))}}}"


def of_attributes() -> Iterator[str]:
    """What locks and errors have that their classes do not show."""
    package, app = celery_singleton_lock, new_app()
    for instance in (
        lock(app, "inventory"),
        package.LockHeldError("held"),
        package.KeyDerivationError("buy", "sku", "is wrong"),
        package.StoreError("away"),
    ):
        for name in vars(instance):
            if not name.startswith("_"):
                yield f"attribute {type(instance).__name__}.{name}"


def of_pytest() -> Iterator[str]:
    """The fixtures and markers of the plug-in for pytest."""
    (found,) = entry_points(group="pytest11", name="celery_singleton_lock")
    plugin = found.load()
    yield f"pytest -p {found.name}"
    for name, value in vars(plugin).items():
        # The latter is how pytest marks them before 8.4.
        if type(value).__name__ == "FixtureFunctionDefinition" or hasattr(
            value, "_pytestfixturefunction"
        ):
            yield f"pytest fixture {name}"
    lines: list[str] = []
    plugin.pytest_configure(SimpleNamespace(addinivalue_line=lambda _, line: lines.append(line)))
    for line in lines:
        yield f"pytest marker {line.partition(':')[0]}"


def of_django() -> Iterator[str]:
    """The ids of the system checks, which a project can silence."""
    from celery_singleton_lock import apps

    for message in apps.check_options():
        yield f"manage.py check without a Celery app: {message.id}"
    app = Celery("shop", broker="memory://")
    app.conf.singleton_store_url = "memory://"
    app.task(base=SingletonTask, name="buy", lock_ttl="soon", shared=False)(sku_of)
    for message in apps.check_options():
        yield f"manage.py check with a wrong lock option: {message.id}"
    app.set_default()


def _shown(value: Any) -> str:
    return value.__name__ if callable(value) else repr(value)


#: How their lines begin → who tells them. The first needs a process without a Celery app.
TELLERS = {
    "manage.py check": of_django,
    "task option": of_options,
    "setting": of_settings,
    "seconds until": of_waiting,
    "duplicate": of_duplicates,
    "signal": of_signals,
    "celery singleton": of_commands,
    "answer": of_answers,
    "log records": of_logs,
    "metric": of_metrics,
    "attribute": of_attributes,
    "pytest": of_pytest,
}
