"""Fixtures for a library that stores IGNORED after each ``Ignore``."""

from __future__ import annotations

from unittest.mock import patch

import pytest
from celery.backends.cache import CacheBackend
from celery.signals import task_postrun


@pytest.fixture(params=["after our receiver", "before it"])
def progress_bar(request):
    """The receiver of celery-progress."""

    def store_ignored(task, state, retval, **_):
        if state == "IGNORED":
            task.update_state(state="IGNORED", meta=str(retval))

    task_postrun.connect(store_ignored)
    if request.param == "before it":
        task_postrun.receivers.insert(0, task_postrun.receivers.pop())
    yield
    task_postrun.disconnect(store_ignored)


@pytest.fixture
def stored():
    """The states that each task id gets. This backend itself would never replace a SUCCESS."""

    def of(task_id):
        return [call.args[3] for call in store.call_args_list if call.args[1] == task_id]

    own = CacheBackend.store_result
    with patch.object(CacheBackend, "store_result", autospec=True, side_effect=own) as store:
        yield of
