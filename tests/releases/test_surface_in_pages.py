"""What an earlier release taught its users still works: pages of then, as they were."""

from __future__ import annotations

import os
import subprocess
import sys

from support.releases import programs
from support.releases.programs import ABOUT_TESTS
from support.releases.released import TESTS

#: A test that takes seconds to stop its worker.
SLOW = "test_worker.py"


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


def test_the_test_examples_in_the_released_docs_still_pass(earlier, tmp_path, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")  # of others: they take seconds
    tests = 0
    for block in programs.blocks_with_app(earlier.recorded / "pages" / ABOUT_TESTS):
        if block.language == "python" and block.name and block.name != SLOW:
            path = tmp_path / block.name
            path.parent.mkdir(exist_ok=True)
            with path.open("a", encoding="utf-8") as file:
                file.write(block.text)
            tests += block.text.count("def test_")

    words = [sys.executable, "-m", "pytest", "-q", "-p", "celery_singleton_lock"]
    process = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True, check=False)

    assert process.returncode == 0, process.stdout
    assert f"{tests} passed" in process.stdout
