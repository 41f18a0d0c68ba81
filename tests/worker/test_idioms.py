"""Celery's own idioms on a first call, a duplicate and a late repeat, beside a plain task (R13).

Each entry of ``SHARING`` and ``REPEATING`` is on the manual's page of differences.
"""

from __future__ import annotations

import gc
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from uuid import uuid4

import celery
import pytest
from celery.result import GroupResult, ResultSet

from support.apps.worker_app import add, close_gate, open_gate
from support.asking import ask
from support.tasks.held_messages import held_queue, pass_on
from support.tasks.idiom_tasks import TASKS
from support.waiting import DEADLINE, wait_until

pytestmark = pytest.mark.by_version

FILE = "the file"


class Callers:
    """Two equal calls, whose messages are held until :meth:`finish`.

    Attributes:
        own: The result that the idiom is used on.
        other: The result of the other caller.
    """

    def __init__(self, task, role, label, worker, stranger, history):
        self.task, self.label, self.worker = task, label, worker
        self.stranger, self.history = stranger, history
        self._held = []
        first = self.call()
        if role == "late repeat":
            self.finish()
            close_gate(label)
        second = self.call()
        self.own, self.other = (first, second) if role == "first call" else (second, first)

    def call(self):
        result = self.task.apply_async((self.label,), queue=held_queue(self.label))
        if not getattr(result, "is_duplicate", False):
            self._held.append(result.id)
        return result

    def start(self):
        """Returns the ids of the messages that the worker has got."""
        sent, self._held = self._held, []
        pass_on(self.label, self.worker, len(sent))
        return sent

    def finish(self):
        """Let all calls end, without touching their callers' results or backend."""
        open_gate(self.label)
        for task_id in self.start():
            wait_until(self.stranger.AsyncResult(task_id).ready, "the call has ended")
        if self.task.name != TASKS["plain"].name:
            wait_until(lambda: self.task.holder(self.label) is None, "the lock is free")

    def wait_until_heard(self):
        ask(self.task.app, self.worker.hostname(), "ping")

    def stored(self, result):
        return self.stranger.AsyncResult(result.id).state


def get(callers):
    callers.finish()
    return callers.own.get(timeout=DEADLINE), callers.other.get(timeout=DEADLINE)


def ready(callers):
    before = callers.own.ready()
    callers.finish()
    return before, callers.own.ready()


def state(callers):
    before = callers.own.state
    callers.finish()
    return before, callers.own.state


def forget(callers):
    callers.finish()
    callers.own.forget()
    return callers.stored(callers.own)


def revoke(callers):
    callers.own.revoke()
    callers.wait_until_heard()
    callers.finish()
    return callers.stored(callers.own)


def terminate(callers):
    sent = callers.start()
    runs = partial(callers.history.runs, callers.label)
    wait_until(lambda: {run.task_id for run in runs()} >= set(sent), "they run")
    callers.own.revoke(terminate=True)
    callers.wait_until_heard()
    callers.finish()
    for task_id in sent:
        wait_until(callers.stranger.AsyncResult(task_id).ready, "the call has ended")
    return callers.stored(callers.own)


def then(callers):
    called = set()
    callers.own.then(lambda _: called.add("own"))
    if not callers.other.ready():
        callers.other.then(lambda _: called.add("other"))
    callers.finish()
    callers.own.ready()  # a call that had ended before sends no message
    later = add.apply_async((1, 2), queue=callers.worker.worker_queue, countdown=0.2)
    later.get(timeout=DEADLINE)  # this reads the messages about all earlier results
    return sorted(called)


def as_set(callers):
    return ResultSet([callers.own, callers.other], app=callers.task.app)


def get_of_a_set(callers):
    callers.finish()
    return as_set(callers).get(timeout=DEADLINE)


def join_of_a_set(callers):
    callers.finish()
    return as_set(callers).join(timeout=DEADLINE)


def completed_count_of_a_set(callers):
    callers.finish()
    return as_set(callers).completed_count()


def revoke_of_a_set(callers):
    as_set(callers).revoke()
    callers.wait_until_heard()
    callers.finish()
    return callers.stored(callers.own)


def save_and_restore_of_a_group(callers):
    saved = GroupResult(str(uuid4()), [callers.own, callers.other], app=callers.task.app).save()
    callers.finish()
    return GroupResult.restore(saved.id, app=callers.stranger).join(timeout=DEADLINE)


IDIOMS = [get, ready, state, forget, revoke, terminate, then, get_of_a_set, join_of_a_set]
IDIOMS += [completed_count_of_a_set, revoke_of_a_set, save_and_restore_of_a_group]
ROLES = ["first call", "duplicate", "late repeat"]

#: What differs from a plain task if the two callers have one id, while that call has not ended.
SHARING = {
    forget: {"other": "PENDING"},
    revoke: {"other": "REVOKED"},
    terminate: {"other": "REVOKED"},
    get_of_a_set: {"own": [None, FILE]},
}
#: Likewise, if it had succeeded before the second caller came.
REPEATING = {
    ready: {"own": (True, True)},
    state: {"own": ("SUCCESS", "SUCCESS")},
    forget: {"other": "PENDING"},
    revoke: {"own": "SUCCESS"},
    terminate: {"own": "SUCCESS"},
    revoke_of_a_set: {"own": "SUCCESS"},
    get_of_a_set: SHARING[get_of_a_set],
}


def differences(idiom, role, name):
    found = SHARING.get(idiom, {})
    if role == "late repeat":
        found = REPEATING.get(idiom, {}) if name == "order" else {}
    if (idiom, name) == (forget, "order"):  # it does not run again, and its result is gone
        return {**found, "next": "REVOKED"}
    return found


@pytest.mark.parametrize("role", ROLES)
@pytest.mark.parametrize("idiom", IDIOMS)
def test_an_idiom_works_as_on_a_plain_task(idiom, role, worker, stranger, history, new_label):
    ask(stranger, worker.hostname(), "ping")  # or it might miss a revoke

    def observe(name):
        callers = Callers(TASKS[name], role, new_label(), worker, stranger, history)
        seen = {"own": idiom(callers), "other": callers.stored(callers.other)}
        following = callers.call()
        callers.finish()
        return {**seen, "next": callers.stored(following)}

    plain = observe("plain")
    names = "unique", "one ahead", "order"

    assert plain["next"] == "SUCCESS"
    assert {name: observe(name) for name in names} == {
        name: plain | differences(idiom, role, name) for name in names
    }


@pytest.mark.parametrize("second_click", ["waits too", "leaves", "asks for the state"])
def test_callers_who_share_an_id_and_a_backend_each_get_the_result(
    worker, history, label, second_click
):
    first = TASKS["order"].apply_async((label,), queue=worker.worker_queue)
    history.wait_for_starts(label)
    waiting = [first, TASKS["order"].delay(label)]
    with pytest.raises(celery.exceptions.TimeoutError):
        first.get(timeout=0.01)  # from now on, it is the one that an older Celery would wake
    if second_click == "leaves":
        del waiting[1]
        gc.collect()
    if second_click == "asks for the state":
        open_gate(label)
        wait_until(waiting.pop().ready, "the order has ended")

    with ThreadPoolExecutor(1) as pool:
        answer = pool.submit(waiting[-1].get, timeout=DEADLINE)
        time.sleep(0.3)  # if it is not waiting by then, the test only shows less
        open_gate(label)

        assert answer.result() == FILE
    assert first.get(timeout=DEADLINE) == FILE
