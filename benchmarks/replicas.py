"""A lock that a replica confirms, beside one that it does not; on servers of its own."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial

from redis_server import RedisServer

from . import ours
from .clocks import seconds
from .effort import Effort, in_turn
from .pairs import PINGS, both
from .report import Section, Table, ratios, spread

#: Row → what its address adds.
WAYS = {"not confirmed": "", "confirmed by 1 replica": "?confirm=1"}


def measure(effort: Effort) -> Section:
    """Both ways side by side."""
    with ExitStack() as stack:
        primary = stack.enter_context(RedisServer())
        client = stack.enter_context(primary.client())
        stack.enter_context(RedisServer("--replicaof", "127.0.0.1", str(primary.port)))
        assert client.wait(1, 10_000) == 1, "the replica is not there"
        actions = {PINGS: partial(both, client.ping, client.ping)}
        for name, options in WAYS.items():
            verbs = stack.enter_context(ours.store(primary.url() + options))
            actions[name] = partial(both, *verbs)
        times = _times(actions, effort)
    rows = {name: [ratios(taken, times[PINGS]), spread(taken)] for name, taken in times.items()}
    title = "Acquiring and releasing a lock, with a replica"
    return Section([Table(title, ("x two PINGs", "µs"), rows)], [])


def _times(actions: Mapping[str, Callable[[], object]], effort: Effort) -> dict[str, list[float]]:
    times = defaultdict(list)
    for name in in_turn("replicas", list(actions), effort.rounds):
        times[name].append(seconds(actions[name], effort.pairs) / effort.pairs * 1e6)
    return {name: times[name][1:] for name in actions}
