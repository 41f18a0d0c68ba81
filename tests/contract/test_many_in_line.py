"""A lock that goes through fifty hands: in which order, and what that costs."""

from __future__ import annotations

import os
from collections import Counter
from contextlib import closing
from itertools import pairwise
from typing import NamedTuple

import pytest

from celery_singleton_lock.locking.store_lease import StoreLease
from celery_singleton_lock.locking.stores import store_from_url
from celery_singleton_lock.locking.stores.base import Claimant, LockRequest
from redis_server import RedisServer
from support.contract import queuer
from support.started.wiretap import wiretap
from support.waiting import wait_until

KEY = "singleton:{7}:1:report:42"
LINE = "singleton:{7}:line:1:report:42"
PROCESSES, HOLD = 50, 0.01


def commands(words):
    return Counter(words.split())


# Of one hand-off. To be refused, and to get a number, a place, and the count of those let in:
JOIN = commands(
    "evalsha hmget exists hmget exists zscore zscore pttl time get set zadd pexpire zrange exists"
)
SLEEP = commands("blpop")
# The lock is its by then, unless a pause has begun; it has its fencing token:
TAKE = commands("evalsha exists hmget exists hmget time hset hset pexpire")
# The heads of those who are awake and of those in their queue; the lock is handed to the first,
# which leaves the line, unless an operator has paused it:
RELEASE = commands(
    "evalsha hmget hmget zrange get zrange exists time hset pexpire zrem del lpush pexpire"
)
# The release also looks whether the next three doze. There are none behind the last one.
ROUSE, NONE_TO_ROUSE = commands("zrange mget"), commands("mget")
# Of the last one: nobody is in line.
RELEASE_FOR_GOOD = commands("evalsha hmget hmget zrange zrange del")
# By the first who joins: the release of the lock concerns others from then on.
NOTE = commands("hset")
# Of one that still waits after two thirds of a second: it stands in line anew, where it stood.
SHOW = commands(
    "evalsha hmget exists hmget exists zscore get get pttl time get zrem zrem del set zadd "
    "pexpire zrange exists"
)


class Observed(NamedTuple):
    """What fifty processes did, and what the server heard of them."""

    turns: list[queuer.Turn]
    round_trips: Counter[str]
    commands: Counter[str]


def calls(client):
    """The commands that the server has run, those inside scripts included, without the test's."""
    rows = {name.removeprefix("cmdstat_"): row for name, row in client.info("commandstats").items()}
    return Counter({name: rows[name]["calls"] for name in rows.keys() - {"echo", "info", "zcard"}})


def times(called, count):
    return Counter({name: calls * count for name, calls in called.items()})


@pytest.fixture(scope="module")
def observed():
    """Fifty processes that came while the lock was held, and then had it for 10 ms each."""
    with RedisServer() as server, closing(store_from_url(server.url(), "the test")) as store:
        store.check("singleton:{7}:1:check:1")  # brings the scripts there
        first = StoreLease(
            store,
            LockRequest(KEY, "first", queuer.TTL, Claimant("first", "here", os.getpid())),
        )
        first.acquire()
        with (
            queuer.queuers(f"{server.url()}?socket_timeout=20", KEY, PROCESSES, HOLD) as processes,
            wiretap(server) as tap,
        ):
            before = calls(tap.client)
            queuer.let_come(processes)
            wait_until(lambda: tap.client.zcard(LINE) == PROCESSES, "all stand in line")
            first.release()
            turns = queuer.turns(processes)
            called = calls(tap.client) - before
    round_trips = Counter(command.words[0].lower() for command in tap.without_renewals())
    return Observed(turns, round_trips, called)


def test_waiters_get_the_lock_in_fifo_order(observed):
    numbers = [turn.number for turn in observed.turns]

    assert len(set(numbers)) == PROCESSES
    assert numbers == sorted(numbers)


def test_holders_never_overlap_and_fencing_tokens_grow_in_the_order_of_the_line(observed):
    assert [pair for pair in pairwise(observed.turns) if pair[1].began < pair[0].ended] == []
    tokens = [turn.fencing_token for turn in observed.turns]
    assert tokens == sorted(set(tokens))


def test_a_hand_off_costs_four_round_trips(observed):
    # Given how often somebody had to wait for longer than a place lives without a sign
    shows = sum(turn.waits - 1 for turn in observed.turns)

    # To join the line, to sleep, to take the lock and to give it back; and the first holder's
    asked = {"evalsha": 3 * PROCESSES + shows + 1, "blpop": PROCESSES + shows}
    assert observed.round_trips == asked


def test_a_hand_off_costs_about_forty_commands_inside_the_server(observed):
    shows = sum(turn.waits - 1 for turn in observed.turns)
    hand_off = JOIN + SLEEP + TAKE + RELEASE + ROUSE

    expected = times(hand_off, PROCESSES) + NOTE + RELEASE_FOR_GOOD + times(SLEEP + SHOW, shows)
    assert observed.commands == expected - NONE_TO_ROUSE
    assert hand_off.total() == 41
