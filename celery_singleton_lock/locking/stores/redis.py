"""Locks in Redis, 6.2 or newer. ``scripts/README.md`` lists the keys."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Any

from redis.exceptions import NoPermissionError, RedisError

from ...errors import ConfigurationError, Holder, StoreError
from ..keys import sibling_key, wake_key, wakeups_key
from . import redis_listing
from .base import (
    DUE_FOR,
    NEWEST_LIVES,
    PLACE_LIVES,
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
)
from .client.connections import ScriptCall
from .client.endpoint import Endpoint
from .client.resp import Value
from .client.script_client import ScriptClient, is_wrong_type
from .client.urls import RedisAddress, read_url
from .limits import ChangesLimits, Kind, Limits, Override, kind_of
from .operations import Operation, RunsOperations
from .redis_warnings import eviction_warnings, failover_warnings
from .refusals import Refusals
from .replies import parse_acquisition, parse_doze, parse_reservation
from .scripts import build_script, load_script
from .scripts.constants import FIRST_DOZE
from .terms import rates_text, seats_in
from .workflows import Answer, KeepsWorkflows, Report, WorkflowStatus

#: Version of what the scripts leave in Redis. A new release raises it if the scripts of the old one
#: would misread its locks. Workers of the old release may go on until the deploy has replaced them.
PROTOCOL = 1

ACQUIRE = load_script("acquire")
AGREE = load_script("agree")
CANCEL = load_script("cancel")
DECLINE = load_script("decline")
DOZE = load_script("doze")
DOZE_ON = load_script("doze_on")
FORCE_RELEASE = load_script("force_release")
HOLD = load_script("hold")
OVERRIDE = load_script("override")
PARK = load_script("park")
PAUSE = load_script("pause")
RELEASE = load_script("release")
RENEW = load_script("renew")
RENEW_SEAT = load_script("renew_seat")
RESERVE = load_script("reserve")
RESTORE = load_script("restore")
RESUME = load_script("resume")
ROUSE = load_script("rouse")
STEP = load_script("step")
STOP_STEPS = load_script("stop_steps")


class RedisStore(RunsOperations, ChangesLimits, KeepsWorkflows):
    """A store for a fleet: one Redis server, the one that Sentinel names, or a cluster.

    Each method takes one round trip, unless its docstring says otherwise.
    """

    is_shared_between_processes = True
    knows_limits = True
    knows_wildcards = True
    knows_rates = True

    def __init__(self, address: RedisAddress) -> None:
        self._endpoint = Endpoint(address)
        self._client, self._connections = ScriptClient(self._endpoint), self._endpoint.route
        #: Whether all keys of a script have to lie in one slot; see :meth:`check`.
        self._has_slots = self._endpoint.is_cluster
        self._refused_marks = Refusals(
            "a task that succeeded may run again if its message is redelivered"
        )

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
        call = self._client.script_call(ACQUIRE, request.key, _acquire_values(request))
        answer, _ = self._client.ask(self._connections.run, call)
        return parse_acquisition(answer, request)

    def await_turn(self, key: str, owner_token: str, seconds: float) -> None:
        """Block in BLPOP until the lock is handed to this owner, for ``seconds`` at most."""
        self._client.pop(wake_key(key, owner_token), min(seconds, self._endpoint.longest_command))

    def doze(self, key: str, owner_token: str, seconds: float) -> bool:
        """Sleep until the run is woken, or has to be alert. Two round trips for each doze."""
        until = time.monotonic() + seconds
        doze: Doze | None = None
        while (left := until - time.monotonic()) > 0:
            if doze and (further := self.doze_on(owner_token, {key: doze})):
                doze = doze._replace(seconds=further[key])
            elif answer := self._client.run(
                DOZE, key, own_token=owner_token, place_ms=_ms(PLACE_LIVES)
            ):
                doze = parse_doze(answer)
            else:
                break
            try:
                if self._client.pop(wake_key(key, owner_token), min(left, doze.seconds)):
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
                calls.append(self._client.script_call(DOZE_ON, key, named))
        granted = (answer.split(" ", 1) for answer in self._client.run_many(calls) if answer)
        return {key: int(ms) / 1000 for ms, key in granted}

    def rouse(self, key: str) -> None:
        self._client.run(ROUSE, key)

    def park(self, parked: Sequence[Parked]) -> Collection[str]:
        """Have the runs that a worker has parked wait in line. Returns the keys of paused locks.

        One pipelined round trip to each server. park.lua answers with the lock key if the lock is
        paused and the process has reported runs for it, else with 1.
        """
        answers = self._client.run_many([self._report(report) for report in parked])
        return {answer for answer in answers if isinstance(answer, str)}

    def park_and_doze(self, parked: Sequence[Parked]) -> Mapping[str, Doze]:
        """One pipelined round trip to each server. Without a doze, it answers as for ``park``."""
        answers = self._client.run_many([self._report(report, may_doze="1") for report in parked])
        paused = {answer: Doze(is_paused=True) for answer in answers if isinstance(answer, str)}
        return paused | {
            answer[0]: parse_doze(answer) for answer in answers if isinstance(answer, list)
        }

    def _report(self, parked: Parked, **more: Value) -> ScriptCall:
        """The call of park.lua that puts one process's waiting runs in a lock's line."""
        # Numbers as strings: cjson would round them.
        runs = [{**run._asdict(), "number": str(run.number)} for run in parked.runs]
        named: dict[str, Value] = {
            "wakeups": self.box_of(parked.mailbox, parked.key),
            "process": parked.mailbox,
            "own_worker": parked.worker,
            "own_pid": parked.pid,
            "packed_runs": json.dumps(runs) if runs else "",  # "": leave the line
            "is_one_on_its_way": int(parked.is_one_on_its_way),
            "place_ms": _ms(PLACE_LIVES),
            "waiting": max(parked.in_all, len(runs)),
        }
        return self._client.script_call(PARK, parked.key, named | more)

    def await_call(self, box: str, seconds: float) -> tuple[str, str] | None:
        """Block in BLPOP on ``box`` until a lock is handed to a run that this process has parked.

        Returns the lock key and the run's owner token; ``None`` if no lock came in time.
        """
        popped = self._client.pop(box, seconds)
        if not popped:
            return None
        owner_token, _, key = popped[1].partition(" ")
        return key, owner_token

    def box_of(self, mailbox: str, key: str) -> str:
        """The Redis list in which the process ``mailbox`` learns which run has got this lock.

        One list serves all locks, so a process needs one thread and one connection to listen. With
        shards there is one for each hash tag, because all keys of a script must lie in one slot.
        """
        return wakeups_key(key, mailbox, self._has_slots)

    def server_of(self, key: str) -> str:
        return self._connections.server_of(key)

    def outlived(self, key: str, since: float) -> float | None:
        """Seconds since the lock's server restarted, if after the time ``since``; else ``None``.

        With Sentinel or a cluster, a restart gives 0.0: the server may have got its data from
        another one since. No round trip: the start time was read when the server was last
        connected.
        """
        seconds = self._connections.outlived(key, since)
        return 0.0 if seconds and self._endpoint.can_fail_over else seconds

    def renew_many(self, claims: Sequence[Claim]) -> list[bool]:
        """Renew locks in one pipelined round trip. False for each that its owner no longer has."""
        if not claims:
            return []
        calls = [
            self._client.script_call(
                RENEW_SEAT if seats_in(owner_token) else RENEW,
                key,
                {"own_token": owner_token, "ttl_ms": _ms(ttl)},
            )
            for key, owner_token, ttl in claims
        ]

        def renew_all() -> list[bool]:
            return [_is_renewed(answer) for answer in self._connections.run_many(calls)]

        return self._client.ask(renew_all)

    def release(
        self,
        key: str,
        owner_token: str,
        at_least_for: float = 0.0,
        may_wait: bool = False,
        mark: Mark | None = None,
    ) -> bool:
        """Release the lock and leave its line. False if the lock was not this owner's any more."""
        named: dict[str, Value] = {"own_token": owner_token}
        if mark:
            named["mark"], named["mark_ms"] = mark.key, _ms(mark.seconds)
            if mark.is_needed:
                named["is_marked"] = "1"
        if at_least_for:
            named["at_least_ms"] = _ms(at_least_for)
        if may_wait:
            named["may_wait"] = "1"
        call = self._client.script_call(RELEASE, key, named)
        is_ours, is_asked_twice = self._client.ask(self._connections.run, call)
        if mark and isinstance(is_ours, str):  # the lock is released, so this is not raised
            reason = f"The lock store {self} refused to SET {mark.key}: {is_ours.rstrip('.')}"
            self._refused_marks.log(StoreError(reason, is_refused=True))
        # If the call was sent twice, the first one may have released the lock, but its answer was
        # lost. Then the second one finds the lock gone.
        return bool(is_ours or is_asked_twice)

    def run_operation(self, operation: Operation, key: str, **args: Value) -> Any:
        script = build_script(operation.lua)
        return self._client.run(script, key, **{script.keys[0]: key}, **args)

    def run_operations(self, operation: Operation, keys: Sequence[str], **args: Value) -> list[Any]:
        script, client = build_script(operation.lua), self._client
        calls = [client.script_call(script, key, {script.keys[0]: key, **args}) for key in keys]
        return client.run_many(calls)

    def report_steps(self, reports: Sequence[Report]) -> list[Answer]:
        client = self._client
        calls = [
            client.script_call(STEP, report.workflow.key, _report_values(report))
            for report in reports
        ]
        if len(calls) == 1 and reports[0].event == "leave":
            (state, *numbers), is_asked_twice = client.ask(self._connections.run, calls[0])
            is_released = is_asked_twice and state == "lost"  # as in release()
            return [Answer("ended" if is_released else state, *map(int, numbers))]
        answers = client.run_many(calls)
        return [Answer(state, int(token), int(since_us)) for state, token, since_us in answers]

    def stop_steps(self, key: str, task_name: str, generation: int, ttl: float) -> bool:
        named = {"task_name": task_name, "generation": str(generation), "ttl_ms": _ms(ttl)}
        return bool(self._client.run(STOP_STEPS, key, newest=sibling_key(key, "newest"), **named))

    def workflows(
        self, keys: Sequence[str], first: int = 0, count: int = 5
    ) -> list[list[WorkflowStatus]]:
        """Many round trips: see :func:`.redis_listing.workflows`."""
        return redis_listing.workflows(self._client, keys, first, count)

    def decline(self, key: str, owner_token: str) -> bool:
        """Pass on a lock that was handed to this owner and is not taken yet; else return False."""
        return bool(self._client.run(DECLINE, key, own_token=owner_token))

    def hold(self, key: str, owner_token: str, seconds: float) -> bool:
        """Have the lock kept for a retry, ``seconds`` from its release. False if it was lost."""
        hold_ms = _ms_or_0(seconds)
        return bool(self._client.run(HOLD, key, own_token=owner_token, hold_ms=hold_ms))

    def reserve(self, key: str, claimant: Claimant, seconds: float) -> Reservation:
        """Reserve a free lock for a run that is about to be published, for ``seconds``.

        The header of reserve.lua lists the fields of the answer.
        """
        task_id, worker, pid, call = claimant
        answer = self._client.run(
            RESERVE,
            key,
            own_task_id=task_id,
            own_worker=worker,
            own_pid=f"{pid:d}",
            own_call=call,
            keep_ms=_ms(seconds),
        )
        return parse_reservation(answer)

    def cancel(
        self, key: str, task_id: str, at_least_for: float = 0.0, place: Place | None = None
    ) -> bool:
        """Free a lock that is kept, or is to be kept, for this task id; False if there is none."""
        answer = self._client.run(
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
        """Restore a lock that Redis has lost although its run goes on.

        ``server`` is the one that last confirmed the lock. If another answers now, there was a
        failover or a restart. Returns the epoch, which identifies the store's data, or ``None`` if
        the lock was not restored.
        """
        server_now = self.server_of(key)
        try:
            return self._client.run(  # type: ignore[no-any-return]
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
            if is_wrong_type(error.__cause__):
                return None
            raise

    def status(self, key: str) -> LockStatus:
        return redis_listing.status(self._client, key)

    def statuses(self, prefix: str) -> Iterator[LockStatus]:
        """Many round trips: see :func:`.redis_listing.statuses`."""
        return redis_listing.statuses(self._client, prefix)

    def seats(self, keys: Sequence[str]) -> list[list[Seat]]:
        """Many round trips: see :func:`.redis_listing.seats`."""
        return redis_listing.seats(self._client, keys)

    def lines(self, keys: Sequence[str]) -> list[list[Waiter]]:
        """Many round trips: see :func:`.redis_listing.lines`."""
        return redis_listing.lines(self._client, keys)

    def force_release(self, key: str, holder: Holder) -> bool:
        answer = self._client.run(
            FORCE_RELEASE,
            key,
            their_task_id=holder.task_id,
            their_since_us=round(holder.since * 1_000_000),
            their_fencing_token=holder.fencing_token,
        )
        return bool(answer)

    def pause(self, key: str, worker: str, pid: int, seconds: float) -> None:
        self._client.run(PAUSE, key, own_worker=worker, own_pid=pid, pause_ms=_ms(seconds))

    def resume(self, key: str) -> bool:
        return bool(self._client.run(RESUME, key))

    def back_off(self, key: str, worker: str, pid: int, seconds: float) -> None:
        self._client.run(
            PAUSE, key, own_worker=worker, own_pid=pid, pause_ms=_ms(seconds), may_not_shorten="1"
        )

    def set_override(self, key: str, override: Override) -> None:
        value = override.value
        self._client.run(
            OVERRIDE,
            key,
            kind=kind_of(override),
            value=value if isinstance(value, int) else rates_text(value),
            is_ceiling="1" if override.is_ceiling else "",
            own_worker=override.set_by,
            lives_ms=_ms(override.seconds_left),
        )

    def end_override(self, key: str, kind: Kind) -> bool:
        return bool(self._client.run(OVERRIDE, key, kind=kind))

    def limits(self, keys: Sequence[str]) -> list[Limits]:
        """Many round trips: see :func:`.redis_listing.limits`."""
        return redis_listing.limits(self._client, keys)

    def check(self, key: str) -> float:
        """Test the store, and find out whether there are shards behind its address.

        Some services look like one server, but refuse a script whose keys lie in several slots.
        Only a report of waiting runs has such keys: see :meth:`box_of`. Servers word that refusal
        differently, so after any refusal the report is tried again within one slot.
        """
        ahead = super().check(key)
        # These two are otherwise sent only when Redis lacks a script, as after its next restart.
        self._client.ask(self._connections.command, "EVAL", "return 1", 1, key)
        self._client.ask(self._connections.command, "SCRIPT", "LOAD", RENEW.source)
        if self._endpoint.confirmed_by:
            self.renew(key, "nobody", 1.0)  # only a call that fails needs PERSIST: replication.lua
        if self._endpoint.is_cluster:
            self._check_asking()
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

    def _check_asking(self) -> None:
        """ASKING is sent only while a slot moves. A server that lacks it never asks for it."""
        try:
            self._client.ask(lambda: self._connections.to_each_server()[0].command("ASKING"))
        except StoreError as error:
            if isinstance(error.__cause__, NoPermissionError):
                raise

    def agree(self, keys: Sequence[str]) -> None:
        """Record our protocol version in the buckets of these keys; raise if one has a newer one.

        One pipelined round trip to each server.
        """
        calls = [self._client.script_call(AGREE, key, {"own_protocol": PROTOCOL}) for key in keys]
        newest = max(map(int, self._client.run_many(calls)))
        if newest > PROTOCOL:
            raise ConfigurationError(
                f"A newer release of celery-singleton-lock stores locks in {self}. It uses "
                f"protocol {newest}, and this release only supports up to {PROTOCOL}. Upgrade "
                "this worker"
            )

    def concerns(self) -> list[str]:
        """Warnings about a set-up that may cost locks. One round trip, and one to a Sentinel."""
        return [*eviction_warnings(self._client), *failover_warnings(self._endpoint)]

    def close(self) -> None:
        self._connections.close()

    def __str__(self) -> str:
        return str(self._endpoint)


def _acquire_values(request: LockRequest) -> dict[str, Value]:
    """The values of acquire.lua for a request, by name."""
    key, owner_token, ttl, claimant, place, reserved, generation, mark = request
    task_id, worker, pid, call = claimant
    named: dict[str, Value] = {
        "own_token": owner_token,
        "ttl_ms": _ms(ttl),
        "own_task_id": task_id,
        "own_worker": worker,
        "own_pid": f"{pid:d}",
        "own_call": call,
    }
    if mark:
        named["mark"] = mark.key
    if place:
        number, served, due_in = place
        named["asked_place"], named["asked_served"] = str(number), str(served)
        # due_in is None for a run that waits awake. With 0.0, the run only gets a number in line.
        named["due_in_ms"] = _ms_or_0(due_in or 0.0)
        named["place_ms"] = _ms_or_0(PLACE_LIVES if due_in is None else due_in and due_in + DUE_FOR)
    if isinstance(claimant, Attempt):
        named["own_message"], named["period_ms"] = claimant.message, _ms_or_0(claimant.period)
    if reserved:
        named["reserved"], named["keep_ms"] = reserved.key, _ms(reserved.seconds)
    if generation:
        named["update_of"], named["asked_generation"] = generation.task_name, str(generation.number)
        named["newest"], named["newest_ms"] = sibling_key(key, "newest"), _ms(NEWEST_LIVES)
        if generation.may_expire:
            named["may_expire"] = "1"
    return named


def _report_values(report: Report) -> dict[str, Value]:
    """The values of step.lua for a report, by name."""
    flow = report.workflow
    named: dict[str, Value] = {
        "event": report.event,
        "own_token": flow.owner_token,
        "own_task_id": flow.task_id,
        "own_since_us": str(flow.since_us),
        "own_fencing": str(flow.fencing_token),
        "own_pid": os.getpid(),
        "own_worker": report.worker,
        "ttl_ms": _ms(flow.ttl),
        "patience_ms": _ms(flow.patience),
        "at_least_ms": _ms_or_0(flow.min_hold),
        "execution": report.execution,
        "step": report.step,
        "again_ms": _ms_or_0(report.again_for),
    }
    if flow.generation:
        named["own_call"] = f"{flow.generation} {flow.task_name}"
    if report.published:
        pairs = [(name, round(due_in * 1000)) for name, due_in in report.published]
        named["published"] = json.dumps(pairs)
    if report.mark:
        named["mark"], named["mark_ms"] = report.mark.key, _ms(report.mark.seconds)
        named["is_marked"] = "1" if report.mark.is_needed else ""
    return named


def _is_renewed(answer: Any) -> bool:
    if is_wrong_type(answer):
        return False  # this lease is lost, but the others of the same trip are renewed
    if isinstance(answer, Exception):
        raise answer
    return bool(answer)


@lru_cache(maxsize=64)  # most calls have the same few times
def _ms(seconds: float) -> str:
    """Seconds as whole milliseconds, at least 1."""
    return str(max(1, round(seconds * 1000)))


def _ms_or_0(seconds: float) -> str:
    return _ms(seconds) if seconds else "0"
