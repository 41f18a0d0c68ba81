"""The page on log messages has an example of each message, with its level, and no others."""

from __future__ import annotations

import ast
import re

from celery_singleton_lock.options.policies import Outcome
from support.pages import ROOT

FIELD = re.compile(r"%(?:\.\d)?[a-z]")
#: An example on the page: a block quote with the level, and the message as code.
EXAMPLE = re.compile(r"^> \*\*([A-Z]+)\*\* (`+) ?(.+?) ?\2$", re.MULTILINE)
#: The logger's method → the level on the page. ``log`` gets its level at run time.
LEVELS = {"info": "INFO", "warning": "WARNING", "error": "ERROR", "exception": "ERROR", "log": None}


def logged(path):
    """The format and level of each message above DEBUG, except those that are built at run time."""
    for function in ast.walk(ast.parse(path.read_text("utf-8"))):
        if isinstance(function, ast.FunctionDef):
            yield from logged_in(function)


def logged_in(function):
    values = {}
    for node in ast.walk(function):
        if isinstance(node, ast.Assign):
            names, given = (getattr(side, "elts", [side]) for side in (node.targets[0], node.value))
            values.update(zip(map(ast.unparse, names), given, strict=False))
    for node in ast.walk(function):
        if isinstance(node, ast.Call) and ast.unparse(node.func).startswith("logger."):
            line = node.args[1 if node.func.attr == "log" else 0]
            line = values.get(ast.unparse(line), line)
            if node.func.attr != "debug" and isinstance(line, ast.Constant):
                yield line.value, LEVELS[node.func.attr]


def subclasses(base):
    for subclass in base.__subclasses__():
        yield subclass
        yield from subclasses(subclass)


def format_of(example, formats):
    """The format that produces this example, or the example itself if there is none.

    If several match, it is the one with the most fixed text. Otherwise the example of a specific
    message would also count for a more general one.
    """

    def matches(text):
        pattern = ".+".join(map(re.escape, FIELD.split(text)))
        return re.fullmatch(pattern, example)

    return max(filter(matches, formats), key=lambda text: len(FIELD.sub("", text)), default=example)


def test_the_log_lines_page_has_exactly_one_example_of_each_message():
    modules = (ROOT / "celery_singleton_lock").rglob("*.py")
    messages = {message for module in modules for message in logged(module)}
    messages |= {(outcome.log_line, "INFO") for outcome in subclasses(Outcome)}
    formats = {text for text, _ in messages}

    page = (ROOT / "docs" / "reference" / "log-lines.md").read_text("utf-8")
    examples = EXAMPLE.findall(re.sub(r"(?<=.)\n> ", " ", page))  # joins the lines of each quote
    shown = [(format_of(example, formats), level) for level, _, example in examples]

    assert sorted(text for text, _ in shown) == sorted(formats)
    assert {(text, level) for text, level in messages if level} <= set(shown)
