"""Turns the answers of the Redis store's scripts into the values that a store returns."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from ...errors import Holder
from .base import (
    NO_HOLDER,
    UNSTORED,
    UNSURE,
    Acquisition,
    Doze,
    LockRequest,
    LockStatus,
    Reservation,
    Waiter,
)


def acquisition_in(answer: Any, request: LockRequest) -> Acquisition:
    """Parse the answer of acquire.lua, whose header lists its fields."""
    if isinstance(answer, str):  # acquired
        since_us, fencing_token, epoch, generation = answer.split(" ")
        task_id, worker, pid, _ = request.claimant
        holder = Holder(task_id, worker, pid, int(since_us) / 1_000_000, int(fencing_token))
        acquired = Acquisition(True, holder, epoch)
        return acquired if generation == "0" else acquired._replace(generation=int(generation))
    if len(answer) == 1:  # a copy of the run's message has succeeded already
        return Acquisition(False, NO_HOLDER, is_done=True)
    place, holder = request.place, holder_in(answer[:5])
    number, served, seen, look_in_ms, *more = (int(each) for each in answer[5:16])
    kept_for, is_same_call, own_generation, is_newest, is_superseded, is_paused, is_first = more
    pause = _pause_in(answer[16]) if answer[16] else None
    if is_paused:
        holder, pause = pause or holder, None
    return Acquisition(
        False,
        holder,
        place=place._replace(number=number, served=served) if place and number else None,
        seen=seen,
        look_in=max(0, look_in_ms) / 1000,
        is_kept=bool(kept_for),
        is_holder_queued=kept_for == 1,  # 2: kept for a minimum time
        is_same_call=bool(is_same_call),
        generation=own_generation,
        is_newest=bool(is_newest),
        is_superseded=bool(is_superseded),
        is_paused=bool(is_paused),
        pause=pause,
        is_first=bool(is_first),
        **_kept(answer[17]),
    )


def holder_in(fields: Sequence[Any]) -> Holder:
    """Parse the five fields with which the scripts describe a holder."""
    task_id, worker, pid, since_us, fencing_token = fields
    return Holder(task_id, worker, int(pid), int(since_us) / 1_000_000, int(fencing_token))


def reservation_in(answer: str) -> Reservation:
    """Parse the answer of reserve.lua."""
    *numbers, id_length, worker_length, texts = answer.encode().split(b" ", 10)
    is_reserved, pid, since_us, fencing_token, is_running, is_same_call, is_over, kept_us = numbers
    id_end = int(id_length)
    worker_end = id_end + int(worker_length)
    task_id, worker = texts[:id_end].decode(), texts[id_end:worker_end].decode()
    call = texts[worker_end:].decode()
    return Reservation(
        is_reserved == b"1",
        holder_in((task_id, worker, pid, since_us, fencing_token)),
        is_running=is_running == b"1",
        is_same_call=is_same_call == b"1",
        is_over=is_over == b"1",
        is_stored=UNSTORED not in call,
        is_sure=UNSURE not in call,
        kept_since=int(kept_us) / 1_000_000,
    )


def shown_holder_in(shown: Sequence[Any]) -> Holder:
    """Parse what shown.lua returns: a holder with its state and ttl."""
    state, *fields, ttl_ms = shown
    return replace(holder_in(fields), state=state, ttl_left=ttl_ms / 1000)


def doze_in(answer: Sequence[Any]) -> Doze:
    """Parse what doze() in dozing.lua returns."""
    _, doze_ms, is_paused, *shown = answer
    return Doze(doze_ms / 1000, bool(is_paused), shown_holder_in(shown) if shown[0] else None)


def status_in(key: str, answer: Sequence[Any]) -> LockStatus:
    """Parse the answer of status.lua. The state of a free lock is empty; item 9 is a pause."""
    holder = shown_holder_in(answer[:7]) if answer[0] else None
    return LockStatus(key, holder, answer[7], _pause_in(answer[8]) if len(answer) > 8 else None)


def _pause_in(fields: Sequence[Any]) -> Holder:
    worker, pid, since_us, pause_ms = fields
    pause = holder_in(("", worker, pid, since_us, 0))
    return replace(pause, state="paused", ttl_left=pause_ms / 1000)


def _kept(told: Sequence[Any]) -> dict[str, Any]:
    """Parse the end of acquire.lua's refusal into keyword arguments of ``Acquisition``.

    ``told`` is empty unless the lock is kept for a run in its queue. Then it has since when, in µs,
    and 1 if that run's outcome will be stored.
    """
    return {"kept_since": int(told[0]) / 1_000_000, "is_stored": told[1] == 1} if told else {}


def waiters_in(number: float, place: Mapping[str, Any], is_queued: bool) -> list[Waiter]:
    """The runs that wait at one place in line. ``number`` is when the first one came, in µs.

    A place with ``runs`` belongs to a worker that holds runs back, and lists only the first of
    them. The last one listed says how many more wait. line.lua describes all fields.
    """
    worker, pid = place["worker"], int(place["pid"])
    if "runs" not in place:
        state = "queued" if is_queued else "awake"
        return [Waiter(place["task_id"], worker, pid, number / 1_000_000, state)]
    runs = [
        Waiter(run["task_id"], worker, pid, int(run["number"]) / 1_000_000, "parked")
        for run in place["runs"]
    ]
    return [*runs[:-1], runs[-1]._replace(behind=place["waiting"] - len(runs))]
