"""A task with lock options but without our base class is named, and no other task is."""

from __future__ import annotations

from functools import wraps
from types import SimpleNamespace

import pytest
from celery import Celery, Task

from celery_singleton_lock import SingletonTask
from celery_singleton_lock.options.names import ATTRIBUTES
from celery_singleton_lock.task_setup import _log_missing_bases

CHOICES = {"on_conflict": "wait", "lock_scope": "one_in_total", "lock_order": "priority"}


class Forgetful(Task):
    lock_args = "event"
    on_conflict = "wait"


class OtherLock(Task):
    lock_ttl = 60
    lock_name = None

    def __call__(self):
        return getattr(self, "lock_scope", None)


class WithMethod(Task):
    def lock_name(self): ...

    @property
    def expiry(self):
        return self.lock_ttl


def plain(self, event): ...


def reads_it(self, event):
    return self.lock_ttl


@pytest.fixture
def log_for(caplog):
    def log_for(body=plain, **options):
        app = Celery(set_as_current=False)
        app.task(body, name="buy", bind=True, shared=False, **options)
        _log_missing_bases(SimpleNamespace(app=app))
        return caplog.text

    return log_for


@pytest.mark.parametrize("option", ATTRIBUTES)
def test_each_option_is_named_with_its_task_and_the_remedy(log_for, option):
    log = log_for(**{option: CHOICES.get(option, 5)})

    assert f"Task buy has {option}, but runs without a lock" in log
    assert "Add base=SingletonTask" in log


@pytest.mark.parametrize("options", [{"base": Forgetful}, {"lock_args": lambda event: event}])
def test_inherited_options_and_callables_are_named_too(log_for, options):
    assert "Task buy has lock_args" in log_for(**options)


@pytest.mark.parametrize(
    "options",
    [
        {"base": SingletonTask, "on_conflict": "wait"},
        {"base": OtherLock, "lock_ttl": 5, "lock_name": "sale", "lock_scope": "workflow"},
        {"base": WithMethod, "lock_ttl": 5},
        {"body": wraps(plain)(lambda self, event: self.lock_ttl), "lock_ttl": 5},
        {"body": reads_it, "lock_ttl": 5},
        {"on_conflict": "update", "lock_scope": "global", "lock_order": ["users", "orders"]},
        {"unique_on": "event", "lock_expiry": 5, "once": {}, "lock_timeout": 5},
    ],
)
def test_attributes_that_have_another_use_are_not(log_for, options):
    assert log_for(**options) == ""
