"""A workflow's lock. Eager steps run inside the first task, so they would be under its lock anyway.

That is why the last line checks the option. To see what queues and countdowns do, use a worker.
"""

from shop import load, nightly

from celery_singleton_lock.testing import assert_duplicate, assert_free, held


def test_a_second_pipeline_is_skipped():
    with held(nightly.lock()) as holder:
        assert_duplicate(nightly.delay(), of=holder)


def test_the_lock_covers_the_whole_chord(monkeypatch):
    holders = []
    monkeypatch.setattr(load, "run", lambda branch: holders.append(nightly.holder().task_id))

    result = nightly.delay()

    assert result.get() == "loaded 2 branches"
    assert holders == [result.id, result.id]
    assert_free(nightly.lock())
    assert nightly.lock_scope == "workflow"
