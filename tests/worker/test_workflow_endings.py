"""Shapes of workflows, and endings of one step in them: the lock lasts exactly until the last step.

The table is in ``tests/support/apps/shape_tasks.py``. In each cell, a second workflow waits for the
lock. All cells of a test run at once, on the same workers.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import pairwise, product
from uuid import uuid4

import celery
import pytest

from asking import command
from shape_tasks import ENDINGS, first, shaped, shapes, step, victim, with_errbacks
from waiting import DEADLINE, SHORT_TTL, wait_until
from workflow_stage import staged

pytestmark = pytest.mark.by_version

SHAPES = list(shapes("", "success"))
#: Not a shape: the first run itself is the victim.
FIRST_RUN = "first-run"
KNOWN = [each for each in ENDINGS if each != "killed-retried" or celery.VERSION >= (5, 7)]
NEVER_STARTS = ("revoked", "expired")
#: On a busy machine, a time limit can also come before the body's first line.
MAY_NOT_START = (*NEVER_STARTS, "soft", "hard")
NEEDS_CHILD = ("soft", "hard", "exit", "killed", "killed-late", "killed-retried", "terminated")
WITHOUT_CHILDREN = [each for each in KNOWN if each not in NEEDS_CHILD]
OF_FIRST_RUN = [(FIRST_RUN, each) for each in KNOWN if each not in NEVER_STARTS]


def sample(endings, per_shape):
    """So many endings for each shape, each of them about equally often."""
    return [
        (shape, endings[(row * per_shape + column) % len(endings)])
        for row, shape in enumerate(SHAPES)
        for column in range(min(per_shape, len(endings)))
    ]


def begin(stage, label, shape, ending):
    call = shaped.si(label, shape, ending)
    if shape == FIRST_RUN:
        call = with_errbacks(victim(label, ending, is_first_run=True), label)
        call.link(step.si(label))
    elif shape == "first-in-chain":
        steps = [with_errbacks(each, label) for each in shapes(label, ending)[shape]().tasks]
        for each in steps:  # as Celery does for a chain
            each.options.setdefault("task_id", uuid4().hex)
        # Protocol 1 has no field for the rest of a chain.
        call.set(**{"link": steps} if stage.app.conf.task_protocol == 1 else {"chain": steps[::-1]})
    stage.send(call, task_id=f"{label}.1")


def fault_of(stage, label, shape, ending, log):
    notes = stage.notes(label)
    # If an errback raises, Celery reports the failure again after the step's end.
    if ending == "errback-raises":
        notes = [each for each in notes if each.name not in ("errback", "alarm")]
    names = [each.name for each in notes]
    if "second" not in names:
        return "the lock has stayed"
    if f"[{label}.1] has lost the lock" in log:
        return "a step was refused"
    if without := [each for each in notes if each.holders != [f"{label}.{1 + is_second(each)}"]]:
        return f"without its lock: {without}"
    # A first run that is delivered again has no step that could keep the lock for it.
    may_follow = shape == FIRST_RUN and ending in ("killed-late", "requeue")
    if names[-2:] != ["second"] * 2 and not may_follow:
        return f"the second workflow came too early: {names}"
    if any(a == b for a, b in pairwise(each.is_start for each in notes if each.name == "same")):
        return "two steps had the inner lock at once"
    if "victim" not in names and ending not in MAY_NOT_START:
        return "the victim has not run"
    has_errbacks = shape in ("chain", FIRST_RUN) and ending in ("error", "killed")
    if has_errbacks and not {"errback", "alarm"} <= set(names):
        return f"an errback has not run: {names}"
    return None


def is_second(note):
    return note.name == "second"


def check(stage, cells):
    labels = {f"{shape}:{ending}": (shape, ending) for shape, ending in cells}
    revoked = [label for label, (_, ending) in labels.items() if ending == "revoked"]
    for worker in stage.workers:
        command(stage.app, worker.hostname(), "revoke", task_id=revoked)
    unsent, begun, waiting = list(labels), set(), set()

    def have_all_ended():
        """The second call is sent once the first has the lock, or has had it."""
        for label in list(begun):
            if stage.notes(label) or stage.state(f"{label}.1") == "FAILURE":
                stage.send(first.si(label, "second"), task_id=f"{label}.2")
                begun.remove(label)
                waiting.add(label)
        for label in list(waiting):
            if sum(map(is_second, stage.notes(label))) == 2:
                waiting.remove(label)
        while unsent and len(begun) < 2:  # else all steps would queue behind all first runs
            begin(stage, label := unsent.pop(), *labels[label])
            begun.add(label)
        return not (unsent or begun or waiting)

    with suppress(AssertionError):  # to say which cells are wrong
        wait_until(have_all_ended, "all second workflows have run", DEADLINE + len(labels))
    stage.wait_until_idle()

    log = stage.logs()
    faults = {label: fault_of(stage, label, *cell, log) for label, cell in labels.items()}
    assert not any(faults.values()), "\n".join(f"{k}: {v}" for k, v in faults.items() if v)
    wait_until(lambda: not stage.left_in_store(), "no lock and no step is left")


@pytest.mark.long
def test_the_lock_lasts_until_the_last_step_has_ended(given, launch_worker):
    with staged(launch_worker) as stage:
        stage.start(2)
        check(stage, [*sample(KNOWN, given.endings_per_shape), *OF_FIRST_RUN])


@pytest.mark.matrix
def test_chords_that_poll_keep_the_lock_but_not_for_a_part_that_never_ends(launch_worker, tmp_path):
    endings = ("success", "error", "retry", "hard", "killed", "ignore")
    with staged(
        launch_worker,
        result_backend=tmp_path.as_uri(),
        result_chord_retry_interval=0.3,
        singleton_lock_reservation_ttl=2 * SHORT_TTL,
    ) as stage:
        stage.start(2)
        check(stage, product(("chord", "chord-in-chord", "step-replaces"), endings))


@pytest.mark.long
@pytest.mark.parametrize("pool", ["threads", "solo", "gevent"])
def test_it_does_so_on_pools_without_children(given, launch_worker, pool):
    with staged(launch_worker) as stage:
        stage.start(2, pool=pool, concurrency=1 if pool == "solo" else 4)
        # Celery's solo worker does not survive an errback that raises.
        endings = [each for each in WITHOUT_CHILDREN if (pool, each) != ("solo", "errback-raises")]
        cells = sample(endings, given.endings_per_shape // 2)
        if pool == "gevent":  # it has time limits, and a newer Celery can terminate a greenlet
            kills = ("hard", "terminated") if celery.VERSION >= (5, 7) else ("hard",)
            cells += product(("chain", "chord", FIRST_RUN), kills)
        check(stage, [*cells, (FIRST_RUN, "error"), (FIRST_RUN, "retry")])


@pytest.mark.long
@pytest.mark.matrix
def test_it_does_so_on_rabbitmq(given, launch_worker, rabbitmq):
    with staged(launch_worker, broker_url=rabbitmq.url) as stage:
        stage.start(2)
        expired = product(SHAPES, ["expired"])  # RabbitMQ can drop these by itself
        check(stage, [*sample(KNOWN, given.endings_per_shape // 2), *OF_FIRST_RUN, *expired])


@pytest.mark.matrix
def test_it_does_so_with_message_protocol_1(launch_worker):
    with staged(launch_worker, task_protocol=1) as stage:
        stage.start(2)
        check(stage, [*sample(KNOWN, 1), *OF_FIRST_RUN])


@pytest.mark.matrix
@pytest.mark.skipif(celery.VERSION < (5, 7), reason="Celery can spawn its children since 5.7")
def test_it_does_so_in_spawned_children(launch_worker):
    with staged(
        launch_worker, worker_pool_start_method="spawn", worker_proc_alive_timeout=60
    ) as stage:
        stage.start(concurrency=2)
        check(stage, [*sample(WITHOUT_CHILDREN, 1), ("chord", "killed"), (FIRST_RUN, "killed")])
