"""What the tests tell a process that they start."""

from pathlib import Path

#: Has the settings of a worker, as JSON: see ``worker_app.new_app``.
ENVIRONMENT_VARIABLE = "WORKER_APP_SETTINGS"
SUPPORT = Path(__file__).parent
#: Where a new process finds this package: for ``PYTHONPATH``.
PYTHON_PATH = [str(SUPPORT.parent)]
#: Scripts that tests run in a process of their own.
PROGRAMS = SUPPORT / "programs"
