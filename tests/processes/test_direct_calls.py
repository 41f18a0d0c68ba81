"""Only a test runner's own process calls tasks without their Redis."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

PROGRAM = """
import unittest
from celery import Celery
from celery_singleton_lock import SingletonTask, StoreError

app = Celery(broker="memory://")
app.conf.singleton_store_url = "redis://{nowhere}"
SECRET_KEY = "this module is Django's settings too"

@app.task(base=SingletonTask)
def sync(account): ...

class TestSync(unittest.TestCase):
    def test_sync(self):
        try:
            sync(7)
        except StoreError:
            print("it asks Redis")
        else:
            print("it asks nobody")
"""
SCRIPT = "import test_shop; test_shop.TestSync().test_sync()"


@pytest.mark.parametrize(
    ("words", "variables", "asks"),
    [
        (["-m", "pytest", "-s"], {}, "nobody"),
        (["-m", "pytest", "-s"], {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}, "nobody"),
        (["-m", "django", "test"], {"DJANGO_SETTINGS_MODULE": "test_shop"}, "nobody"),
        (["-m", "unittest"], {}, "Redis"),
        (["-c", f"import pytest, django.test; {SCRIPT}"], {}, "Redis"),
        (["-c", SCRIPT], {"PYTEST_CURRENT_TEST": "a test that has started it"}, "Redis"),
    ],
    ids=str,
)
def test_a_direct_call_needs_no_redis_under_pytest_and_djangos_runner(
    tmp_path, nowhere, words, variables, asks
):
    (tmp_path / "test_shop.py").write_text(PROGRAM.format(nowhere=nowhere))
    inherited = {name: value for name, value in os.environ.items() if "PYTEST" not in name}

    output = subprocess.check_output(
        [sys.executable, *words], cwd=tmp_path, env=inherited | variables, text=True
    )

    assert f"it asks {asks}" in output
