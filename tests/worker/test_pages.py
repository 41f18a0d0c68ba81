"""Every block of code of every page does what its page says: see ``reader.py``."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest

from redis_server import RedisServer
from support.pages import NAMES, ROOT, blocks
from support.worker.reader import Reader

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
    server.client().flushall()
    with Reader(tmp_path, server) as reader:
        reader.reads(blocks(ROOT / name))

    assert not ABOUT_A_MISTAKE.findall(reader.output)
