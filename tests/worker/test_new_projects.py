"""The tests in ``examples/testing``, as they are and in a new Django project."""

from __future__ import annotations

import ast
import os
import re
import shutil
import subprocess
import sys

import pytest

from support.pages import ROOT, blocks
from support.waiting import DEADLINE

EXAMPLES = ROOT / "examples" / "testing"
TESTS = {file.name: file.read_text("utf-8") for file in EXAMPLES.glob("*test*.py")}
SHOP = (EXAMPLES / "shop.py").read_text("utf-8")
TASKS = re.sub(r"app = Celery\(.*", "from .celery import app", SHOP)
SET_UP = ROOT / "tests" / "worker" / "pages" / "django.before.md"
DJANGO = {block.name: block.text for block in blocks(SET_UP)}


def run(folder, *command):
    """What a command has printed, and its exit code."""
    done = subprocess.run(
        [sys.executable, *command],
        cwd=folder,
        env={key: value for key, value in os.environ.items() if "PYTEST" not in key},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=2 * DEADLINE,
    )
    return done.stdout, done.returncode


@pytest.fixture
def project(tmp_path):
    assert run(tmp_path, "-m", "django", "startproject", "shop", ".") == ("", 0)
    for name, text in TESTS.items():
        (tmp_path / name).write_text(re.sub(r'(from |")shop\b', r"\1shop.tasks", text))
    for name in ("shop/__init__.py", "shop/celery.py"):
        (tmp_path / name).write_text(DJANGO[name])
    (tmp_path / "shop" / "tasks.py").write_text(TASKS)
    with (tmp_path / "shop" / "settings.py").open("a") as settings:
        settings.write('INSTALLED_APPS += ["shop", "celery_singleton_lock"]')
    return tmp_path


def decorators_in(text):
    functions = (node for node in ast.parse(text).body if isinstance(node, ast.FunctionDef))
    return {node.name: [*map(ast.unparse, node.decorator_list)] for node in functions}


def test_the_examples_have_the_tasks_of_the_guides():
    in_guides = {}
    for guide in (ROOT / "docs" / "how-to").glob("*.md"):
        for block in blocks(guide):
            if block.name == "shop.py" and block.is_addition:
                in_guides |= decorators_in(block.text)
    own = {"place_order", "count_stock", "send_digest", "pack"}

    copied = {name: found for name, found in decorators_in(SHOP).items() if name not in own}

    assert copied == {name: in_guides[name] for name in copied}


def test_the_examples_pass(tmp_path):
    shutil.copytree(EXAMPLES, tmp_path, dirs_exist_ok=True)

    output, _ = run(tmp_path, "-m", "pytest", "-p", "no:celery")

    assert "21 passed" in output, output
    assert run(tmp_path / "with_pytest_celery", "docker_tests.py") == ("", 0)  # only imports it


@pytest.mark.nightly(part="slow")
def test_the_examples_run_with_both_test_runners(project):
    (project / "test_worker.py").unlink()  # it takes 5 s, and knows nothing of Django

    # Without pytest-celery, which readers need not have, and which is slow to import.
    output, _ = run(project, "-m", "pytest", "-p", "no:celery")
    django_output, _ = run(project, "manage.py", "test", "-p", "test_unittest.py")

    assert "20 passed" in output, output
    assert "System check identified no issues" in django_output
    assert re.search(r"Ran 1 test .*\n\nOK", django_output), django_output


def test_the_check_names_every_wrong_option_and_a_worker_refuses_to_start(project):
    wrong = TASKS.replace('"sku"', '"skew"').replace("bind=True", "lock_ttl=0, bind=True", 1)
    (project / "shop" / "tasks.py").write_text(wrong)

    output, exit_code = run(project, "manage.py", "check")
    # Celery runs the same check before the worker looks at its tasks.
    worker = run(project, "-m", "celery", "-A", "shop", "worker", "--pool", "solo")

    assert (exit_code, worker[1]) == (1, 1)
    assert re.findall(r"E001\) (\w+) of task shop\.tasks\.(\w+)", output) == [
        ("lock_args", "count_stock"),
        ("lock_ttl", "place_order"),
    ]
    assert "Error: celery-singleton-lock: lock_" in worker[0]


def test_the_django_check_warns_if_there_is_no_celery_app(tmp_path):
    output = run(
        tmp_path, "-c", "from celery_singleton_lock import apps; print(apps.check_options())"
    )

    assert "celery_singleton_lock.W001" in output[0]


def test_djangos_logging_setting_does_not_silence_the_package(project):
    config = {"version": 1, "handlers": {"out": {"class": "logging.StreamHandler"}}}
    with (project / "shop" / "settings.py").open("a") as settings:
        settings.write(f"\nLOGGING = {config | {'root': {'handlers': ['out']}}}")
        settings.write("\nimport celery_singleton_lock")  # as a worker has done by then
    unreadable = "from celery_singleton_lock.messages.headers import *; read_terms({TERMS: 0})"

    said, _ = run(project, "manage.py", "shell", "-c", unreadable)

    assert "Ignored the message header" in said
