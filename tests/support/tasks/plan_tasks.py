"""Tasks whose ``lock_limit`` or ``lock_rate`` is a callable; see worker_app.

Each label is a tenant, whose plan the callables look up in Redis.
"""

from __future__ import annotations

import json
import math
import os

from support.apps.worker_app import _client, _recorded, by_label
from support.tasks.history import KEPT_FOR
from support.tasks.rate_tasks import wait_at_gates
from support.waiting import SHORT_TTL


def set_plan(label, value):
    """Have the callables return this for the tenant. With ``None``, they raise ``LookupError``."""
    _client(os.getpid()).set(f"plan_tasks:plan:{label}", json.dumps(value), ex=KEPT_FOR)


def asked_by(label):
    """The process of each call of a callable for this tenant, in order."""
    return [int(pid) for pid in _client(os.getpid()).lrange(f"plan_tasks:asked:{label}", 0, -1)]


def _plan(label, is_retried):
    client, key = _client(os.getpid()), f"plan_tasks:asked:{label}"
    client.pipeline().rpush(key, os.getpid()).expire(key, KEPT_FOR).execute()
    plan = json.loads(client.get(f"plan_tasks:plan:{label}") or "null")
    if plan is None:
        raise LookupError(f"{label} has no plan")
    return plan


def _export(self, label, is_retried=False):
    """Runs until one of its gates is open. Fails if it has lost its seat by then."""
    with _recorded(self, label):
        wait_at_gates(self, label)
    self.lease.check()
    if is_retried and not self.request.retries:
        raise self.retry(countdown=0)
    return label


def _define(name, **options):
    names = {"name": f"plan_tasks.{name}", "lock_name": f"worker_app.plan_{name}"}
    return by_label(**names, on_conflict="wait", **options)(_export)


export = _define("export", lock_limit=_plan)
export_with_short_ttl = _define("export_with_short_ttl", lock_limit=_plan, lock_ttl=SHORT_TTL)
paced = _define("paced", lock_limit=math.inf, lock_rate=_plan)
