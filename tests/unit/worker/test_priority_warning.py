"""A worker warns that a line ignores priorities only if a priority could have made a difference."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from celery import Celery

from celery_singleton_lock import SingletonTask
from celery_singleton_lock.worker.waiting.notices import warn_of_priority

DEFAULT = {"task_default_priority": 5}


@pytest.mark.filterwarnings("ignore::celery.exceptions.CDeprecationWarning")  # of priority=
@pytest.mark.parametrize(
    ("conf", "options", "priorities", "warnings"),
    [
        ({}, {}, [None, 0], 0),
        (DEFAULT, {}, [5, 5], 0),
        (DEFAULT, {}, [0, 0], 0),  # from callers that do not have the setting
        ({}, {"priority": 5}, [5, 5], 0),
        ({"task_routes": {"buy": {"priority": 5}}}, {}, [5, 5], 0),
        ({}, {}, [9, 8, 7], 1),
        (DEFAULT, {}, [9], 1),
        (DEFAULT, {}, [5, 0], 1),  # the most urgent one on Redis
    ],
)
def test_equal_default_priorities_cause_no_warning(conf, options, priorities, warnings, caplog):
    app = Celery(set_as_current=False, changes=dict(conf))

    @app.task(base=SingletonTask, name="buy", on_conflict="wait", shared=False, **options)
    def buy():
        """Does nothing."""

    for priority in priorities:
        warn_of_priority(app, "buy", SimpleNamespace(properties={"priority": priority}))

    assert caplog.text.count("has a priority") == warnings
