"""Shapes of workflows, and endings of one step in them: the lock lasts exactly until the last step.

The table is in ``tests/support/tasks/shape_tasks.py``. In each cell, a second workflow waits for
the lock. All cells of a test run at once, on the same workers.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import pairwise, product
from uuid import uuid4

import celery
import pytest

from support.asking import ask, command
from support.tasks.shape_tasks import ENDINGS, first, shaped, shapes, step, victim, with_errbacks
from support.tasks.shape_tasks import notes as notes_of
from support.waiting import DEADLINE, SHORT_TTL, wait_until
from support.worker.shaped_workflows import SHAPED, left_in_store, send

SLOW = pytest.mark.nightly(part="slow")

SHAPES = list(shapes("", "success"))
#: These run on each version of Celery. So do all others, but at night.
BASIC = ("chain", "chord")
#: Not a shape: the first run itself is the victim.
FIRST_RUN = "first-run"
KNOWN = [ending for ending in ENDINGS if ending != "killed-retried" or celery.VERSION >= (5, 7)]
NEVER_STARTS = ("revoked", "expired")
#: On a busy machine, a time limit can also come before the body's first line.
MAY_NOT_START = (*NEVER_STARTS, "soft", "hard")
NEEDS_CHILD = ("soft", "hard", "exit", "killed", "killed-late", "killed-retried", "terminated")
WITHOUT_CHILDREN = [ending for ending in KNOWN if ending not in NEEDS_CHILD]
OF_FIRST_RUN = [(FIRST_RUN, ending) for ending in KNOWN if ending not in NEVER_STARTS]
#: Polls for a chord with an ignored part; and a thread's run whose error has left Celery's tracer.
ENDLESS = {"celery.chord_unlock", "errback-raises-False"}


@pytest.fixture(scope="module")
def shared(open_fleet):
    with open_fleet(**SHAPED) as fleet:
        fleet.start(2)
        yield fleet


@pytest.fixture
def fleet(shared, new_log):
    for worker in shared.workers:
        new_log(worker)
    return shared


def calls_of(fleet):
    """The names of the tasks that the workers have."""
    return {
        entry.get("request", entry)["name"]
        for worker, question in product(fleet.workers, ("scheduled", "reserved", "active"))
        for entry in ask(fleet.app, worker.hostname(), question)
    }


def begin(fleet, label, shape, ending):
    call = shaped.si(label, shape, ending)
    if shape == FIRST_RUN:
        call = with_errbacks(victim(label, ending, is_first_run=True), label)
        call.link(step.si(label))
    elif shape == "first-in-chain":
        steps = [with_errbacks(task, label) for task in shapes(label, ending)[shape]().tasks]
        for part in steps:  # as Celery does for a chain
            part.options.setdefault("task_id", uuid4().hex)
        # Protocol 1 has no field for the rest of a chain.
        call.set(**{"link": steps} if fleet.app.conf.task_protocol == 1 else {"chain": steps[::-1]})
    send(fleet, call, task_id=f"{label}.1")


def fault_of(label, shape, ending, log):
    notes = notes_of(label)
    # If an errback raises, Celery reports the failure again after the step's end.
    if ending == "errback-raises":
        notes = [note for note in notes if note.name not in ("errback", "alarm")]
    names = [note.name for note in notes]
    if "second" not in names:
        return "the lock has stayed"
    if f"[{label}.1] has lost the lock" in log:
        return "a step was refused"
    if without := [note for note in notes if note.holders != [f"{label}.{1 + is_second(note)}"]]:
        return f"without its lock: {without}"
    # A first run that is delivered again has no step that could keep the lock for it.
    may_follow = shape == FIRST_RUN and ending in ("killed-late", "requeue")
    if names[-2:] != ["second"] * 2 and not may_follow:
        return f"the second workflow came too early: {names}"
    if any(a == b for a, b in pairwise(note.is_start for note in notes if note.name == "same")):
        return "two steps had the inner lock at once"
    if "victim" not in names and ending not in MAY_NOT_START:
        return "the victim has not run"
    has_errbacks = shape in ("chain", FIRST_RUN) and ending in ("error", "killed")
    if has_errbacks and not {"errback", "alarm"} <= set(names):
        return f"an errback has not run: {names}"
    return None


def is_second(note):
    return note.name == "second"


def check(fleet, cells):
    prefix = uuid4().hex[:8]
    labels = {f"{prefix}:{shape}:{ending}": (shape, ending) for shape, ending in cells}
    revoked = [label for label, (_, ending) in labels.items() if ending == "revoked"]
    for worker in fleet.workers:
        command(fleet.app, worker.hostname(), "revoke", task_id=revoked)
    unsent, begun, waiting = list(labels), set(), set()

    def have_all_ended():
        """The second call is sent once the first has the lock, or has had it."""
        for label in list(begun):
            if notes_of(label) or fleet.app.backend.get_state(f"{label}.1") == "FAILURE":
                send(fleet, first.si(label, "second"), task_id=f"{label}.2")
                begun.remove(label)
                waiting.add(label)
        for label in list(waiting):
            if sum(map(is_second, notes_of(label))) == 2:
                waiting.remove(label)
        while unsent and len(begun) < 2:  # else all steps would queue behind all first runs
            begin(fleet, label := unsent.pop(), *labels[label])
            begun.add(label)
        return not (unsent or begun or waiting)

    with suppress(AssertionError):  # to say which cells are wrong
        wait_until(have_all_ended, "all second workflows have run", DEADLINE + len(labels))
    wait_until(lambda: calls_of(fleet) <= ENDLESS, "the workers are idle")

    log = fleet.logs()
    faults = {label: fault_of(label, *cell, log) for label, cell in labels.items()}
    assert not any(faults.values()), "\n".join(f"{k}: {v}" for k, v in faults.items() if v)
    wait_until(lambda: not left_in_store(fleet), "no lock and no step is left")


@pytest.mark.parametrize(
    "shape",
    [pytest.param(shape, marks=[pytest.mark.by_version] * (shape in BASIC)) for shape in SHAPES],
)
def test_the_lock_lasts_until_the_last_step_has_ended(fleet, shape):
    check(fleet, product([shape], KNOWN))


@pytest.mark.by_version
def test_the_lock_lasts_until_the_last_step_however_the_first_run_ends(fleet):
    check(fleet, OF_FIRST_RUN)


@SLOW
@pytest.mark.by_version
def test_chords_that_poll_keep_the_lock_but_not_for_a_part_that_never_ends(new_fleet, tmp_path):
    endings = ("success", "error", "retry", "hard", "killed", "ignore")
    fleet = new_fleet(
        **SHAPED,
        result_chord_retry_interval=0.3,
        singleton_lock_reservation_ttl=2 * SHORT_TTL,
    )
    fleet.start(2, result_backend=tmp_path.as_uri())
    check(fleet, product(("chord", "chord-in-chord", "step-replaces"), endings))


@SLOW
@pytest.mark.by_version
@pytest.mark.parametrize("pool", ["threads", "solo", "gevent"])
def test_the_lock_lasts_until_the_last_step_on_pools_without_child_processes(new_fleet, pool):
    fleet = new_fleet(**SHAPED)
    fleet.start(2, pool=pool, concurrency=1 if pool == "solo" else 4)
    # Celery's solo worker does not survive an errback that raises.
    endings = [
        ending for ending in WITHOUT_CHILDREN if (pool, ending) != ("solo", "errback-raises")
    ]
    cells = list(product(SHAPES, endings))
    if pool == "gevent":  # it has time limits, and a newer Celery can terminate a greenlet
        kills = ("hard", "terminated") if celery.VERSION >= (5, 7) else ("hard",)
        cells += product(("chain", "chord", FIRST_RUN), kills)
    check(fleet, [*cells, (FIRST_RUN, "error"), (FIRST_RUN, "retry")])


@SLOW
@pytest.mark.by_version
def test_the_lock_lasts_until_the_last_step_on_rabbitmq(new_fleet):
    fleet = new_fleet("direct", **SHAPED)
    fleet.start(2)
    check(fleet, [*product(SHAPES, KNOWN), *OF_FIRST_RUN])


@SLOW
@pytest.mark.by_version
def test_the_lock_lasts_until_the_last_step_with_message_protocol_1(new_fleet):
    fleet = new_fleet(**SHAPED, task_protocol=1)
    fleet.start(2)
    # Celery sends some steps twice. If one copy is killed or terminated, the other one still runs.
    endings = ("success", "error", "retry", "hard", "revoked", "expired", "requeue")
    check(fleet, [*product(SHAPES, endings), *OF_FIRST_RUN])


@SLOW
@pytest.mark.by_version
@pytest.mark.skipif(celery.VERSION < (5, 7), reason="Celery can spawn its children since 5.7")
def test_the_lock_lasts_until_the_last_step_in_spawned_children(new_fleet):
    fleet = new_fleet(**SHAPED, worker_pool_start_method="spawn", worker_proc_alive_timeout=60)
    fleet.start(concurrency=2)
    check(fleet, [*product(SHAPES, WITHOUT_CHILDREN), ("chord", "killed"), (FIRST_RUN, "killed")])
