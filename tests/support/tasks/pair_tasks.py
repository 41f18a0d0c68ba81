"""A task for each pair of features, and what its bodies write down; see worker/test_pairs.py."""

from __future__ import annotations

import json
import math
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import combinations, permutations
from typing import Any, NamedTuple

from celery import Celery
from celery.exceptions import Retry
from celery.signals import before_task_publish, task_received
from celery.worker.control import inspect_command

from celery_singleton_lock import LeaseLostError, SingletonTask
from celery_singleton_lock.features.join import JOIN_GRACE
from celery_singleton_lock.signals import lock_refused
from celery_singleton_lock.worker.received import received
from support.apps import worker_app
from support.apps.worker_app import _client, _gate, _wait_at_gate
from support.tasks.history import KEPT_FOR

#: So many starts in so many seconds; a back-off; a minimum hold.
STARTS, PERIOD, BACK_OFF, HOLD = 2, 0.4, 0.5, 0.25
#: Under "headers", the tenant of all calls, and that of one call that must not meet them.
TENANT, STRANGER = "acme", "globex"
RATE = f"{STARTS}/{PERIOD}s"

#: A feature → the options that it needs. Bodies, callers or an operator do the rest.
FEATURES: dict[str, dict[str, Any]] = {
    "limit": {"lock_limit": 2},
    "rate": {"lock_rate": RATE},
    "back-off": {},
    "pause": {},
    "override": {"lock_limit": 2},  # the starts of a task without a limit or a rate are not counted
    "debounce": {"lock_debounce": 0.3},
    "rerun": {"on_conflict": "rerun"},
    "join": {"on_conflict": "join"},
    "interrupt": {"on_conflict": "interrupt"},
    "workflow": {"lock_scope": "workflow"},
    "one_running": {"lock_scope": "one_running"},
    "one_queued": {"lock_scope": "one_queued_one_running"},
    "one_in_total": {"lock_scope": "one_in_total"},
    "minimum hold": {"lock_min_hold_from_start": HOLD},
    "retry": {},
    "replace": {},
    "backlog": {},
    "revoke": {},
    "priority": {"lock_order": "priority"},
    "headers": {"lock_headers": "tenant"},
    "async lock": {},
    "window": {"lock_duplicate_window": 3600},
    "key": {"lock_idempotency_key": "part"},
}
NEWEST_WINS = {"debounce", "rerun", "interrupt"}
#: With these, one run does the work of several calls.
MERGING = {*NEWEST_WINS, "join", "one_queued", "one_in_total", "key"}
#: The features in a row cannot be combined with the feature in front.
REFUSED = {
    "limit": MERGING,
    "override": MERGING,
    "rate": {*MERGING, "minimum hold"},
    "debounce": {"rerun", "join"},
    "one_queued": {*NEWEST_WINS, "join"},
    "one_in_total": NEWEST_WINS,
    "interrupt": {"minimum hold"},
    "priority": MERGING - {"join"},
    "window": {*MERGING, "limit", "override", "rate", "workflow", "minimum hold"}
    - {"one_in_total", "key"},
}
REFUSED["key"] = REFUSED["window"]


class Pair(tuple):
    """Two features, or three. If they are values of one option, two tasks share a lock."""

    @property
    def name(self) -> str:
        """Of its row, and of its lock."""
        return "+".join(self).replace(" ", "_")

    @property
    def is_refused(self) -> bool:
        """Whether its task cannot be bound."""
        return any(one in REFUSED.get(other, ()) for one, other in permutations(self, 2))

    @property
    def tasks(self) -> list[tuple[str, ...]]:
        """The features of each of its tasks."""
        options = [option for feature in self for option in FEATURES[feature].items()]
        is_split = len(set(options)) > len(dict(options))
        return [(feature,) for feature in self] if is_split else [tuple(self)]

    def task_name(self, features: tuple[str, ...]) -> str:
        """The name of one of its tasks."""
        return f"pair.{self.name}.{self.tasks.index(features)}"


PAIRS = [Pair(pair) for pair in combinations(FEATURES, 2)]
#: With two tasks, it matters which of them has the lock first.
PAIRS += [Pair(reversed(pair)) for pair in PAIRS if len(pair.tasks) == 2]
#: Any three that one task can have. "one_running" is the default, so the pairs have it already.
TRIPLES = [
    triple
    for triple in map(Pair, combinations(FEATURES, 3))
    if len(triple.tasks) == 1 and not triple.is_refused and "one_running" not in triple
]


class Body(NamedTuple):
    """One execution of a body. Times are seconds since the epoch, as fencing tokens are.

    Attributes:
        call: The task id of the call that it belongs to.
        part: "first", "replacement" or "step".
        granted: When it got its lock. It started a moment later.
        backed_off: When it called ``back_off()``, and when that returned.
    """

    call: str
    part: str
    granted: float
    start: float
    end: float = math.inf
    was_interrupted: bool = False
    was_retried: bool = False
    backed_off: tuple[float, float] | None = None


