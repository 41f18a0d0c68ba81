"""R1, for each way in which Celery can start a task: none but ``run()`` overlaps with a holder."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest
from celery import chord, group

from celery_singleton_lock import locks
from celery_singleton_lock.body import direct
from support.apps.worker_app import add, open_gate
from support.tasks.second_instances import FROM_A_TASK, fail, start_sync, sync
from support.waiting import DEADLINE, wait_until
from timeline import most_at_once


def step(task, queue, *args):
    return task.si(*args).set(queue=queue)


def sent(make):
    """Send what ``make`` returns, and wait until Celery is done with it."""
    return lambda label, queue: (
        make(label, queue).apply_async(queue=queue).get(timeout=DEADLINE, propagate=False)
    )


def from_a_task(how):
    return sent(lambda label, _: start_sync.si(how, label))


def as_follower(option, first, *args):
    def send(label, queue):
        follower = step(sync, queue, label)
        result = follower.freeze()
        first.apply_async(args, queue=queue, **{option: follower})
        result.get(timeout=DEADLINE, propagate=False)

    return send


#: Each gets the label and the worker's queue, and returns when that call has ended.
WAYS = {
    "apply_async": sent(lambda label, _: sync.s(label)),
    "a countdown": sent(lambda label, _: sync.s(label).set(countdown=0.1)),
    "send_task": lambda label, queue: sync.app.send_task(sync.name, [label], queue=queue).get(
        timeout=DEADLINE, propagate=False
    ),
    "a retry": sent(lambda label, _: sync.s(label).set(retries=1)),
    "a chain": sent(lambda label, queue: step(add, queue, 1, 2) | step(sync, queue, label)),
    "a group": sent(lambda label, _: group(sync.s(label), sync.s(label))),
    "a chord's header": sent(lambda label, queue: chord([sync.s(label)], step(add, queue, 1, 2))),
    "a chord's body": sent(lambda label, queue: chord([add.s(1, 2)], step(sync, queue, label))),
    "a link": as_follower("link", add, 1, 2),
    "an errback that is sent": as_follower("link_error", fail),
    "map": sent(lambda label, _: sync.map([label, label])),
    "starmap": sent(lambda label, _: sync.starmap([(label,)])),
    "chunks": sent(lambda label, _: sync.chunks([(label,)] * 4, 2).group()),
    **{f"{how} in a task": from_a_task(how) for how in FROM_A_TASK},
    "a direct call in a script": lambda label, _: sync(label),
    "apply in a script": lambda label, _: sync.apply((label,)),
    "an eager chain in a script": lambda label, _: (sync.si(label) | add.si(1, 2)).apply(),
    "run in a script": lambda label, _: sync.run(label),
}


@pytest.mark.by_version
@pytest.mark.parametrize("way", WAYS)
def test_a_second_instance_does_not_start_beside_a_running_one(
    app, worker, history, label, monkeypatch, way
):
    def is_decided():
        is_waiting = locks(app).status(sync.lock(label).key).waiting
        return is_waiting or second.done() or len(history.runs(label)) > 1

    monkeypatch.setattr(direct, "is_in_test_runner", lambda: False)
    first = sync.apply_async((label,), queue=worker.worker_queue)
    history.wait_for_starts(label)

    with ThreadPoolExecutor(1) as script:
        second = script.submit(WAYS[way], label, worker.worker_queue)
        try:
            wait_until(is_decided, "the second one waits, is skipped, or runs")
        finally:
            open_gate(label)
        second.result()

    assert first.get(timeout=DEADLINE) == label
    assert most_at_once(history.runs(label)) == (2 if way.startswith("run ") else 1)
    if "direct" in way or "map" in way or way == "chunks":  # those are never skipped
        assert len(history.runs(label)) == 1 + {"map": 2, "chunks": 4}.get(way, 1)
