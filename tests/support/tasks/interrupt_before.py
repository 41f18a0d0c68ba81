"""A task of interrupt_tasks as it was before the deploy, for a worker of an earlier release."""

from support.apps.worker_app import _recorded, _wait_at_gate, by_label


@by_label(
    name="interrupt_tasks.render", on_conflict="rerun", acks_late=True, reject_on_worker_lost=True
)
def render(self, label):
    with _recorded(self, label):
        _wait_at_gate(self.request.id)
    return self.request.id
