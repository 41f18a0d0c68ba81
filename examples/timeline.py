"""Who was in the critical section, and when: written by the bodies, read and drawn afterwards.

Times are ``time.monotonic()``. On one machine that is one clock for all processes, and it does
not step, so the bodies of different workers can be compared to the microsecond. Across machines
it means nothing.
"""

from __future__ import annotations

import argparse
import json
import os
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby, pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    import redis
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

ALONE, TOGETHER, CROWD = "#2a9d62", "#d62839", "#fbdfe1"
ERRAND, INK, LINE, STILL = "#2563c9", "#22303c", "#e1e6ea", "#eceff2"

#: Seconds; a shorter standstill is not marked in the picture, nor how long a shorter body took.
STANDSTILL_FROM, BODY_FROM = 1.0, 5.0


class Body(NamedTuple):
    """One run of a task's body.

    Attributes:
        worker: The Celery node name of its worker.
        slot: Which of the worker's pool processes ran it, from 0. One that was killed is replaced.
        start: When it began, in seconds.
        end: When it had done its last work, in seconds.
        was_killed: It ended there because its process was killed.
    """

    worker: str
    slot: int
    start: float
    end: float
    was_killed: bool = False


class Errand(NamedTuple):
    """A task that has nothing to do with the lock, and wants a slot.

    Attributes:
        published: When it was sent, in seconds.
        start: When it ran, in seconds.
    """

    published: float
    start: float

    @property
    def waited(self) -> float:
        """How many seconds it waited for a slot."""
        return self.start - self.published


@dataclass(frozen=True)
class Panel:
    """One part of the picture: what one way of running looked like.

    Attributes:
        title: Its name.
        verdict: The figures beside the name.
        is_good: Whether the verdict is one to be proud of; decides its colour.
        bodies: All bodies of the run.
        begin: Where the panel begins, by the bodies' clock.
        fired: When beat fired, marked below the slots; may be empty.
        errands: Marked below the slots, from publish to run; may be empty.
    """

    title: str
    verdict: str
    is_good: bool
    bodies: Sequence[Body]
    begin: float
    fired: Sequence[float] = ()
    errands: Sequence[Errand] = ()

    @property
    def slots(self) -> list[tuple[str, int]]:
        """Where the bodies ran, as (worker, slot)."""
        return sorted({(body.worker, body.slot) for body in self.bodies})


def write_body(
    client: redis.Redis, key: str, worker: str, start: float, was_killed: bool = False
) -> None:
    """Note that a body which began at ``start`` in this process has done its work."""
    from billiard import current_process  # the pool's processes have it anyway

    slot = current_process().index
    client.rpush(key, json.dumps(Body(worker, slot, start, time.monotonic(), was_killed)))


def read_bodies(client: redis.Redis, key: str) -> list[Body]:
    """All bodies noted under ``key``, in the order of their starts."""
    bodies = [Body(*json.loads(line)) for line in client.lrange(key, 0, -1)]
    return sorted(bodies, key=lambda body: body.start)


def overlaps(bodies: Iterable[Body]) -> int:
    """How many of the bodies started before an earlier one had ended."""
    count, last_end = 0, float("-inf")
    for body in sorted(bodies, key=lambda body: body.start):
        count += body.start < last_end
        last_end = max(last_end, body.end)
    return count


def most_at_once(bodies: Iterable[Body]) -> int:
    """The largest number of bodies that were running at the same moment."""
    return max((running for _, _, running in _stretches(bodies)), default=0)


def longest_standstill(bodies: Iterable[Body]) -> float:
    """The longest time between two bodies in which none was running, in seconds."""
    still = (end - start for start, end, running in _stretches(bodies) if not running)
    return max(still, default=0.0)


def picture_folder(text: str) -> Path:
    """A command's ``--output``: a folder that is there, or can be made, for the picture.

    Raises:
        ArgumentTypeError: It cannot be written to.
    """
    folder = Path(text)
    there = next(path for path in (folder, *folder.absolute().parents) if path.exists())
    if not there.is_dir() or not os.access(there, os.W_OK):
        raise argparse.ArgumentTypeError(f"{there} is not a writable folder")
    return folder


def draw(path: Path, title: str, panels: Sequence[Panel], seconds: float) -> None:
    """Write the timeline as a PNG: panels below each other, one row per slot.

    A run is solid green while it is alone, and hatched red from when another one overlaps it. The
    time in which two or more run is shaded.

    Args:
        path: The file.
        title: Of the whole picture.
        panels: The ways to compare.
        seconds: How much of each run is shown.
    """
    # Here, and not above: the workers import this module too, and never draw.
    from matplotlib.figure import Figure
    from matplotlib.layout_engine import ConstrainedLayoutEngine

    heights = [_rows(panel) for panel in panels]
    layout = ConstrainedLayoutEngine(w_pad=0.1, h_pad=0.08)
    size = (9.6, 1.1 + 0.5 * len(panels) + 0.24 * sum(heights))
    figure = Figure(figsize=size, dpi=170, layout=layout)
    figure.suptitle(title, fontsize=13, color=INK)
    grid = {"height_ratios": heights}
    axes = figure.subplots(len(panels), 1, squeeze=False, sharex=True, gridspec_kw=grid)[:, 0]
    for axis, panel in zip(axes, panels, strict=True):
        _dress(axis, panel)
        _draw_standstills(axis, panel)
        _draw_bodies(axis, panel)
        _draw_below(axis, panel)
    axes[-1].set_xlim(-0.01 * seconds, 1.01 * seconds)  # room for marks at the ends
    axes[-1].set_xlabel("seconds", color=INK)
    _add_legend(figure, panels)
    path.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(path)


