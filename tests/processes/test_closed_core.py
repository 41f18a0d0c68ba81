"""The core does not depend on a feature: a copy of the package works without its module."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import celery_singleton_lock

ROOT = Path(__file__).parents[2]


@pytest.mark.matrix
@pytest.mark.parametrize("name", ["debounce", "interrupt", "join"])
def test_the_unit_tests_pass_without(tmp_path, name):
    # Given the package without the module, and without its two lines in the list of features
    package = tmp_path / "celery_singleton_lock"
    shutil.copytree(Path(celery_singleton_lock.__file__).parent, package)
    (package / "features" / f"{name}.py").unlink()
    listed = package / "features" / "__init__.py"
    lines = listed.read_text("utf-8").splitlines(keepends=True)
    listed.write_text("".join(line for line in lines if name.title() not in line), "utf-8")

    words = ["-q", "-p", "no:cacheprovider", "-m", "not matrix", "--hypothesis-profile=brief"]
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *words, ROOT / "tests" / "unit"],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )

    assert done.returncode == 0, done.stdout[-4000:]
    assert f"features/{name}.py was deleted" in done.stdout  # so it was the copy that ran
