"""Locks in Redis, 6.2 or newer.

These are all keys that are ever written. ``{23}`` is the lock's bucket, one of 64. It is also the
cluster hash tag, which keeps all keys of one script in one slot.

===================================== ====== ========================= ======================
key                                   type   content                   lives
===================================== ====== ========================= ======================
``singleton:{23}:1:shop.buy:0d5f…``   hash   the lock: owner token,    held: one ttl from the
                                             task id, worker, pid,     last renewal; handed
                                             call, since_us, fencing   over: 2 s; kept after
                                             token, hold_ms. heir:     its release: as long as
                                             the owner token that it   asked
                                             was handed to. others: 1
                                             if its release concerns
                                             other runs. rouses: see
                                             dozing.lua
``singleton:{23}:line:1:shop.buy:…``  zset   the runs that wait awake, 27 s from the last
                                             or held back by a worker: question of one of them
                                             owner token or process →
                                             when the run came, in µs
``…:line:…:queue``                    zset   the same, for runs that   10 s from the last
                                             wait in their queue       question of one of them
``…:line:…:served``                   string how many runs were let    10 min from its last
                                             in: see line.lua          change
``…:line:…:<owner token>``            string one place, as JSON        until the place lapses
``…:line:…:roll-call``                string see rousing.lua           4 s
``…:line:…:paused``                   string who has paused the lock,  as long as the pause
                                             as JSON
``…:line:1:shop.buy:*:paused``        string the same, for all locks   as long as the pause
                                             of that name
``…:line:…:seat…``                    any    the seats of a lock with  as long as the seat, or
                                             a limit: see seats.lua    as the last seat
``…:line:…:<owner token>:wake``       list   wakes a waiting run       2 s, or until it is read
``singleton:calls:<process>``         list   tells a process which of  2 s, or until it is read
                                             its runs has got a lock;
                                             with shards, there is
                                             one for each bucket
``singleton:{23}:newest:1:shop.buy…`` hash   "rerun": task name → the  1 h from the last run
                                             newest of its runs
``singleton:{23}:burst:1:shop.buy:…:  hash   "debounce": the newest    1 h from when that
<task name>``                                delayed call              call is due
``singleton:{23}:queued:1:shop.buy…`` hash   a reservation; its fields until its run starts, or
                                             are those of a lock       as long as asked
``singleton:{23}:instead:1:shop.buy:  hash   which run ran in place of 10 min
…:<task id>``                                that task id; its fields
                                             are those of a lock
``singleton:{23}:first:1:shop.buy:…:  hash   a reservation: the call   until its run starts, or
<digest of the call>``                       that waits in a pause for as long as asked
                                             all equal ones
``singleton:{23}:done:<message>``     string a mark: the run of that   about as long as the
                                             message has succeeded     broker may redeliver it
``singleton:{23}:starts:<message>``   zset   owner tokens of a run     1 day from the last start
                                             that may kill its worker
``singleton:{23}:fencing``            hash   the bucket: its last      for ever
                                             fencing token; epoch:
                                             when it began; protocol
===================================== ====== ========================= ======================
"""

from __future__ import annotations

import json
import re
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import lru_cache, partial
from typing import Any, TypeVar

import redis
from redis.backoff import NoBackoff
from redis.exceptions import AuthenticationError, RedisError, ResponseError
from redis.retry import Retry

from ...errors import ConfigurationError, Holder, StoreError
from ..keys import beside, lock_told_by
from .base import (
    ALL_REPLICAS,
    ANNOUNCED_WITHIN,
    DUE_FOR,
    FOLLOW_UP_FOR,
    HANDED_OVER_FOR,
    MOST_PASSES,
    MOST_PASSES_IN_ALL,
    NEWEST_LIVES,
    PLACE_LIVES,
    SERVED_LIVES,
    Acquisition,
    Attempt,
    Claim,
    Claimant,
    Doze,
    LockRequest,
    LockStatus,
    Mark,
    Parked,
    Place,
    Reservation,
    Seat,
    Waiter,
    limit_in,
)
from .client.cluster import ClusterRoute, refusal_of_cluster
from .client.connections import (
    UNFIT,
    Connections,
    NotConfirmedError,
    NotConnectedError,
    Route,
    ScriptCall,
    UnfitServerError,
    as_fields,
)
from .client.resp import Value
from .client.sentinel import PrimaryBySentinel
from .client.url_hints import advice_on, check_tls
from .client.urls import CLUSTER, SENTINEL, RedisAddress, read_url
from .operations import Operation, RunsOperations
from .replies import (
    acquisition_in,
    doze_in,
    reservation_in,
    shown_holder_in,
    status_in,
    waiters_in,
)
from .scripts import Order, Script, load_script, script_of

#: Version of what the scripts leave in Redis. A new release raises it if the scripts of the old one
#: would misread its locks. Workers of the old release may go on until the deploy has replaced them.
PROTOCOL = 1

