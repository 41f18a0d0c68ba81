"""R6 for canvases of any shape: one duplicate in each, and every part of them comes to an end."""

from __future__ import annotations

import threading
from collections import Counter
from uuid import uuid4

import pytest
import redis
from celery import chain, chord, group, states

from celery_singleton_lock import testing
from support.apps.worker_app import note_error
from support.asking import has_done_all
from support.tables.conflicts import FAIL, JOIN, SKIP
from support.tasks.conflict_tasks import DUPLICATES, SHARED, step
from support.waiting import DEADLINE, wait_until
from support.worker.random_canvases import DUPLICATE, RandomCanvas

POLICIES = [SKIP, FAIL, JOIN]
#: Seconds for all; a part that never ends does not take them, for the worker is idle then.
LONGEST = 5 * DEADLINE


class Sent:
    """A canvas that was published; each part is made when its name is looked up."""

    def __init__(self, canvas, policy, duplicate, label, queue):
        self.canvas, self.ids, self._policy = canvas, {}, policy
        self._duplicate, self._label, self._queue = duplicate, label, queue
        eval(canvas.text, {}, _Names(self)).apply_async(queue=queue)

    @property
    def with_errback(self):
        """The parts whose errback has to run; of others it may."""
        has_own = self.canvas.has_errback and self._policy is not SKIP
        return self.canvas.with_errback | ({DUPLICATE} if has_own else set())

    def part(self, name):
        signature = self._duplicate if name == DUPLICATE else step.si(self._label, name)
        self.ids[name] = str(uuid4())
        return signature.clone().set(task_id=self.ids[name], queue=self._queue)

    def faults(self, state_of, bodies, errbacks):
        """What is not as it should be, for people."""
        for name in sorted(self.canvas.parts):
            task_id, runs = self.ids[name], name in self.canvas.run
            state = state_of[task_id]
            if state not in states.READY_STATES or (state == states.SUCCESS) != runs:
                yield f"{name} is {state}"
            if bodies[task_id] != runs:
                yield f"{name} has run {bodies[task_id]} times"
            if errbacks[task_id] > 1 or (name in self.with_errback and not errbacks[task_id]):
                yield f"the errback of {name} has run {errbacks[task_id]} times"


class _Names(dict):
    def __init__(self, sent):
        super().__init__(chain=chain, chord=chord, group=group, errback=note_error.s(sent._label))
        self._sent = sent

    def __missing__(self, name):
        return self._sent.part(name)


@pytest.fixture
def held(app, label):
    """The lock, held by a run that is the same call as a duplicate which joins it."""
    with testing.held(SHARED[False].lock(label, DUPLICATE, True)) as holder:
        yield holder


#: Of redis-py 5.2. Collecting a result object gives up its subscription: if that happens while its
#: pool is locked, as it may among hundreds of chords, the process hangs, whatever its tasks are.
POOL_CAN_LOCK_ITSELF_OUT = type(redis.ConnectionPool()._lock) is type(threading.Lock())


@pytest.mark.skipif(
    POOL_CAN_LOCK_ITSELF_OUT,
    reason="this redis-py hangs when a result is collected while its pool is locked",
)
@pytest.mark.nightly(part="slow")
@pytest.mark.parametrize("policy", POLICIES, ids=lambda policy: policy.name)
def test_every_part_of_any_canvas_with_a_duplicate_comes_to_an_end(
    given, app, worker, new_log, redis_server, history, held, label, policy
):
    log = new_log(worker)
    if policy is JOIN:
        duplicate = SHARED[False].si(label, DUPLICATE, True)
    else:
        duplicate = DUPLICATES[policy.name, False].si(label, DUPLICATE, policy.name)
    canvases = map(RandomCanvas.of, range(POLICIES.index(policy), given.canvases, len(POLICIES)))

    sent = [Sent(canvas, policy, duplicate, label, worker.worker_queue) for canvas in canvases]
    if policy is JOIN:
        joined = [f"[{case.ids[DUPLICATE]}] {JOIN.did}" for case in sent]
        wait_until(lambda: all(text in log() for text in joined), "all have joined it", LONGEST)
        app.backend.store_result(held.task_id, KeyError(label), states.FAILURE)
    wait_until(lambda: has_done_all(app, worker, redis_server), "the worker has done all", LONGEST)

    ids = [task_id for case in sent for task_id in case.ids.values()]
    state_of = {task_id: app.backend.get_state(task_id) for task_id in ids}
    runs = history.runs(label)
    errbacks = Counter(run.task_id for run in runs if run.task_name == note_error.name)
    bodies = Counter(run.task_id for run in runs if run.task_name != note_error.name)
    faults = {
        case.canvas.text: found
        for case in sent
        if (found := [*case.faults(state_of, bodies, errbacks)])
    }
    assert not faults, "\n".join(f"{text}: {found}" for text, found in faults.items())
