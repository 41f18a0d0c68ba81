"""The options of the manual's recipes, read from its pages so that tests cannot drift from them."""

from __future__ import annotations

import ast
from typing import Any

from pages import ROOT, blocks


def _options(guide: str, task: str) -> dict[str, Any]:
    """The keywords in the decorator of a guide's task, except for ``base``."""
    page = ROOT / "docs" / "how-to" / guide
    (text,) = (block.text for block in blocks(page) if f"def {task}(" in block.text)
    (function,) = (node for node in ast.parse(text).body if getattr(node, "name", "") == task)
    keywords = function.decorator_list[0].keywords
    return {word.arg: ast.literal_eval(word.value) for word in keywords if word.arg != "base"}


_ORDER = _options("orders-and-webhooks.md", "buy_ticket")
RECIPES = {
    "order": _ORDER,
    "releasing_order": {**_ORDER, "lock_on_retry": "release"},
    "webhook": _options("orders-and-webhooks.md", "handle_webhook"),
    "unique": _options("deduplicate.md", "rebuild_index"),
    "periodic": _options("periodic-tasks.md", "refresh_prices"),
}