#: Seconds until a command, or a connection attempt, counts as not answered. This is well below a
#: third of the default ttl, so a failed renewal can be repeated in time.
COMMAND_TIMEOUT = 2.0

#: Seconds that each Sentinel has to answer. It can be short, because there are others to ask.
SENTINEL_TIMEOUT = 0.5

#: Seconds that earlier releases keep a line after each question.
OLD_LINE_LIVES = 10.0
#: Seconds that a waiting process dozes: after a report, and if nothing has changed since. A lock
#: with the default ttl always outlives the longer time. See dozing.lua.
FIRST_DOZE, LONGEST_DOZE = OLD_LINE_LIVES - PLACE_LIVES, 15.0
#: Seconds that a line is kept after the last question. So much is left after any doze that a script
#: can tell whether an earlier release has set the expiry since.
LINE_LIVES = LONGEST_DOZE + PLACE_LIVES + OLD_LINE_LIVES
#: How many places at the front of a line watch for the lock's expiry: as a rule, and at most.
WATCHERS, MOST_WATCHERS = 3, 50

#: How many places a script looks at in one go. That takes Redis about 1 ms at most.
SWEPT = 200

#: A listing looks at so many keys of the database in one step, and sends so many questions at once.
#: Between two steps, Redis can serve other clients.
LISTED = 1000
ASKED_AT_ONCE = 50

_LINE = {
    "IS_CONFIRMED": 0,
    "MOST_PASSES": MOST_PASSES,
    "MOST_PASSES_IN_ALL": MOST_PASSES_IN_ALL,
    "HANDED_OVER_MS": round(HANDED_OVER_FOR * 1000),
    "FOLLOW_UP_MS": round(FOLLOW_UP_FOR * 1000),
    "LINE_LIVES_MS": round(LINE_LIVES * 1000),
    "SERVED_LIVES_MS": round(SERVED_LIVES * 1000),
    "SWEPT": SWEPT,
    "ANNOUNCED_MS": round(ANNOUNCED_WITHIN * 1000),
    "OLD_LINE_LIVES_MS": round(OLD_LINE_LIVES * 1000),
    "QUEUE_LIVES_MS": round(OLD_LINE_LIVES * 1000),  # no run dozes in its queue
    "DOZE_MS": round(FIRST_DOZE * 1000),
    "LONGEST_DOZE_MS": round(LONGEST_DOZE * 1000),
    "WATCHERS": WATCHERS,
    "MOST_WATCHERS": MOST_WATCHERS,
}
#: The files with the functions that read a lock's line; and with those that pass a lock on, too.
_READING = ("clock", "kept", "limit", "paused", "rousing", "line")
_PASSING = (*_READING, "succession", ("seats", "guard", "choose_seat"))
ACQUIRE = load_script("acquire_free", "trace", "same_call", *_PASSING, "acquire", **_LINE)
RENEW = load_script("trace", "renew", IS_CONFIRMED=0)
RENEW_SEAT = load_script("trace", *_PASSING, "renew_seat", **_LINE)
RELEASE = load_script("release_alone", *_PASSING, "keep", "release", **_LINE)
HOLD = load_script("clock", "limit", ("seats",), "hold")
_REFUSING = ("trace", "clock", "kept", "same_call", "reserve_taken")
RESERVE = load_script(*_REFUSING, *_READING, ("seats",), "reserve", **_LINE)
AGREE = load_script("agree")
DECLINE = load_script(*_PASSING, "decline", **_LINE)
PARK = load_script("party", *_PASSING, "serve", "park", **_LINE)
_DOZING = ("limit", "paused", "rousing", "shown", "dozing")
PARK_AND_DOZE = load_script("party", *_DOZING, "park_dozing", *_PASSING, "serve", "park", **_LINE)
DOZE = load_script(*_DOZING, "doze", **_LINE)
DOZE_ON = load_script("doze_on", **_LINE)
ROUSE = load_script("rousing", "rouse", **_LINE)
PAUSE = load_script("clock", "rousing", "pause", **_LINE)
RESUME = load_script(*_PASSING, "serve", "resume", **_LINE)
FORCE_RELEASE = load_script(*_PASSING, "force_release", **_LINE)
STATUS = load_script("clock", "limit", ("seats",), "paused", "shown", "status")
HOLDERS = load_script("clock", "limit", ("seats",), "shown", "holders")
PLACES = load_script("places")
CANCEL = load_script(*_PASSING, "keep", "cancel", **_LINE)
RESTORE = load_script("trace", *_PASSING, "restore", **_LINE)
#: Script → its variant for stores in which replicas have to confirm a lock.
_CONFIRMED = {
    each: each.with_constant("IS_CONFIRMED", 1)
    for each in (ACQUIRE, RENEW, RENEW_SEAT, RESERVE, RESTORE)
}
#: Digest of a script, and the names that a call gives → their order.
_ORDERS: dict[tuple[str, ...], Order] = {}

