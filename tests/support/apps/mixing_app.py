"""An app whose task class is SingletonTask, with tasks made in every other way there is.

Run by workers, never imported by the tests: its shared task, and Django's settings, would be
there for all of them.
"""

import json
import os

from celery import Celery, Task, shared_task
from celery.worker.request import Request
from flask import Flask, current_app

from celery_singleton_lock import SingletonTask
from celery_singleton_lock.django import DjangoSingletonTask
from support.apps.worker_app import ENVIRONMENT_VARIABLE, _recorded, _wait_at_gate

os.environ["DJANGO_SETTINGS_MODULE"] = "support.django_settings"  # as a manage.py does


class MixingApp(Celery):
    """Names its tasks so that their locks are among ``worker_app.LOCK_KEYS``."""

    def gen_task_name(self, name, module):
        return f"worker_app.{name}"


app = MixingApp("mixing_app", task_cls=SingletonTask)
app.conf.update(json.loads(os.environ[ENVIRONMENT_VARIABLE]))


def _hold(task, label):
    with _recorded(task, label):
        _wait_at_gate(label)
    return label


@app.task(bind=True)
def bound(self, label):
    return _hold(self, label)


@shared_task(bind=True)
def shared(self, label):
    return _hold(self, label)


@app.register_task
class ClassBased(SingletonTask):
    def run(self, label):
        return _hold(self, label)


class FlaskTask(Task):
    """As in Flask's documentation."""

    def __call__(self, *args, **kwargs):
        with Flask("shop").app_context():
            return self.run(*args, **kwargs)


class FlaskLast(SingletonTask, FlaskTask):
    pass


class FlaskFirst(FlaskTask, SingletonTask):
    pass


def _hold_in_context(self, label):
    assert current_app.name == "shop"
    return _hold(self, label)


flask_last = app.task(base=FlaskLast, bind=True, name="worker_app.flask_last")(_hold_in_context)
flask_first = app.task(base=FlaskFirst, bind=True, name="worker_app.flask_first")(_hold_in_context)


class Logged(Task):
    def before_start(self, task_id, args, kwargs):
        """Celery's own is empty, so this does not call it."""


@app.task(base=type("Both", (Logged, SingletonTask), {}), bind=True)
def without_super(self, label):
    return _hold(self, label)


class MarkingRequest(Request):
    """Somebody's own request class."""

    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self._request_dict["is_marked"] = True


@app.task(bind=True, Request=f"{__name__}:MarkingRequest")
def own_request(self, label):
    assert self.request.is_marked
    return _hold(self, label)


@app.task(base=DjangoSingletonTask, bind=True)
def django(self, label):
    return _hold(self, label)


@app.task(base=Task)
def collect(results):
    """The body of a chord."""
    return results
