"""A task locks from its first use on, also if several threads make that use at once.

Celery binds a decorated task when it is first used, and registers it before that. So a second
thread, such as another request of a new web process, can get the task while it is half set up.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor, wait

import pytest
from celery import Celery, Task

from celery_singleton_lock import SingletonTask, task_setup
from celery_singleton_lock.app.locks import AppLocks
from support.waiting import DEADLINE

pytestmark = [pytest.mark.quick, pytest.mark.by_version]

#: Seconds for which the first thread lets the second one get ahead. One that waits never does.
HEAD_START = 0.1


def is_deduplicated(task):
    first = task.delay(7)
    return task.delay(7).id == first.id


def runs_with_its_lock(task):
    return task.apply((7,)).get()


def has_a_lock(task):
    return "report" in task.lock(7).key


def new_app(**options):
    app = Celery("first", set_as_current=False, broker="memory://", **options)
    app.conf.singleton_store_url = "memory://"
    AppLocks.of(app).store.is_shared_between_processes = True  # or callers reserve nothing
    return app


@pytest.mark.parametrize("use", [is_deduplicated, runs_with_its_lock, has_a_lock])
@pytest.mark.parametrize("moment", ["registered", "annotating", "on_bound", "options checked"])
@pytest.mark.parametrize("task_cls", [Task, SingletonTask])
def test_a_second_thread_gets_a_task_that_is_set_up(monkeypatch, task_cls, moment, use):
    app = new_app(task_cls=task_cls)
    app.Task.bind(app)  # if it is ours, a task inherits its options until it has its own
    uses = []

    def reach(now):
        if now == moment and not uses:
            uses.append(None)  # before the second thread can get here too
            uses[0] = second_thread.submit(use, report)
            wait(uses, timeout=HEAD_START)

    class Base(SingletonTask if task_cls is Task else app.Task):
        @classmethod
        def bind(cls, app):
            reach("registered")
            return super().bind(app)

        @classmethod
        def annotate(cls):
            reach("annotating")
            cls.lock_scope = "one_in_total"

        @classmethod
        def on_bound(cls, app):
            reach("on_bound")

    Base.__bound__ = False  # or Celery would not annotate its subclass
    monkeypatch.setattr(task_setup, "add_task", lambda *_: reach("options checked"))

    @app.task(base=Base, bind=True, shared=False)
    def report(self, month):
        return self.lease.fencing_token > 0

    with ThreadPoolExecutor(1) as second_thread:
        assert report.name.endswith("report")  # the first use

        assert uses[0].result(DEADLINE)


def test_a_task_can_use_itself_while_it_is_being_bound():
    app = new_app()
    results = []

    class Base(SingletonTask):
        @classmethod
        def on_bound(cls, app):
            results.append(cls().apply().get())

    @app.task(base=Base, shared=False)
    def warm_up():
        return "warm"

    assert warm_up.apply().get() == "warm"
    assert results == ["warm"]


def test_the_first_call_of_a_class_that_was_never_registered_is_deduplicated():
    class Report(SingletonTask):
        _app = new_app()
        name = "report"
        lock_scope = "one_in_total"

        def run(self, month): ...

    assert is_deduplicated(Report())
