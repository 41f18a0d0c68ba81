"""The workers' app with the tasks of each feature, so that two workers on SQS can run them all."""

from __future__ import annotations

from importlib import import_module

import flow_app
import rate_tasks  # noqa: F401
import rerun_tasks  # noqa: F401
from worker_app import app

flow_app.add_tasks(app)
import_module("interrupt_tasks")
