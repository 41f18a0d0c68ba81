"""A worker on a copy of the installed Celery, which is changed as a new release might be."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import celery
import pytest

from redis_server import END_WITH_PARENT, RedisServer
from support.waiting import DEADLINE
from support.worker.tiers import SLOW

pytestmark = [SLOW, pytest.mark.by_version]

#: The worker runs one task, which then stops it.
APP = """
import os, signal
from celery import Celery, signals
from celery_singleton_lock import SingletonTask

app = Celery("shop", broker={url!r})

@app.task(base=SingletonTask, bind=True, time_limit=60)
def report(self):
    print("Is locked: " + str(self.holder() is not None))
    os.kill(os.getppid(), signal.SIGTERM)

@signals.worker_ready.connect
def send_report(**_):
    report.delay()
"""


@pytest.fixture
def run_worker(tmp_path):
    """Replaces a word in all of Celery's files, and returns a worker's exit code and output."""

    def run_worker(old, new):
        copy = shutil.copytree(Path(celery.__file__).parent, tmp_path / "new" / "celery")
        for path in copy.rglob("*.py"):
            text, count = re.subn(rf"\b{re.escape(old)}\b", new, path.read_text("utf-8"))
            if count:
                path.write_text(text, "utf-8")
        paths = filter(None, [str(copy.parent), os.environ.get("PYTHONPATH")])
        inherited = {name: text for name, text in os.environ.items() if "CELERY_" not in name}
        with RedisServer() as server:
            (tmp_path / "shop.py").write_text(APP.format(url=server.url()))
            done = subprocess.run(
                [sys.executable, "-m", "celery", "-A", "shop", "worker", "-c1", "--without-mingle"],
                cwd=tmp_path,
                env={**inherited, "PYTHONPATH": os.pathsep.join(paths)},
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                timeout=DEADLINE,
                preexec_fn=END_WITH_PARENT,
            )
        return done.returncode, done.stdout

    return run_worker


def test_a_worker_that_would_crash_refuses_to_start_and_says_what_to_pin(run_worker):
    code, output = run_worker("apply_eta_task", "apply_when_due")

    assert code == 1
    assert f"celery-singleton-lock: celery {celery.__version__} has no apply_eta_task" in output
    assert 'pin "celery<=' in output
    assert "Traceback" not in output


def test_a_name_that_the_package_imports_is_explained_too(run_worker):
    code, output = run_worker("build_tracer", "make_tracer")

    assert code != 0
    assert f"celery-singleton-lock: celery {celery.__version__} has no build_tracer" in output


def test_a_worker_that_can_do_without_a_name_warns_once_and_works(run_worker):
    code, output = run_worker("_announce_revoked", "_report_revoked")

    assert (code, output.count("has no _announce_revoked")) == (0, 1)
    assert "Is locked: True" in output


@pytest.mark.skipif(celery.VERSION < (5, 7), reason="It lacks names that later releases have")
def test_a_new_version_number_alone_is_no_reason_to_refuse_or_warn(run_worker):
    code, output = run_worker(celery.__version__, "6.0.0")

    assert code == 0
    assert "v6.0.0" in output
    assert "Is locked: True" in output
    assert "celery-singleton-lock" not in output
