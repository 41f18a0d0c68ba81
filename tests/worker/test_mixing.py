"""SingletonTask on a worker, with tasks that are made in every other way there is.

They are in ``mixing_app``, and sent by name. What needs no worker is in tests/unit/test_mixing.py.
"""

from __future__ import annotations

import pytest
from celery import Celery, chord

from celery_singleton_lock import DuplicateTaskError
from support.apps.worker_app import open_gate
from support.started.wiretap import wiretap
from support.waiting import DEADLINE


@pytest.fixture(scope="module")
def mixing_worker(launch):
    return launch(
        name="mixing",
        pool="threads",
        concurrency=8,
        app_module="support.apps.mixing_app",
        include=None,
    )


@pytest.fixture
def worker(mixing_worker, new_log):
    new_log(mixing_worker)
    return mixing_worker


@pytest.fixture
def call(app, worker):
    """A call of a task of ``mixing_app``, to be sent: ``call(name, *args)``."""

    def call(name, *args):
        return app.signature(f"worker_app.{name}", args, immutable=True, queue=worker.worker_queue)

    return call


@pytest.fixture
def send(call):
    """Sends one: ``send(name, *args)``."""
    return lambda name, *args: call(name, *args).apply_async()


WAYS = ["bound", "shared", "ClassBased", "flask_last", "flask_first", "own_request", "django"]
WAYS += ["without_super"]


@pytest.mark.parametrize("way", WAYS)
def test_a_duplicate_is_skipped_in_whatever_way_its_task_is_made(
    send, history, held_locks, label, way
):
    holder = send(way, label)
    (run,) = history.wait_for_starts(label)

    skipped = send(way, label)

    with pytest.raises(DuplicateTaskError) as caught:
        skipped.get(timeout=DEADLINE)
    assert caught.value.holder.task_id == holder.id
    assert any(f":worker_app.{way}:" in lock for lock in held_locks())
    assert run.fencing_token > 0
    open_gate(label)
    assert holder.get(timeout=DEADLINE) == label
    assert [run.task_id for run in history.runs(label)] == [holder.id]


@pytest.fixture(params=["redis", "file"])
def sender_and_worker(request, settings, start_worker, tmp_path):
    """With results in files, a task of Celery's own looks whether a chord's header is over."""
    if request.param == "redis":
        yield request.getfixturevalue("app"), request.getfixturevalue("worker")
        return
    own = {"result_backend": f"file://{tmp_path}", "include": None}
    worker = start_worker(
        pool="threads", concurrency=4, app_module="support.apps.mixing_app", **own
    )
    with Celery("sender", set_as_current=False, changes={**settings, **own}) as sender:
        yield sender, worker


def test_a_chord_of_locking_tasks_completes_and_celerys_builtin_tasks_take_no_lock(
    sender_and_worker, lock_server, new_label
):
    sender, worker = sender_and_worker
    labels = [new_label(), new_label()]
    open_gate(*labels)
    header, body = (
        sender.signature(f"worker_app.{name}", queue=worker.worker_queue)
        for name in ("bound", "collect")
    )

    with wiretap(lock_server) as tap:
        result = chord([header.clone((label,)) for label in labels], body, app=sender)()
        assert result.get(timeout=DEADLINE) == labels

    names = [words[3].split(":")[-2] for _, words in tap.commands if words[0] == "EVALSHA"]
    assert "worker_app.bound" in names
    assert [task_name for task_name in names if task_name.startswith("celery.")] == []
