"""The pages that people read, taken apart: links to follow, and blocks to run."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from itertools import pairwise
from pathlib import Path

from markdown_it import MarkdownIt

ROOT = Path(__file__).resolve().parents[2]


def _names(*patterns: str) -> list[str]:
    found = [page for pattern in patterns for page in sorted(ROOT.glob(pattern))]
    return [page.relative_to(ROOT).as_posix() for page in found]


#: For users: their blocks of code are run.
NAMES = _names("README.md", "docs/**/*.md", "benchmarks/README.md", "tests/model/README.md")
#: All that people read, but for the changelog.
PROSE = [
    *NAMES,
    *_names(
        "ARCHITECTURE.md",
        "CONTRIBUTING.md",
        "SECURITY.md",
        "tests/README.md",
        "examples/**/README.md",
        "tests/support/tables/*.md",
    ),
]

_MARKDOWN = MarkdownIt("commonmark").enable("table")
_FILE = re.compile(r"([Ss]ave\s+this\s+as|[Aa]dd\s+this\s+to)\s+`([\w./]+)`")
_COPY = re.compile(r"Copy \[`(\w+)`\]\(([\w-]+\.md)")


@dataclass(frozen=True)
class Block:
    """A block of code, and what the page says just before it.

    Attributes:
        language: Of the fence; empty where it says none.
        text: What a reader copies.
        line: Where it begins on the page.
        name: The file that the page says to save it as, or to add it to, if it does.
        is_addition: Whether it goes to the end of that file.
    """

    language: str
    text: str
    line: int
    name: str | None
    is_addition: bool


def blocks(page: Path) -> Iterator[Block]:
    """The blocks of code of a page, in order, but for directives of the site."""
    before = ""
    for token in _MARKDOWN.parse(page.read_text("utf-8")):
        if token.type == "inline":
            before = token.content
            if copy := _COPY.match(before):  # a task that another page has shown
                theirs = blocks(page.with_name(copy[2]))
                yield next(block for block in theirs if f"def {copy[1]}(" in block.text)
        elif token.type == "fence" and not token.info.startswith("{"):
            verb, name = found.groups() if (found := _FILE.search(before)) else ("", None)
            line = token.map[0] + 1 if token.map else 0
            yield Block(token.info.strip(), token.content, line, name, verb[:3].lower() == "add")
            before = ""


def links(page: Path) -> Iterator[tuple[str, Path, str]]:
    """The text, file and anchor of each link and image that stays within the repository."""
    for token in _MARKDOWN.parse(page.read_text("utf-8")):
        for child, following in pairwise([*(token.children or ()), token]):
            target = str(child.attrGet("href") or child.attrGet("src") or "")
            if target and "://" not in target:
                file, _, anchor = target.partition("#")
                yield following.content, (page.parent / (file or page.name)).resolve(), anchor


@cache
def anchors(page: Path) -> set[str]:
    """The anchors of a page's headings, as GitHub and the site spell them."""
    tokens = _MARKDOWN.parse(page.read_text("utf-8"))
    titles = [token.content for before, token in pairwise(tokens) if before.type == "heading_open"]
    return {re.sub(r"[^\w -]", "", title).lower().replace(" ", "-") for title in titles}