try:
    from redis.maint_notifications import MaintNotificationsConfig
except ImportError:  # redis-py before 7
    _NO_MAINTENANCE_NOTICES: dict[str, Any] = {}
else:
    # With these notices on, redis-py would not check whether a connection has an unread answer.
    _NO_MAINTENANCE_NOTICES = {
        "maint_notifications_config": MaintNotificationsConfig(enabled=False)
    }

#: Options of all connections: send each command only once, and return answers as text.
_AS_SENT_ONCE = {
    "decode_responses": True,
    "encoding": "utf-8",
    "retry": Retry(NoBackoff(), 0),
    "retry_on_timeout": False,
    "retry_on_error": [],
    **_NO_MAINTENANCE_NOTICES,
}

T = TypeVar("T")


class RedisStore(RunsOperations):
    """A store for a fleet: one Redis server, the one that Sentinel names, or a cluster.

    Each method takes one round trip, unless its docstring says otherwise. A command is sent once
    and waits :data:`COMMAND_TIMEOUT` seconds at most. redis-py's own retries are off, because only
    the caller knows whether asking again is safe and still in time.

    Args:
        address: Where Redis is. Time limits in the address replace :data:`COMMAND_TIMEOUT`.
    """

    is_shared_between_processes = True
    knows_limits = True
    knows_wildcards = True

    def __init__(self, address: RedisAddress) -> None:
        kwargs = dict(address.connection_kwargs)
        connection_class = kwargs.pop("connection_class", redis.Connection)
        if issubclass(connection_class, redis.Connection):
            kwargs.setdefault("socket_connect_timeout", COMMAND_TIMEOUT)
        kwargs.setdefault("socket_timeout", COMMAND_TIMEOUT)
        kwargs.update(_AS_SENT_ONCE)
        is_tls = issubclass(connection_class, redis.SSLConnection)
        check_tls(kwargs, is_tls)
        connection_class(**kwargs)  # raises for a misspelt option now, not at the first lock
        #: Seconds that a plain command may block. It has to end before the connection's time limit.
        self._longest_command: float = (kwargs["socket_timeout"] or COMMAND_TIMEOUT) / 2
        self._can_fail_over, self._is_cluster = bool(address.kind), address.kind == CLUSTER
        #: Whether all keys of a script have to lie in one slot; see :meth:`check`.
        self._has_slots = self._is_cluster
        self._confirmed_by = address.confirmed_by
        if self._confirmed_by is None:
            self._confirmed_by = 1 if address.kind else 0
        self._sentinels: PrimaryBySentinel | None = None
        self._connections = self._route(address, partial(connection_class, **kwargs))
        self._address = _shown(address, connection_class, kwargs)
        self._advice_on = partial(advice_on, connection_kwargs=kwargs, is_tls=is_tls)

    def _route(self, address: RedisAddress, new_connection: Callable[..., Any]) -> Route:
        """Make the connection pool for a cluster, a primary behind Sentinel, or a single server."""
        confirmed_by = self._confirmed_by or 0
        if address.kind == CLUSTER:
            return ClusterRoute(address.hosts, new_connection, confirmed_by)
        if address.kind == SENTINEL:
            to_primary = self._sentinels = PrimaryBySentinel(
                [_to_sentinel(address.sentinel_kwargs, *host) for host in address.hosts],
                address.master_name,
                new_connection,
            )
            return Connections(
                to_primary, confirmed_by=confirmed_by, on_unconfirmed=to_primary.doubt
            )
        return Connections(new_connection, confirmed_by=confirmed_by)

    @classmethod
    def from_url(cls, url: str) -> RedisStore:
        """The store at a URL; :mod:`.urls` lists the spellings.

        Options of redis-py go into the query: ``redis://host/0?socket_timeout=1``.

        Raises:
            ValueError, TypeError: The URL makes no sense. The message may quote parts of it.
        """
        try:
            return cls(read_url(url))
        except RedisError as error:
            raise ValueError(str(error)) from None

    def acquire(self, request: LockRequest) -> Acquisition:
        call = self._call(ACQUIRE, *_asked_in(request))
        answer, _ = self._ask(self._connections.run, call)
        return acquisition_in(answer, request)

    def await_turn(self, key: str, owner_token: str, seconds: float) -> None:
        """Block in BLPOP until the lock is handed to this owner, for ``seconds`` at most."""
        self._pop(_wake_list(key, owner_token), min(seconds, self._longest_command))

    def doze(self, key: str, owner_token: str, seconds: float) -> bool:
        """Sleep until the run is woken, or has to be alert. Two round trips for each doze."""
        until = time.monotonic() + seconds
        doze: Doze | None = None
        while (left := until - time.monotonic()) > 0:
            if doze and (further := self.doze_on(owner_token, {key: doze})):
                doze = doze._replace(seconds=further[key])
            elif answer := self._run(DOZE, key, own_token=owner_token, place_ms=_ms(PLACE_LIVES)):
                doze = doze_in(answer)
            else:
                break
            try:
                if self._pop(_wake_list(key, owner_token), min(left, doze.seconds)):
                    break
            except StoreError:
                break  # the run asks for its lock next, which may well work
        return doze is not None

    def doze_on(self, name: str, dozes: Mapping[str, Doze]) -> Mapping[str, float]:
        """One pipelined round trip to each server. A doze that was cut short is not repeated."""
        calls = []
        for key, (seconds, is_paused, holder) in dozes.items():
            named: dict[str, Value] = {
                "name": name,
                "place_ms": _ms(PLACE_LIVES),
                "known_us": round(holder.since * 1_000_000) if holder else 0,
                "was_paused": int(is_paused),
            }
            if seconds >= FIRST_DOZE:
                calls.append(self._by_name(DOZE_ON, key, named))
        granted = (answer.split(" ", 1) for answer in self._run_many(calls) if answer)
        return {key: int(ms) / 1000 for ms, key in granted}

    def rouse(self, key: str) -> None:
        self._run(ROUSE, key)

    def park(self, parked: Sequence[Parked]) -> Collection[str]:
        """Have the runs that a worker holds back wait in line. Returns the keys of paused locks.

        One pipelined round trip to each server. park.lua answers with the lock key if the lock is
        paused and the process has reported runs for it, else with 1.
        """
        answers = self._run_many([self._parking(PARK, each) for each in parked])
        return {answer for answer in answers if isinstance(answer, str)}

    def park_and_doze(self, parked: Sequence[Parked]) -> Mapping[str, Doze]:
        """One pipelined round trip to each server. Without a doze, park.lua gives the answer."""
        answers = self._run_many([self._parking(PARK_AND_DOZE, each) for each in parked])
        paused = {each: Doze(is_paused=True) for each in answers if isinstance(each, str)}
        return paused | {each[0]: doze_in(each) for each in answers if isinstance(each, list)}

    def _parking(self, script: Script, parked: Parked) -> ScriptCall:
        """The call of park.lua that puts one process's waiting runs in a lock's line."""
        # Numbers as strings: cjson would round them.
        runs = [{**each._asdict(), "number": str(each.number)} for each in parked.runs]
        named: dict[str, Value] = {
            "calls": self.box_of(parked.mailbox, parked.key),
            "party": parked.mailbox,
            "own_worker": parked.worker,
            "own_pid": parked.pid,
            "packed_runs": json.dumps(runs) if runs else "",  # "": leave the line
            "is_one_on_its_way": int(parked.is_one_on_its_way),
            "place_ms": _ms(PLACE_LIVES),
            "waiting": max(parked.in_all, len(runs)),
        }
        return self._by_name(script, parked.key, named)

    def await_call(self, box: str, seconds: float) -> tuple[str, str] | None:
        """Block in BLPOP on ``box`` until a lock is handed to a run that this process holds back.

        Returns the lock key and the run's owner token; ``None`` if no lock came in time.
        """
        popped = self._pop(box, seconds)
        if not popped:
            return None
        owner_token, _, key = popped[1].partition(" ")
        return key, owner_token

    def box_of(self, mailbox: str, key: str) -> str:
        """The Redis list in which the process ``mailbox`` learns which run has got this lock.

        One list serves all locks, so a process needs one thread and one connection to listen. With
        shards there is one for each hash tag, because all keys of a script must lie in one slot.
        """
        prefix_and_tag, _, _ = key.partition("}")
        prefix, _, _ = key.partition("{")
        return (
            f"{prefix_and_tag}}}:calls:{mailbox}" if self._has_slots else f"{prefix}calls:{mailbox}"
        )

    def _pop(self, name: str, seconds: float) -> Any:
        """BLPOP a list for ``seconds`` at most. Returns its name and the item, or ``None``."""
        if seconds > min(self._longest_command, ANNOUNCED_WITHIN):
            return self._ask(self._connections.await_item, name, seconds)
        timeout = max(0.002, seconds)  # 0 means for ever, and Redis 6.2 rounds 0.001 down to 0
        return self._ask(self._connections.command, "BLPOP", name, f"{timeout:.3f}")

    def server_of(self, key: str) -> str:
        return self._connections.server_of(key)

    def outlived(self, key: str, since: float) -> float | None:
        """Seconds since the lock's server restarted, if after the time ``since``; else ``None``.

        With Sentinel or a cluster, a restart gives 0.0: the server may have got its data from
        another one since. No round trip: the start time was read when the server was last
        connected.
        """
        seconds = self._connections.outlived(key, since)
        return 0.0 if seconds and self._can_fail_over else seconds

    def renew_many(self, claims: Sequence[Claim]) -> list[bool]:
        """Renew locks in one pipelined round trip. False for each that its owner no longer has."""
        if not claims:
            return []
        calls = [
            self._by_name(
                RENEW if limit_in(owner_token) == 1 else RENEW_SEAT,
                key,
                {"own_token": owner_token, "ttl_ms": _ms(ttl)},
            )
            for key, owner_token, ttl in claims
        ]

        def renew_all() -> list[bool]:
            return [_is_renewed(answer) for answer in self._connections.run_many(calls)]

        return self._ask(renew_all)

    def release(
        self,
        key: str,
        owner_token: str,
        at_least_for: float = 0.0,
        may_wait: bool = False,
        mark: Mark | None = None,
    ) -> bool:
        """Release the lock and leave its line. False if the lock was not this owner's any more."""
        # By position, as in _asked_in(). A later argument needs all those before it.
        line = beside(key, "line")
        keys = (key, line, mark.key) if mark else (key, line)
        args: tuple[str, ...] = (owner_token,)
        if mark or at_least_for or may_wait:
            mark_ms = _ms(mark.seconds) if mark else "0"
            is_marked = "1" if mark and mark.is_needed else "0"
            args += mark_ms, is_marked
        if at_least_for or may_wait:
            args += _ms_or_0(at_least_for), "1" if may_wait else "0"
        call = self._call(RELEASE, len(keys), keys + args)
        is_ours, is_asked_twice = self._ask(self._connections.run, call)
        # If the call was sent twice, the first one may have released the lock, but its answer was
        # lost. Then the second one finds the lock gone.
        return bool(is_ours or is_asked_twice)

    def run_operation(self, operation: Operation, key: str, **args: Value) -> Any:
        script = script_of(operation.lua)
        return self._run(script, key, **{script.keys[0]: key}, **args)

    def decline(self, key: str, owner_token: str) -> bool:
        """Pass on a lock that was handed to this owner and is not taken yet; else return False."""
        return bool(self._run(DECLINE, key, own_token=owner_token))

    def hold(self, key: str, owner_token: str, seconds: float) -> bool:
        """Have the lock kept for a retry, ``seconds`` from its release. False if it was lost."""
        hold_ms = _ms_or_0(seconds)
        return bool(self._run(HOLD, key, own_token=owner_token, hold_ms=hold_ms))

    def reserve(self, key: str, claimant: Claimant, seconds: float) -> Reservation:
        """Reserve a free lock for a run that is about to be published, for ``seconds``.

        The header of reserve.lua lists the fields of the answer.
        """
        task_id, worker, pid, call = claimant
        named: dict[str, Value] = {
            "own_task_id": task_id,
            "own_worker": worker,
            "own_pid": f"{pid:d}",
            "own_call": call,
            "keep_ms": _ms(seconds),
        }
        return reservation_in(
            self._ask(self._connections.run, self._by_name(RESERVE, key, named))[0]
        )

    def cancel(
        self, key: str, task_id: str, at_least_for: float = 0.0, place: Place | None = None
    ) -> bool:
        """Free a lock that is kept, or is to be kept, for this task id; False if there is none."""
        answer = self._run(
            CANCEL,
            key,
            own_task_id=task_id,
            at_least_ms=_ms_or_0(at_least_for),
            place_number=place.number if place else "",  # "": no place in line to leave
        )
        return bool(answer)

    def restore(
        self, key: str, owner_token: str, ttl: float, holder: Holder, epoch: str, server: str = ""
    ) -> str | None:
        """Put back a lock that Redis has lost although its run goes on.

        ``server`` is the one that last confirmed the lock. If another answers now, there was a
        failover or a restart. Returns the epoch, which identifies the store's data, or ``None`` if
        the lock was not put back.
        """
        server_now = self.server_of(key)
        try:
            return self._run(  # type: ignore[no-any-return]
                RESTORE,
                key,
                own_token=owner_token,
                ttl_ms=_ms(ttl),
                own_epoch=epoch,
                own_task_id=holder.task_id,
                own_worker=holder.worker,
                own_pid=holder.pid,
                own_since_us=round(holder.since * 1_000_000),
                own_fencing_token=holder.fencing_token,
                has_moved=int(bool(server and server_now and server != server_now)),
            )
        except StoreError as error:
            if _is_wrong_type(error.__cause__):
                return None
            raise

    def status(self, key: str) -> LockStatus:
        return status_in(key, self._run(STATUS, key, most=SWEPT))

    def seats(self, keys: Sequence[str]) -> list[list[Seat]]:
        """All holders of each of these locks. One round trip for :data:`ASKED_AT_ONCE` locks."""
        answers = dict(self._ask_each(HOLDERS, keys))
        return [
            [Seat(shown_holder_in(shown), int(limit)) for *shown, limit in answers.get(key, ())]
            for key in keys
        ]

    def statuses(self, prefix: str) -> Iterator[LockStatus]:
        """Find all locks that are held, kept, paused or waited for, with SCAN.

        One round trip for :data:`ASKED_AT_ONCE` locks, and one for :data:`LISTED` keys. All keys of
        the database count, also those of other programs.
        """
        seen: set[str] = set()
        for keys in self._keys(prefix):
            lock_keys = {lock_told_by(key, prefix) for key in keys}
            new = [key for key in lock_keys if key and key not in seen]
            seen.update(new)
            for key, answer in self._ask_each(STATUS, new, most=SWEPT):
                status = status_in(key, answer)
                if status.holder or status.waiting or status.pause:
                    yield status

    def _keys(self, prefix: str) -> Iterator[list[str]]:
        """All keys with this prefix and a hash tag, from each server, some at a time."""
        pattern = as_pattern(prefix) + "{*}:*"
        for server in self._ask(self._connections.to_each_server):
            cursor = "0"
            while True:
                words = (cursor, "MATCH", pattern, "COUNT", LISTED)
                cursor, keys = self._ask(server.command, "SCAN", *words)
                yield keys
                if str(cursor) == "0":
                    break

    def lines(self, keys: Sequence[str]) -> list[list[Waiter]]:
        """The runs that wait for each of these locks, in the order in which they came.

        Two round trips for :data:`ASKED_AT_ONCE` locks; more if over :data:`SWEPT` runs wait.
        """
        found: dict[str, list[Waiter]] = {key: [] for key in keys}
        for which in ("", ":queue"):  # key suffixes: runs that are awake, runs in their queue
            first, left = 0, list(found)
            while left:
                answers = self._ask_each(PLACES, left, which=which, first=first, count=SWEPT)
                left, first = [], first + SWEPT
                for key, (count, *places) in answers:
                    for number, packed in zip(places[::2], places[1::2], strict=True):
                        found[key] += waiters_in(float(number), json.loads(packed), bool(which))
                    if count == SWEPT:  # a full page, so there may be more
                        left.append(key)
        return [sorted(found[key], key=lambda each: each.since) for key in keys]

    def force_release(self, key: str, holder: Holder) -> bool:
        answer = self._run(
            FORCE_RELEASE,
            key,
            their_task_id=holder.task_id,
            their_since_us=round(holder.since * 1_000_000),
            their_fencing_token=holder.fencing_token,
        )
        return bool(answer)

    def pause(self, key: str, worker: str, pid: int, seconds: float) -> None:
        self._run(PAUSE, key, own_worker=worker, own_pid=pid, pause_ms=_ms(seconds))

    def resume(self, key: str) -> bool:
        return bool(self._run(RESUME, key))

    def check(self, key: str) -> float:
        """Test the store, and find out whether there are shards behind its address.

        Some services look like one server, but refuse a script whose keys lie in several slots.
        Only a report of waiting runs has such keys: see :meth:`box_of`. Servers word that refusal
        differently, so after any refusal the report is tried again within one slot.
        """
        ahead = super().check(key)
        # Two lists, because one of them may lie in the slot of the key by chance.
        reports = [Parked(key, mailbox, "check", 0, ()) for mailbox in ("check-1", "check-2")]
        try:
            self.park(reports)
        except StoreError as error:
            if self._has_slots or not error.is_refused:
                raise
            self._has_slots = True
            self.park(reports)
        return ahead

    def agree(self, keys: Sequence[str]) -> None:
        """Record our protocol version in the buckets of these keys; raise if one has a newer one.

        One pipelined round trip to each server.
        """
        calls = [self._by_name(AGREE, key, {"own_protocol": PROTOCOL}) for key in keys]
        newest = max(map(int, self._run_many(calls)))
        if newest > PROTOCOL:
            raise ConfigurationError(
                f"A newer release of celery-singleton-lock keeps locks in {self}: its protocol is "
                f"{newest}, and this one knows {PROTOCOL} at most. Update this worker"
            )

    def concerns(self) -> list[str]:
        """Warnings about a set-up that may cost locks. One round trip, and one to a Sentinel."""
        return [*self._eviction_warnings(), *self._failover_warnings()]

    def _eviction_warnings(self) -> list[str]:
        """A warning if Redis may evict locks when its memory is full; else an empty list."""
        try:
            info = self._ask(self._connections.command, "INFO", "memory")
        except StoreError:
            return []  # a Redis user that may lock need not be allowed to send INFO
        memory = as_fields(info)
        policy = memory.get("maxmemory_policy", "noeviction")
        if policy == "noeviction" or memory.get("maxmemory", "0") == "0":
            return []
        return [
            f"The lock store {self} may evict locks that are held: its maxmemory-policy is "
            f"{policy}. Set it to noeviction, or give locks a Redis of their own"
        ]

    def _failover_warnings(self) -> list[str]:
        """A warning if a failover may promote a replica that lacks a lock; else an empty list."""
        if not self._can_fail_over:
            return []
        if not self._confirmed_by:
            return [
                f"The lock store {self} has no replica confirm a lock (confirm=0), so a failover "
                "may free locks that are held. Set confirm to 1, or to all"
            ]
        if self._sentinels is None or self._confirmed_by == ALL_REPLICAS:
            return []
        try:
            priorities = self._sentinels.priorities()
        except (RedisError, OSError):
            return []  # no Sentinel answers, so nothing can be said
        first = min((each for each in priorities if each), default=0)  # 0: never becomes primary
        less_preferred = sum(each != first for each in priorities)
        if less_preferred < self._confirmed_by:
            return []  # each lock was confirmed by at least one of the replicas that go first
        return [
            f"The replicas of the lock store {self} differ in their replica-priority "
            f"({', '.join(map(str, sorted(priorities)))}), so a failover may choose one that has "
            "not confirmed a lock. Set them to the same value, or confirm to all"
        ]

    def close(self) -> None:
        self._connections.close()

    def __str__(self) -> str:
        return self._address

    def _run(self, script: Script, key: str, **named: Value) -> Any:
        """Run a script for the lock ``key``, and return its answer.

        ``named`` has the script's other keys and its arguments, by their names in its header.
        """
        return self._ask(self._connections.run, self._by_name(script, key, named))[0]

    def _by_name(self, script: Script, key: str, named: Mapping[str, Value]) -> ScriptCall:
        """A call of a script, with its keys and arguments in the order of its header.

        Args:
            script: The script.
            key: The lock key. The keys ``lock``, ``bucket`` and ``line`` are derived from it.
            named: The other keys and the arguments, by their names in the header.
        """
        shape = (script.sha, *named)
        order = _ORDERS.get(shape)
        if order is None:
            order = _ORDERS[shape] = script.order_of(*named)
        key_count, in_order = order
        tag, _, rest = key.partition("}")
        values = in_order(
            {"lock": key, "bucket": f"{tag}}}:fencing", "line": f"{tag}}}:line{rest}", **named}
        )
        return self._call(script, key_count, values)

    def _call(self, script: Script, key_count: int, values: Sequence[Value]) -> ScriptCall:
        """A call of a script, or of its variant that replicas confirm."""
        if self._confirmed_by and script in _CONFIRMED:
            return ScriptCall(_CONFIRMED[script], key_count, values, is_confirmed=True)
        return ScriptCall(script, key_count, values)

    def _run_many(self, calls: Sequence[ScriptCall]) -> list[Any]:
        """The answers to these calls, in any order. One round trip to each server."""
        by_server, found = defaultdict(list), []
        for call in calls:
            by_server[self.server_of(str(call.values[0]))].append(call)
        errors: list[StoreError] = []
        for together in by_server.values():  # ask all servers, even if one does not answer
            try:
                found += self._ask(self._connections.run_many, together)
            except StoreError as error:
                errors.append(error)
        refused = [each for each in found if isinstance(each, RedisError)]
        errors += [self._error(each, is_unsent=False) for each in refused]
        if errors:
            raise errors[0]
        return found

    def _ask_each(
        self, script: Script, keys: Sequence[str], **named: Value
    ) -> Iterator[tuple[str, Any]]:
        """Run a script for many locks, a few at a time, and yield each key with its answer.

        A lock is skipped if another program has written data of another type to one of its keys.
        """
        by_server = defaultdict(list)
        for key in keys:
            by_server[self.server_of(key)].append(key)
        for together in by_server.values():
            for first in range(0, len(together), ASKED_AT_ONCE):
                some = together[first : first + ASKED_AT_ONCE]
                calls = [self._by_name(script, key, named) for key in some]
                answers = self._ask(self._connections.run_many, calls)
                for key, answer in zip(some, answers, strict=True):
                    if isinstance(answer, RedisError) and not _is_wrong_type(answer):
                        raise self._error(answer, is_unsent=False)
                    if not isinstance(answer, RedisError):
                        yield key, answer

    def _ask(self, command: Callable[..., T], *args: Any) -> T:
        """Return ``command(*args)``. Errors of Redis and of the network become ``StoreError``."""
        try:
            return command(*args)
        except ValueError as error:
            # Nothing was sent, and trying again would not help.
            raise ValueError(f"The lock store {self} cannot be sent a value: {error}") from error
        except NotConnectedError as error:
            raise self._error(error.__cause__, is_unsent=True) from error.__cause__
        except (RedisError, OSError) as error:
            raise self._error(error, is_unsent=False) from error

    def _error(self, error: BaseException | None, is_unsent: bool) -> StoreError:
        """The ``StoreError`` for an error of Redis or the network, with advice if there is any.

        ``is_unsent`` means that the command certainly has not reached Redis.
        """
        reason = str(error).rstrip(".")
        kind = refusal_of_cluster(error)
        is_refused = isinstance(error, (ResponseError, AuthenticationError))
        if kind in ("MOVED", "ASK") and not self._is_cluster:
            # The check at connecting has missed this: our user may not be allowed to send HELLO.
            reason = UNFIT["cluster"]
        elif not isinstance(error, (UnfitServerError, NotConfirmedError)):  # their text is complete
            if kind and kind not in reason:  # redis-py has cut the word out of the text
                reason = f"{kind} {reason}"
            reason += self._advice_on(reason)
            reason = f"{'refused' if is_refused else 'did not answer'}: {reason}"
        return StoreError(f"The lock store {self} {reason}", is_unsent, is_refused)


