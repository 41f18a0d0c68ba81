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
from pages import blocks

#: In place of the servers of the pages, so that nothing is connected.
IN_MEMORY = {
    "redis://localhost:6379/0": "memory://",
    "redis://localhost:6379/1": "cache+memory://",
}


def run_page(page: Path) -> None:
    """Run the programs of a page, and have Celery bind their tasks, which checks the options."""
    files: dict[str | None, ModuleType] = {}
    for block in blocks(page):
        if block.language == "python" and "from shop" not in block.text:
            text = block.text
            for address, here in IN_MEMORY.items():
                text = text.replace(address, here)
            name = f"{page.name}, line {block.line}"
            if not (block.is_addition and block.name in files):
                sys.modules[name] = files[block.name] = ModuleType(name)
            exec(compile(text, name, "exec"), vars(files[block.name]))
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
