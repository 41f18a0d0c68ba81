"""Tasks that are interrupted while they wait for coroutines or threads; see worker_app."""

from __future__ import annotations

from support.apps.worker_app import by_label, task
from support.tasks import handed_out
from support.tasks.interrupt_tasks import interrupting, note


def _hand_out(self, way, check=lambda: None):
    """Works in one of the ways of ``handed_out``, and notes when that work begins and ends."""
    task_id = self.request.id

    class NotedJob(handed_out.Job):
        def steps(self):
            note(task_id, "started")
            return super().steps()

        def note_end(self):
            if not self.active:
                note(task_id, "cleaned up")

    handed_out.run(way, NotedJob(check))


@interrupting(autoretry_for=(Exception,))
def hands_out(self, label, way=""):
    if not way:
        return note(self.request.id, "started")
    return _hand_out(self, way, self.lease.check)


@task(bind=True, autoretry_for=(Exception,))
def plain_step_hands_out(self, label, way):
    _hand_out(self, way)


@by_label(on_conflict="wait", autoretry_for=(Exception,))
def singleton_step_hands_out(self, label, way):
    _hand_out(self, way, self.lease.check)


@interrupting(lock_scope="workflow")
def hands_out_in_a_step(self, label, name="", way="", task_id=""):
    if not name:
        return note(self.request.id, "started")
    return globals()[name].apply_async((label, way), task_id=task_id).id