def _rows(panel: Panel) -> int:
    return len(panel.slots) + bool(panel.fired) + bool(panel.errands)


def _draw_standstills(axis: Axes, panel: Panel) -> None:
    for start, end, running in _stretches(panel.bodies):
        if running or end - start < STANDSTILL_FROM:
            continue
        axis.axvspan(start - panel.begin, end - panel.begin, color=STILL, lw=0)
        middle = (start + end) / 2 - panel.begin
        row = (len(panel.slots) - 1) / 2
        axis.text(middle, row, "stalled", ha="center", va="center", color=INK, fontsize=10)


def _draw_bodies(axis: Axes, panel: Panel) -> None:
    crowds = _crowds(panel.bodies)
    for start, stop in crowds:
        axis.axvspan(start - panel.begin, stop - panel.begin, color=CROWD, lw=0)
    for body in panel.bodies:
        row = panel.slots.index((body.worker, body.slot))
        met = (max(start, body.start) for start, stop in crowds if stop > body.start)
        alone_until = min(next(met, body.end), body.end)
        for start, end, style in (
            (body.start, alone_until, _ALONE),
            (alone_until, body.end, _OVERLAPPING),
        ):
            if end > start:
                axis.barh(row, end - start, left=start - panel.begin, height=0.76, **style)
        if body.end - body.start >= BODY_FROM:
            middle = (body.start + body.end) / 2 - panel.begin
            text = f"takes {body.end - body.start:.1f} s"
            backing = {"facecolor": "white", "lw": 0, "pad": 1}
            axis.text(middle, row, text, ha="center", va="center", fontsize=8, bbox=backing)
        if body.was_killed:
            axis.plot(body.end - panel.begin, row, **_KILLED)


def _draw_below(axis: Axes, panel: Panel) -> None:
    times = [fired - panel.begin for fired in panel.fired]
    if times:  # a line without points upsets the layout
        axis.plot(times, [len(panel.slots)] * len(times), **_FIRED)
    for errand in panel.errands:
        ends = [errand.published - panel.begin, errand.start - panel.begin]
        axis.plot(ends, [_rows(panel) - 1] * 2, **_ERRAND)


_KILLED = {"marker": "X", "color": INK, "mec": "white", "ms": 11, "ls": "none", "zorder": 4}
# The white edge separates consecutive runs.
_ALONE = {"facecolor": ALONE, "edgecolor": "white", "lw": 0.4}
_OVERLAPPING = {"facecolor": "white", "edgecolor": TOGETHER, "hatch": "/////", "lw": 0.6}
_FIRED = {"marker": "^", "color": INK, "ms": 5, "ls": "none"}
_ERRAND = {"marker": "o", "color": ERRAND, "ms": 5, "lw": 2.5, "clip_on": False}


def _dress(axis: Axes, panel: Panel) -> None:
    axis.set_title(panel.title, loc="left", fontsize=12, color=INK, fontweight="bold")
    colour = ALONE if panel.is_good else TOGETHER
    axis.set_title(panel.verdict, loc="right", fontsize=10.5, color=colour)
    below = ["beat"] * bool(panel.fired) + ["unrelated task"] * bool(panel.errands)
    axis.set_yticks(range(_rows(panel)), _labels(panel.slots) + below)
    axis.set_ylim(_rows(panel) - 0.45, -0.55)
    axis.tick_params(length=0, labelsize=9, labelcolor=INK)
    axis.grid(axis="x", color=LINE, lw=0.8)
    axis.set_axisbelow(True)
    for side in axis.spines.values():
        side.set_color(LINE)


def _labels(slots: Sequence[tuple[str, int]]) -> list[str]:
    workers = sorted({worker for worker, _ in slots})
    if len(workers) == 1:
        return [f"process {slot + 1}" for _, slot in slots]
    return [f"worker {workers.index(worker) + 1}, process {slot + 1}" for worker, slot in slots]


def _add_legend(figure: Figure, panels: Sequence[Panel]) -> None:
    from matplotlib.lines import Line2D
    from matplotlib.patches import Patch

    entries: list[Any] = [
        Patch(color=ALONE, label="runs alone"),
        Patch(**_OVERLAPPING, label="overlaps another run"),
    ]
    if any(body.was_killed for panel in panels for body in panel.bodies):
        entries.append(Line2D([], [], **_KILLED, label="process killed"))
    if any(panel.errands for panel in panels):
        entries.append(Line2D([], [], **_ERRAND, label="waits for a free process"))
    if any(panel.fired for panel in panels):
        entries.append(Line2D([], [], **_FIRED, label="beat sends the task"))
    figure.legend(
        handles=entries, loc="outside lower center", ncols=len(entries), frameon=False, fontsize=10
    )


def _crowds(bodies: Iterable[Body]) -> list[tuple[float, float]]:
    """(start, end) of each time in which two or more were running."""
    crowds = []
    for is_crowd, group in groupby(_stretches(bodies), key=lambda stretch: stretch[2] > 1):
        if is_crowd:
            stretches = list(group)
            crowds.append((stretches[0][0], stretches[-1][1]))
    return crowds


def _stretches(bodies: Iterable[Body]) -> Iterator[tuple[float, float, int]]:
    """(start, end, how many bodies were running), for each time between two changes."""
    # At the same moment ends sort before starts: bodies that touch do not overlap.
    changes = sorted(change for body in bodies for change in ((body.start, 1), (body.end, -1)))
    running = 0
    for (time_, change), (next_time, _) in pairwise(changes):
        running += change
        yield time_, next_time, running
