"""The model in this folder: the tables of its README say what holds, and what each rule is for."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from celery_singleton_lock.locking.stores.base import MOST_PASSES
from celery_singleton_lock.locking.stores.scripts.constants import MOST_PASSES_IN_ALL
from support.servers import missing

ROOT = Path(__file__).parents[2]
MODEL = Path(__file__).parent
README = (MODEL / "README.md").read_text()
#: File, switches, and whether its checks hold or fail.
RUNS = re.findall(r"^\| `(\w+)\.pml ?([^`]*)` \| (holds|fails) \|", README, re.MULTILINE)
#: File of the package, and a function or method there.
FUNCTIONS = re.findall(r"`(\w+/[\w/]+\.(?:lua|py))`(?: `([\w.]+)`)?", README)


pytestmark = pytest.mark.nightly(part="model")


@pytest.fixture(scope="module", autouse=True)
def _tools():
    for program in ("spin", "gcc"):
        if not shutil.which(program):
            missing(f"The model needs {program}: apt-get install spin gcc libc6-dev")


def outcome(name: str, switches: str, folder: Path) -> tuple[str, str]:
    """What the checker finds, and all that it says."""
    is_endless = "-DENDS" in switches  # looks for runs that never end, too
    kind, options = (["-DNFAIR=3"], ["-a", "-f"]) if is_endless else (["-DSAFETY"], [])
    shutil.copytree(MODEL, folder, dirs_exist_ok=True)

    def call(*command: str) -> str:
        done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=300)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    call("spin", *switches.split(), "-a", f"{name}.pml")
    call(
        "gcc",
        "-w",
        "-O1",
        "-DNOREDUCE",
        "-DNOBOUNDCHECK",
        "-DMEMLIM=4000",
        *kind,
        "-o",
        "pan",
        "pan.c",
    )
    said = call("./pan", "-m1000000", "-w22", *options)
    if "errors: 0" in said and "max search depth too small" not in said:
        return "holds", said
    is_found = re.search(r"assertion violated|acceptance cycle \(", said)
    return "fails" if is_found else "unfinished", said


@pytest.mark.parametrize(("name", "switches", "expected"), RUNS)
def test_the_model_holds_and_fails_where_a_rule_is_missing(name, switches, expected, tmp_path):
    found, said = outcome(name, switches, tmp_path)

    assert found == expected, said


def test_each_model_holds_and_can_fail():
    found = {(name, expected) for name, _, expected in RUNS}

    names = {path.stem for path in MODEL.glob("*.pml")} - {"store"}  # the others include that
    assert found == {(name, expected) for name in names for expected in ("holds", "fails")}


def test_the_model_uses_the_same_constants_as_the_package():
    defined = dict(re.findall(r"#define (MOST_\w+) (\d+)", (MODEL / "passes.pml").read_text()))

    assert defined == {
        "MOST_PASSES": str(MOST_PASSES),
        "MOST_PASSES_IN_ALL": str(MOST_PASSES_IN_ALL),
    }


@pytest.mark.parametrize(("path", "function"), FUNCTIONS)
def test_each_function_that_the_model_refers_to_exists(path, function):
    text = (ROOT / "celery_singleton_lock" / path).read_text()

    name = function.rpartition(".")[2]
    assert re.search(rf"(def|function) {name}\(", text) or not name