def _asked_in(request: LockRequest) -> tuple[int, tuple[str, ...]]:
    """How many keys acquire.lua gets for a request, and its keys and arguments.

    They are put in the order of its header here, because each run would pay for a look-up by name.
    Only trailing ones can be left out. Before a value that is needed, the lock key stands for "no
    mark" or "no reservation", and ``""`` for "no place".
    """
    key, owner_token, ttl, claimant, place, reserved, generation, mark = request
    task_id, worker, pid, call = claimant
    attempt = claimant if isinstance(claimant, Attempt) else None
    tag, _, rest = key.partition("}")
    keys: tuple[str, ...] = key, f"{tag}}}:fencing", f"{tag}}}:line{rest}"
    args: tuple[str, ...] = owner_token, _ms(ttl), task_id, worker, f"{pid:d}", call
    if mark or reserved or generation:
        keys += (mark.key if mark else key,)
    if place or attempt or reserved or generation:
        number, served, due_in = place or ("", 0, 0.0)
        # due_in is None for a run that waits awake. With 0.0, the run only gets a number in line.
        due_in_ms = _ms(due_in) if due_in else "0"
        place_ms = _ms_or_0(PLACE_LIVES if due_in is None else due_in and due_in + DUE_FOR)
        args += str(number), str(served), due_in_ms, place_ms
    if attempt or reserved or generation:
        args += (attempt.message, _ms_or_0(attempt.period)) if attempt else ("", "0")
    if reserved or generation:
        keys += (reserved.key if reserved else key,)
        args += (_ms(reserved.seconds) if reserved else "0",)
    if generation:
        update_of, asked_generation, may_expire = generation
        keys += (beside(key, "newest"),)
        args += update_of, str(asked_generation), _ms(NEWEST_LIVES), "1" if may_expire else "0"
    return len(keys), keys + args


