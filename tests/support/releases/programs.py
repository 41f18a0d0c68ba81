"""Programs from pages for users, as far as they define tasks: ``python programs.py PAGE ...``.

A block that imports from another one is left out, because it calls tasks, which needs servers.
"""

from __future__ import annotations

import os
import sys
import warnings
from pathlib import Path
from types import ModuleType

from celery import current_app

import celery_singleton_lock  # noqa: F401 - once for all pages
from support.pages import Block, blocks

#: The only page that has tests.
ABOUT_TESTS = "test-your-tasks.md"
#: The page that sets up the app.
TUTORIAL = "first-lock.md"
#: In place of the servers of the pages, so that nothing is connected.
IN_MEMORY = {
    "redis://localhost:6379/0": "memory://",
    "redis://localhost:6379/1": "cache+memory://",
}


def _programs(page: list[Block]) -> list[Block]:
    """The blocks of Python that import no other file of their page."""
    files = {"shop", *(Path(value.name).stem for value in page if value.name)}
    return [
        block
        for block in page
        if block.language == "python" and not any(f"from {name}" in block.text for name in files)
    ]


def defines_tasks(page: Path) -> bool:
    """Whether a page has a program with a task, and needs no project around it."""
    programs = (block for block in _programs(list(blocks(page))) if block.name in (None, "shop.py"))
    return any("SingletonTask" in block.text for block in programs)


def blocks_with_app(page: Path) -> list[Block]:
    """Since 0.2.0, pages add their tasks to the app of the tutorial."""
    found = list(blocks(page))
    first = next((block for block in found if block.name == "shop.py"), None)
    if first and first.is_addition and page.with_name(TUTORIAL).exists():
        found.insert(0, next(block for block in blocks(page.with_name(TUTORIAL)) if block.name))
    return found


def run_page(page: Path) -> None:
    """Run the programs of a page, and have Celery bind their tasks, which checks the options."""
    files: dict[str | None, ModuleType] = {}
    for block in _programs(blocks_with_app(page)):
        text = block.text
        for address, here in IN_MEMORY.items():
            text = text.replace(address, here)
        name = f"{page.name}, line {block.line}"
        if not (block.is_addition and block.name in files):
            sys.modules[name] = files[block.name] = ModuleType(name)
        exec(compile(text, name, "exec"), vars(files[block.name]))
        current_app.conf.singleton_store_url = "memory://"
        current_app.finalize()
        print(name, flush=True)


if __name__ == "__main__":
    warnings.simplefilter("ignore")  # of what a page leaves to its readers
    for page in map(Path, sys.argv[1:]):
        # Celery gives the shared tasks of one page to the apps of all later ones.
        if child := os.fork():
            _, status = os.waitpid(child, 0)
            if status:
                sys.exit(f"{page.name} fails")
        else:
            run_page(page)
            break
