from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from billiard.exceptions import WorkerLostError

from celery_singleton_lock.worker.dead_child import DeadChildrenStep
from celery_singleton_lock.worker.reporting import will_run_again_after


def test_the_pool_is_checked_for_dead_children_twice_a_second():
    worker, hub = SimpleNamespace(pool=Mock()), Mock()

    DeadChildrenStep(worker).register_with_event_loop(worker, hub)

    hub.call_repeatedly.assert_called_once_with(0.5, worker.pool.maintain_pool)


def test_a_reconnect_does_not_add_a_second_timer():
    worker, hub = SimpleNamespace(pool=Mock()), Mock()
    step = DeadChildrenStep(worker)

    step.register_with_event_loop(worker, hub)
    step.register_with_event_loop(worker, hub)

    hub.call_repeatedly.return_value.cancel.assert_called_once_with()


@pytest.mark.parametrize(("retries", "max_retries"), [(0, 1), (5, None)])
def test_a_lost_run_with_retries_left_is_expected_to_run_again(retries, max_retries):
    assert _comes_again(retries, max_retries)


def test_a_lost_run_whose_retries_are_used_up_is_not_expected_to_run_again():
    assert not _comes_again(1, 1)


def _comes_again(retries, max_retries):
    task = SimpleNamespace(
        retry_on_worker_lost=True,
        max_retries=max_retries,
        acks_late=True,
        reject_on_worker_lost=True,
    )
    context = SimpleNamespace(retries=retries)
    return will_run_again_after(SimpleNamespace(task=task, _context=context), WorkerLostError())
