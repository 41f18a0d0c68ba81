"""Workflows of any shape, while children and whole workers are killed at random.

The short form runs in the matrix, the long one by ``tox run -e long``.
"""

from __future__ import annotations

import re
import time
from itertools import count

import pytest
from celery import chain, chord, group, states

from history import Run
from random_canvases import RandomCanvas
from random_kills import Killer, plan
from shape_tasks import first, step
from waiting import DEADLINE, SHORT_TTL, wait_until
from workflow_stage import staged

pytestmark = [pytest.mark.matrix, pytest.mark.long]

LABELS = ("a", "b", "c", "d", "e")
#: Workflows of each label that are published and have no answer: one runs, and one waits.
OPEN = 2
LATE = {"task_acks_late": True, "task_reject_on_worker_lost": True}


class Workflows:
    """The load of a ``Killer``: random canvases, published as fast as they are answered."""

    def __init__(self, stage, seed):
        self._stage, self._seeds = stage, count(seed * 10_000)
        self.open, self.answered = {}, 0

    def top_up(self):
        """A call may never be answered, so a free lock gets a new call however many are open."""
        self.look()
        for label in LABELS:
            waiting = [*self.open.values()].count(label)
            if waiting < OPEN or not self._stage.holders(label):
                steps = canvas(RandomCanvas.of(next(self._seeds)), label)
                self.open[self._stage.send(first.si(label, "first", steps))] = label

    def look(self):
        """Forget the calls that have their answer."""
        for task_id in list(self.open):
            if self._stage.state(task_id) in states.READY_STATES:
                del self.open[task_id]
                self.answered += 1

    def undone(self):
        return set()  # the first run's task id has no message while its steps run

    def runs(self):
        last = {each.pid: each for label in LABELS for each in self._stage.notes(label)}
        return [Run("", "", "", pid, 0, 0, 0.0) for pid, each in last.items() if each.is_start]


def canvas(random, label):
    names = {"chain": chain, "chord": chord, "group": group, "errback": step.si(label, "errback")}
    parts = {name: step.si(label, name, 0.1) for name in random.parts}
    return eval(random.text, names, parts) | step.si(label, "last")


def overlapping(notes):
    """Bodies during which a body of another workflow has started or ended."""
    # The errbacks of a refused step run without the lock.
    notes = [each for each in notes if each.workflow or each.name != "errback"]
    began = {}
    for position, note in enumerate(notes):
        if note.is_start:
            began[note.pid] = position
            continue
        during = notes[began[note.pid] + 1 : position]
        if not note.holders or any(
            not note.workflow or e.workflow != note.workflow for e in during
        ):
            yield note, during


def stalled_by_celery(stage):
    """The first calls of workflows in which a child died just after it had stored a step's result.

    Celery 5.7 acknowledges such a step. If the child had not yet told the step's chord, nobody
    does, so the chord never ends. That is the same without a lock.
    """
    acknowledged = re.findall(r"\[(\S+)\] succeeded before the worker was lost", stage.logs())
    notes = (each for label in LABELS for each in stage.notes(label))
    return {each.root_id for each in notes if each.task_id in acknowledged}


@pytest.mark.parametrize("is_late", [True, pytest.param(False, marks=pytest.mark.only_long)])
def test_whatever_is_killed_no_two_workflows_overlap_and_no_lock_stays(
    given, launch_worker, kill_settings, broker, is_late
):
    print(f"To repeat the plan, though not the timing: --seed={given.seed}")
    settings = {**kill_settings, "worker_prefetch_multiplier": 4, "singleton_lock_ttl": SHORT_TTL}
    # A worker that is killed after it has acknowledged a message early may lose that step.
    settings |= LATE if is_late else {"singleton_lock_reservation_ttl": 2 * SHORT_TTL}
    with staged(launch_worker, **settings) as stage:
        load = Workflows(stage, given.seed)
        killer = Killer(stage.start(2), broker, load)

        def go_on():
            load.top_up()
            time.sleep(0.05)

        for kill in plan(given.seed, given.child_kills, given.worker_kills):
            due = time.monotonic() + kill.delay
            while time.monotonic() < due:
                killer.supervise()
                go_on()
            # A worker can be killed only while it waits for a message, so let the queue run dry.
            killer.carry_out(kill, load.look if kill.target == "worker" else go_on)
        wait_until(killer.is_idle, "every message is acknowledged", 3 * DEADLINE)
        wait_until(lambda: not stage.left_in_store(), "no lock is left")
        load.look()

        print(f"{load.answered} workflows, {len(killer.kills)} kills, {len(load.open)} unanswered")
        assert [found for label in LABELS for found in overlapping(stage.notes(label))] == []
        if is_late:
            assert load.open.keys() <= stalled_by_celery(stage)
        assert load.answered > len(LABELS)
