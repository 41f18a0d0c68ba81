"""Tasks with as few options as possible, whose calls must not be lost; see worker_app."""

from __future__ import annotations

from support.apps.worker_app import _recorded, _wait_at_gate, by_label, history
from support.tasks.dying import kill_own_process
from support.waiting import SHORT_TTL


def _hold(self, label):
    with _recorded(self, label):
        _wait_at_gate(label)
    return self.name


switch_on = by_label(name="switch_tasks.on")(_hold)
switch_off = by_label(name="switch_tasks.off")(_hold)
switch_off_in_turn = by_label(name="switch_tasks.off_in_turn", on_conflict="wait")(_hold)

#: Name → a task whose lock expires soon after its worker's death.
SHORT_LIVED = {
    name: by_label(name=f"switch_tasks.{name}", lock_ttl=SHORT_TTL, **options)(_hold)
    for name, options in {
        "default": {},
        "skip": {"on_conflict": "skip"},
        "unique": {"lock_scope": "one_in_total"},
        "order": {"lock_idempotency_key": "label"},
        "workflow": {"lock_scope": "workflow"},
    }.items()
}


def _die(self, label, deaths):
    with _recorded(self, label):
        if len(history().runs(label)) <= deaths:
            kill_own_process()
    return "done"


#: Name → a task that keeps only its newest call, and kills its process so many times.
DYING = {
    name: by_label(name=f"switch_tasks.{name}", **options)(_die)
    for name, options in {
        "debounce": {"lock_debounce": 0.1},
        "interrupt": {"on_conflict": "interrupt"},
        "rerun": {"on_conflict": "rerun"},
        "one_queued": {"lock_scope": "one_queued_one_running"},
    }.items()
}
