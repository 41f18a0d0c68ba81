"""A workflow and a task that is interrupted, both of which take long."""

from __future__ import annotations

import time

from support.apps.shop_app import LONG, app, bill, locked_task


@app.task(shared=False)
def load():
    """A plain step."""
    time.sleep(LONG)


@locked_task(lock_scope="workflow", lock_args="day", on_conflict="wait")
def nightly(day, *steps):
    """Publishes a step for each dict of options. With ``args``, it has a lock of its own."""
    for number, options in enumerate(steps):
        (bill if "args" in options else load).apply_async(task_id=f"{day}-{number}", **options)


@locked_task(bind=True, on_conflict="interrupt", lock_scope="workflow", lock_args=())
def render(self, has_step):
    """Publishes a step, or else takes long itself."""
    if has_step:
        load.apply_async(task_id=f"{self.request.id}-0")
    while not has_step:
        time.sleep(0.05)
