"""What the package is to a Python that has only just started."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest

import golden_calls


@pytest.mark.parametrize("module", ["celery_singleton_lock", "celery_singleton_lock.cli"])
def test_importing_the_package_imports_no_store_client_and_starts_nothing(module):
    program = (
        f"import {module}, sys, threading;"
        "assert not {'redis', 'rich'} & {*sys.modules};"
        "assert threading.active_count() == 1"
    )
    subprocess.run([sys.executable, "-c", program], check=True)


def test_the_package_itself_needs_no_django():
    program = "import sys; sys.modules['django'] = None; import celery_singleton_lock"

    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.parametrize("hash_seed", ["1", "424242"])
def test_keys_are_the_same_in_another_process_with_another_hash_seed(hash_seed):
    answer = subprocess.run(
        [sys.executable, golden_calls.__file__],
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
        capture_output=True,
        text=True,
        check=True,
    )

    assert json.loads(answer.stdout) == golden_calls.on_record()


WEB_PROCESS = """
import django.conf
from celery import Celery
from celery_singleton_lock import SingletonTask, lock
from celery_singleton_lock.prometheus import count_locks

theirs = [f"django.contrib.{name}" for name in ("admin", "auth", "contenttypes")]
ours = ["celery_singleton_lock", "celery_singleton_lock.django_admin"]
django.conf.settings.configure(INSTALLED_APPS=theirs + ours)
django.setup()
count_locks()
app = Celery(broker="memory://", changes={"singleton_store_url": "memory://"})
def sync():
    pass
for options in {}, {"lock_debounce": 1}, {"lock_scope": "workflow"}, {"on_conflict": "interrupt"}:
    task = app.task(base=SingletonTask, name=str(len(app.tasks)), lock_args=(), **options)
    task(sync).delay()
with lock(app, "stock"):
    pass
"""
CELERY_COMMAND = """
from celery.bin.celery import celery
assert "singleton" in celery.commands
celery(["--help"], standalone_mode=False)
"""


@pytest.mark.parametrize("program", [WEB_PROCESS, CELERY_COMMAND], ids=["web", "celery --help"])
def test_other_processes_import_neither_the_workers_code_nor_the_verbs(program):
    command = [sys.executable, "-c", f"{program}\nimport sys\nprint(*sys.modules)"]

    modules = set(subprocess.check_output(command, text=True).split())

    assert "celery_singleton_lock.task" in modules
    assert not modules & {"celery_singleton_lock.worker", "celery_singleton_lock.cli.common"}


ON_REDIS = """
import sys
from celery import Celery
from celery.contrib.testing.worker import start_worker
from celery_singleton_lock import SingletonTask, locks

for is_eager in False, True:
    app = Celery(broker=sys.argv[1], backend=sys.argv[1], changes={"task_always_eager": is_eager})
    @app.task(base=SingletonTask, name="double", lock_scope="one_in_total", shared=False)
    def double(number):
        return 2 * number
    with start_worker(app, perform_ping_check=False):
        assert double.delay(21).get(timeout=60) == 42
    with double.lock(1):
        assert list(locks(app))
    assert "lupa" not in sys.modules
import celery_singleton_lock.testing
assert "lupa" in sys.modules
"""


def test_a_worker_and_a_caller_that_use_redis_never_import_lupa(private_server):
    subprocess.run([sys.executable, "-c", ON_REDIS, private_server.url()], check=True)
