"""A ``callers.Caller`` of the release that ``PYTHONPATH`` names.

Each line that it reads names a method and its arguments, and it answers with a line. Both are JSON.
"""

import json
import sys

answers, sys.stdout = sys.stdout, sys.stderr  # modules may print

from support.apps.worker_app import app  # noqa: E402
from support.tasks.callers import Caller  # noqa: E402

caller = Caller(app)
for line in sys.stdin:
    method, *args = json.loads(line)
    print(json.dumps(getattr(caller, method)(*args)), file=answers, flush=True)
