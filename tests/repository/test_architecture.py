"""ARCHITECTURE.md names functions that exist, and gives each part of the package with its size."""

from __future__ import annotations

import ast
import re

import pytest

from support.pages import ROOT

PACKAGE = ROOT / "celery_singleton_lock"
PAGE = (ROOT / "ARCHITECTURE.md").read_text("utf-8")
BASIC_LOCK, _, OTHER_PARTS = PAGE.partition("## The other parts")
FUNCTIONS = re.findall(r"\[`([\w.]+)`\]\((celery_singleton_lock/\S+\.py)\)", BASIC_LOCK)
#: The files and folders in a row of the table, and how many lines it says that they have.
SIZES = [
    (re.findall(r"\((\S+?)\)", links), int(lines.replace(",", "")))
    for links, lines in re.findall(r"^\| (\[.*?) \| ([\d,]+) \|", OTHER_PARTS, re.MULTILINE)
]
PARTS = {ROOT / path for paths, _ in SIZES for path in paths}


def part_with(file):
    """The innermost of the listed parts that contains a file."""
    return next((path for path in (file, *file.parents) if path in PARTS), None)


@pytest.mark.parametrize(("name", "path"), FUNCTIONS)
def test_each_function_of_the_basic_lock_is_in_the_file_that_its_link_leads_to(name, path):
    node = ast.parse((ROOT / path).read_text("utf-8"))

    for word in name.split("."):
        node = next((inner for inner in node.body if getattr(inner, "name", "") == word), None)
        assert node, f"{path} has no {name}"


def test_each_folder_of_the_package_is_listed():
    assert FUNCTIONS
    assert {file.parent for file in PACKAGE.glob("*/__init__.py")} <= PARTS


@pytest.mark.parametrize(("paths", "lines"), SIZES, ids=[paths[0] for paths, _ in SIZES])
def test_the_size_of_each_part_is_right_to_a_fifth(paths, lines):
    files = [*PACKAGE.rglob("*.py"), *PACKAGE.rglob("*.lua")]
    own = [file for file in files if part_with(file) in [ROOT / path for path in paths]]

    counted = sum(len(file.read_text("utf-8").splitlines()) for file in own)

    assert lines == pytest.approx(counted, rel=0.2)