def as_pattern(text: str) -> str:
    """The pattern that matches exactly this text in Redis."""
    return re.sub(r"[*?\[\]^\\]", r"\\\g<0>", text)


def _is_renewed(answer: Any) -> bool:
    if _is_wrong_type(answer):
        return False  # this lease is lost, but the others of the same trip are renewed
    if isinstance(answer, Exception):
        raise answer
    return bool(answer)


def _is_wrong_type(answer: Any) -> bool:
    """Whether another program has written data of another type to a lock's key."""
    return isinstance(answer, ResponseError) and "WRONGTYPE" in str(answer)


def _wake_list(key: str, owner_token: str) -> str:
    return f"{beside(key, 'line')}:{owner_token}:wake"


@lru_cache(maxsize=64)  # most calls have the same few times
def _ms(seconds: float) -> str:
    """Seconds as whole milliseconds, at least 1."""
    return str(max(1, round(seconds * 1000)))


def _ms_or_0(seconds: float) -> str:
    return _ms(seconds) if seconds else "0"


def _to_sentinel(kwargs: Mapping[str, Any], host: str, port: int) -> Callable[[], Any]:
    """A function that makes a connection to the Sentinel at ``host`` and ``port``."""
    limits = {"socket_timeout": SENTINEL_TIMEOUT, "socket_connect_timeout": SENTINEL_TIMEOUT}
    kwargs = {**limits, **kwargs, **_AS_SENT_ONCE, "host": host, "port": port}
    return partial(kwargs.pop("connection_class", redis.Connection), **kwargs)


def _shown(address: RedisAddress, connection_class: type, kwargs: Mapping[str, Any]) -> str:
    """The address as people may see it, without a password."""
    database = kwargs.get("db") or 0
    if issubclass(connection_class, redis.UnixDomainSocketConnection):
        return f"unix://{kwargs.get('path')}?db={database}"
    scheme = "rediss" if issubclass(connection_class, redis.SSLConnection) else "redis"
    one = (str(kwargs.get("host", "localhost")), kwargs.get("port", 6379))
    hosts = ",".join(_host_and_port(*each) for each in address.hosts or [one])
    name = f"{address.master_name}/" if address.master_name else ""
    where = "" if address.kind == CLUSTER else f"/{name}{database}"
    return f"{scheme}{address.kind}://{hosts}{where}"


def _host_and_port(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
