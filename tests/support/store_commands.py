"""The Redis commands that a worker's lock store needs on a single server."""

from __future__ import annotations

import re
from pathlib import Path

import celery_singleton_lock

PACKAGE = Path(celery_singleton_lock.__file__).parent
#: Read from the sources, so that a script with a new command fails until the check tries that too.
IN_SCRIPTS = {
    command
    for path in (*PACKAGE.rglob("*.lua"), *(PACKAGE / "features").rglob("*.py"))
    for command in re.findall(r'call\(\s*"([A-Z]+)"', path.read_text("utf-8"))
} - {"PERSIST"}  # only with replicas
COMMANDS = sorted({"EVALSHA", "EVAL", "SCRIPT", "BLPOP", *IN_SCRIPTS})
