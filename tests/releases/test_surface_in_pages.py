"""What an earlier release taught its users still works: its pages and examples, as they were."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys

import pytest

from support.releases import programs
from support.releases.programs import ABOUT_TESTS
from support.releases.released import RELEASES, TESTS

#: A test that takes seconds to stop its worker.
SLOW = "test_worker.py"
#: The releases before 0.5.0 have all their examples on their pages.
EXAMPLES = [
    pytest.param(path, id=f"{release.commit}-{path.name}")
    for release in RELEASES
    for path in sorted(release.recorded.glob("examples/*"))
]


def test_the_examples_in_the_released_docs_still_run(earlier, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(TESTS), prepend=os.pathsep)
    pages = sorted(page for page in earlier.recorded.glob("pages/*.md") if page.name != ABOUT_TESTS)

    process = subprocess.run(
        [sys.executable, programs.__file__, *map(str, pages)],
        capture_output=True,
        text=True,
        check=False,
    )

    assert process.returncode == 0, process.stdout + process.stderr
    assert {line.partition(",")[0] for line in process.stdout.splitlines()} == {
        page.name for page in pages
    }


def assert_tests_pass(folder):
    tests = sum(file.read_text("utf-8").count("def test_") for file in folder.rglob("test_*.py"))
    words = [sys.executable, "-m", "pytest", "-q", "-p", "celery_singleton_lock"]
    environment = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}  # others take seconds

    process = subprocess.run(
        words, cwd=folder, env=environment, capture_output=True, text=True, check=False
    )

    assert process.returncode == 0, process.stdout
    assert f"{tests} passed" in process.stdout


def test_the_test_examples_in_the_released_docs_still_pass(earlier, tmp_path):
    for block in programs.blocks_with_app(earlier.recorded / "pages" / ABOUT_TESTS):
        if block.language == "python" and block.name and block.name != SLOW:
            path = tmp_path / block.name
            path.parent.mkdir(exist_ok=True)
            with path.open("a", encoding="utf-8") as file:
                file.write(block.text)

    assert_tests_pass(tmp_path)


@pytest.mark.parametrize("example", EXAMPLES)
def test_each_released_example_still_runs(example, tmp_path):
    if example.is_dir():
        shutil.copytree(example, tmp_path, dirs_exist_ok=True, ignore=shutil.ignore_patterns(SLOW))
        assert_tests_pass(tmp_path)
    else:
        subprocess.run([sys.executable, example], check=True)
