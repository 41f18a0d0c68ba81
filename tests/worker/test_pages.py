"""Every block of code of every page does what its page says: see ``reader.py``."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from pages import NAMES, ROOT, blocks
from reader import Reader
from redis_server import RedisServer

WITH_BLOCKS = [name for name in NAMES if any(blocks(ROOT / name))]


@pytest.fixture(scope="module")
def server() -> Iterator[RedisServer]:
    with RedisServer() as server:
        yield server


@pytest.mark.parametrize("name", WITH_BLOCKS)
def test_the_code_blocks_of_each_page_run_as_documented(name, server, tmp_path):
    server.client().flushall()
    with Reader(tmp_path, server) as reader:
        reader.reads(blocks(ROOT / name))
