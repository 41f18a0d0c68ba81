"""The workers' app with the tasks of each feature, so that two workers on SQS can run them all."""

from __future__ import annotations

from importlib import import_module

import rate_tasks  # noqa: F401
import rerun_tasks  # noqa: F401
import workflow_app
from worker_app import app

workflow_app.add_tasks(app)
import_module("interrupt_tasks")
