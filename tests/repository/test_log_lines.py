"""The page that explains log lines has all of them, as they are written."""

from __future__ import annotations

import ast
import re

from celery_singleton_lock.options.policies import Outcome
from pages import ROOT

FIELD = re.compile(r"%(\.\d)?[a-z]")


def logged(path):
    """The lines that a module logs above DEBUG, except those that it has to put together."""
    for function in ast.walk(ast.parse(path.read_text("utf-8"))):
        if isinstance(function, ast.FunctionDef):
            yield from logged_in(function)


def logged_in(function):
    values = {}
    for node in ast.walk(function):
        if isinstance(node, ast.Assign):
            names, given = (getattr(each, "elts", [each]) for each in (node.targets[0], node.value))
            values.update(zip(map(ast.unparse, names), given, strict=False))
    for node in ast.walk(function):
        if isinstance(node, ast.Call) and ast.unparse(node.func).startswith("logger."):
            line = node.args[1 if node.func.attr == "log" else 0]
            line = values.get(ast.unparse(line), line)
            if node.func.attr != "debug" and isinstance(line, ast.Constant):
                yield line.value.replace("`", "")  # the page has each line in backticks


def subclasses(base):
    for each in base.__subclasses__():
        yield each
        yield from subclasses(each)


def test_each_line_that_is_logged_is_explained_and_no_other():
    modules = (ROOT / "celery_singleton_lock").rglob("*.py")
    lines = {line for module in modules for line in logged(module)}
    lines |= {each.log_line for each in subclasses(Outcome)}

    page = (ROOT / "docs" / "operations" / "log-lines.md").read_text("utf-8")
    explained = re.findall(r"^(?:\| |- )`([^`]{20,})`", page, re.MULTILINE)

    assert set(explained) == {FIELD.sub("…", line) for line in lines}
    assert len(explained) == len(lines)
