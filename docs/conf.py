"""The site of the documentation: `tox run -e docs` builds it, without a network."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path
from typing import Any

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

from pygments.lexers.special import TextLexer
from sphinx.util import logging

ROOT = Path(__file__).parents[1]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]

project = PROJECT["name"]
author = PROJECT["authors"][0]["name"]
copyright = f"2026, {author}"  # noqa: A001  # Sphinx' name for it

extensions = [
    "myst_parser",
    "sphinx_copybutton",
]
exclude_patterns = ["_build"]

html_theme = "furo"
html_title = project
html_show_sphinx = False
html_search_scorer = str(ROOT / "docs" / "search_scorer.js")

myst_heading_anchors = 4
copybutton_exclude = ".linenos, .gp, .go"

LINK = re.compile(r"\[([^\]]+)\]\((\.\./[^)#\s]+)[^)]*\)")


def name_files_of_the_repository(_: Any, docname: str, source: list[str]) -> None:
    """Replace links that lead out of this folder with the file's path, as the site lacks it."""
    folder = (ROOT / "docs" / docname).parent

    def replaced(link: re.Match[str]) -> str:
        target = Path(os.path.normpath(folder / link[2]))
        if target.is_relative_to(ROOT / "docs"):
            return link[0]
        if not target.exists():
            logging.getLogger(__name__).warning("No such file: %s", link[2], location=docname)
        return f"{link[1]} (`{target.relative_to(ROOT).as_posix()}` in the repository)"

    source[0] = LINK.sub(replaced, source[0])


def make_sidebar(_: Any, docname: str, source: list[str]) -> None:
    """Have each list of the index be a section of the sidebar. Only the first stays on the page."""
    if docname != "index":
        return
    introduction, *sections = source[0].split("\n## ")
    source[0] = f"{introduction}\n## {sections[0]}"
    for section in sections:
        caption, _, links = section.partition("\n")
        pages = re.sub(r"- \[(.+)\]\((.+)\)", r"\1 <\2>", links)
        source[0] += f"\n```{{toctree}}\n:hidden:\n:caption: {caption}\n{pages}\n```\n"


def index_status_codes(_: Any, __: str, source: list[str]) -> None:
    """Make HTTP status codes in headings searchable. Sphinx only finds a number in the index."""
    entry = r"```{index} ! \1\n```\n\n\g<0>"
    source[0] = re.sub(r"^##+ .*\b([45]\d\d)\b", entry, source[0], flags=re.MULTILINE)


def setup(app: Any) -> None:
    """Sphinx' hook for what a configuration adds."""
    app.connect("source-read", name_files_of_the_repository)
    app.connect("source-read", make_sidebar)
    app.connect("source-read", index_status_codes)
    app.add_lexer("redis", TextLexer)  # what one types into redis-cli
    app.add_lexer("requirements", TextLexer)
