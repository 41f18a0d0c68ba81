"""An app of plain tasks. With the setting ``sync_options``, one of them is a singleton task.

Each run adds a line to a file in its worker's folder, so that it needs no server for that.
"""

from __future__ import annotations

import json
import os
from pathlib import Path

from celery import Celery
from celery.signals import task_prerun

from support.worker_environment import ENVIRONMENT_VARIABLE

app = Celery("guest_app", changes=json.loads(os.environ[ENVIRONMENT_VARIABLE]))

options = {}
if "sync_options" in app.conf:
    from celery_singleton_lock import SingletonTask

    options = {"base": SingletonTask, **app.conf.sync_options}


def note(name, text):
    with Path(name).open("a", encoding="utf-8") as file:
        file.write(f"{text}\n")


@app.task(name="mail")
def mail(text):
    note("mail", text)
    return text


@app.task(name="sync", **options)
def sync(text):
    note("sync", text)


@task_prerun.connect
def note_slot(task, **_):
    note("slots", task.name)