def define(app: Celery, pair: Pair) -> list[Any]:
    """Give an app the tasks of a pair. Raises ``ConfigurationError`` if the pair is refused."""
    common = {"base": SingletonTask, "bind": True, "shared": False, "lazy": False, "lock_args": ()}
    common |= {"lock_name": pair.name, "acks_late": True, "reject_on_worker_lost": True}
    tasks = []
    for features in pair.tasks:
        options = {name: value for item in features for name, value in FEATURES[item].items()}
        if "lock_debounce" not in options:
            options.setdefault("on_conflict", "wait")
        if "lock_rate" in options:
            options.setdefault("lock_limit", 1)
        name = pair.task_name(features)
        tasks.append(app.task(name=name, features=features, **common, **options)(work))
        shared = options.keys() & {"lock_limit", "lock_rate", "lock_headers", "lock_order"}
        terms = {name: options[name] for name in shared}
        step = {"name": f"{name}.step", "features": features, "on_conflict": "wait"}
        app.task(**step, **common, **terms)(work)
    return tasks


def work(self, part="first"):
    """Waits at the gate of its lock, and then does what its features say."""
    if self.request.headers.get("tenant") == STRANGER:
        return STRANGER
    does = {*self.features} if part != "replacement" else set()
    with _recorded(self, part) as ending:
        try:
            _wait_at_gate(self.lock_name)
        except LeaseLostError:
            ending["was_interrupted"] = True
            if not does & {
                "retry",
                "replace",
                "workflow",
            }:  # these go on as if they had not noticed
                raise
        if "retry" in does and not self.request.retries:
            ending["was_retried"] = True
            # A step need not wait for the attempt before it, so as with a plain task, a retry that
            # is over at once may have its SUCCESS overwritten by RETRY.
            raise self.retry(countdown=0.5 if "workflow" in does else 0.05)
        if "back-off" in does and _is_first(self, part):
            began = time.time()
            with suppress(Retry):
                self.back_off(BACK_OFF)
            ending.update(was_retried=True, backed_off=(began, time.time()))
            raise Retry
    if "workflow" in does and part == "first":  # its steps want the lock that it holds
        for _ in range(2):
            self.app.tasks[f"{self.name}.step"].delay("step")
    if "replace" in does and part == "first":
        if {"join", "workflow"} <= does:  # a step, later than joined calls wait for a free lock
            step = self.app.tasks[f"{self.name}.step"].si("replacement")
            return self.replace(step.set(countdown=2 * JOIN_GRACE))
        return self.replace(self.si("replacement"))
    return self.request.root_id


def _is_first(self: Any, part: str) -> bool:
    return bool(_client(os.getpid()).set(f"pair:{self.lock_name}:{part}", 1, KEPT_FOR, nx=True))


@contextmanager
def _recorded(self: Any, part: str) -> Iterator[dict[str, Any]]:
    request, ending = self.request, {}
    body = Body(request.root_id, part, self.lease.fencing_token / 1e6, time.time())
    try:
        try:
            _write(self.lock_name, body)
            yield ending
        finally:
            _write(self.lock_name, body._replace(end=time.time(), **ending))
    except LeaseLostError:  # an interrupt can come in the middle of a write
        _client.cache_clear()
        _write(self.lock_name, body._replace(end=time.time(), **ending | {"was_interrupted": True}))
        raise


def _write(name: str, body: Body) -> None:
    _client(os.getpid()).hset(f"pair:{name}", f"{body.granted} {body.call}", json.dumps(body))
    _client(os.getpid()).expire(f"pair:{name}", KEPT_FOR)


def bodies(pair: Pair) -> list[Body]:
    """All of a pair so far, in the order in which they got their locks."""
    found = (Body(*json.loads(body)) for body in _client(os.getpid()).hvals(f"pair:{pair.name}"))
    return sorted(found, key=lambda body: body.granted)


def forget(pair: Pair) -> None:
    """Close its gate and drop its bodies, because xdist may bring a process back to the table."""
    parts = (f"pair:{pair.name}:{part}" for part in ("first", "replacement", "step"))
    _client(os.getpid()).delete(_gate(pair.name), f"pair:{pair.name}", *parts)


def was(what: str, task_id: str) -> bool:
    """Whether a worker has "received" this call, or it was "refused" its lock."""
    return bool(_client(os.getpid()).exists(f"pair:{what}:{task_id}"))


@inspect_command()
def is_in_pool(state, task_id):
    """Whether this worker has passed a call to its pool, which has not given it back yet."""
    request = received(task_id)
    return bool(request and request.is_in_pool and not request.has_left_pool)


def _note(request: Any = None, event: Any = None, **_: Any) -> None:
    key = f"pair:received:{request.id}" if request else f"pair:refused:{event.task_id}"
    _client(os.getpid()).set(key, 1, KEPT_FOR)


def _pass_tenant_on(headers: Any, **_: Any) -> None:
    """As a library does it, after ``apply_async``."""
    headers.setdefault("tenant", TENANT)


for _features in worker_app.app.conf.get("pairs", ()):
    define(worker_app.app, Pair(_features))
    before_task_publish.connect(_pass_tenant_on)
    task_received.connect(_note)
    lock_refused.connect(_note)
