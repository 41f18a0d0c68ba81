"""The page "Test your tasks" in a new Django project. In a plain one: test_pages.py."""

from __future__ import annotations

import os
import re
import subprocess
import sys

import pytest

from support.pages import ROOT, blocks
from support.waiting import DEADLINE
from support.worker.tiers import SLOW, row

PAGE = ROOT / "docs" / "how-to" / "test-your-tasks.md"
TESTS = {block.name: block.text for block in blocks(PAGE) if "test" in (block.name or "")}
TASKS = "import time\nfrom celery_singleton_lock import SingletonTask\nfrom .celery import app\n"
TASKS += "".join(block.text for block in blocks(PAGE) if block.name == "shop.py")
DJANGO = {block.name: block.text for block in blocks(PAGE.with_name("django.md"))}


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


@pytest.mark.parametrize(
    ("config", "is_muted"),
    [
        ({"loggers": {"celery": {}}}, True),
        ({"loggers": {"celery_singleton_lock": {}}}, False),
        row(SLOW, {"disable_existing_loggers": False}, False),
    ],
)
def test_the_check_and_doctor_say_if_logging_mutes_the_package(
    project, private_server, config, is_muted
):
    with (project / "shop" / "settings.py").open("a") as settings:
        settings.write(f"\nLOGGING = { {'version': 1, **config} }")
        settings.write(f"\nCELERY_BROKER_URL = {private_server.url()!r}")

    check, exit_code = run(project, "manage.py", "check")
    doctor, _ = run(project, "-m", "celery", "-A", "shop", "singleton", "doctor", "-t", "0.1")

    remedy = 'Add "celery_singleton_lock": {} to the "loggers"'
    assert "No worker responded" in doctor
    assert (remedy in check, remedy in doctor, exit_code) == (is_muted, is_muted, 0)
