"""Every block of code of every page does what its page says: see ``reader.py``.

A guide shows only its recipe. The folder ``pages`` has what it takes for granted, and the calls
that show that the recipe works. Those blocks are run before and after the guide's own.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from redis_server import RedisServer
from support.pages import NAMES, ROOT, blocks
from support.worker.reader import Reader

AROUND = Path(__file__).with_name("pages")
WITH_BLOCKS = [name for name in NAMES if any(blocks(ROOT / name))]
#: Parts of the warnings which say that calls are dropped or unprotected, or a value is misread.
ABOUT_A_MISTAKE = re.compile(
    "lack the global_keyprefix|pydantic sends a set|which has sent it|despite its lock_scope"
    "|is a decimal point|is left over from"
)


@pytest.fixture(scope="module")
def server() -> Iterator[RedisServer]:
    with RedisServer() as server:
        yield server


@pytest.mark.parametrize("name", WITH_BLOCKS)
def test_the_code_blocks_of_each_page_run_as_documented(name, server, tmp_path):
    page = ROOT / name
    files = AROUND / f"{page.stem}.before.md", page, AROUND / f"{page.stem}.after.md"
    server.client().flushall()

    with Reader(tmp_path, server) as reader:
        for file in filter(Path.exists, files):
            reader.reads(blocks(file))

    assert not ABOUT_A_MISTAKE.findall(reader.output)


def test_each_file_of_further_blocks_has_its_page():
    pages = {Path(name).stem for name in WITH_BLOCKS}
    expected = {f"{page}.{when}.md" for page in pages for when in ("before", "after")}

    assert {file.name for file in AROUND.iterdir()} <= expected
