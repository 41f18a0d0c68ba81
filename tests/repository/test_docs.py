"""The tables and lists in the manual stay in step with the code and the tests."""

from __future__ import annotations

import ast
import configparser
import re

import pytest

from celery_singleton_lock.options.names import ATTRIBUTES, SETTINGS
from celery_singleton_lock.worker.pools import POOLS
from support.pages import ROOT
from support.servers import LEAST_PRIVILEGES
from support.tables import brokers_page, conflicts_page, endings_page


@pytest.mark.parametrize(
    "of", [brokers_page, conflicts_page, endings_page], ids=["brokers", "conflicts", "endings"]
)
def test_each_generated_table_page_is_up_to_date(of):
    name = of.__name__.rpartition(".")[2].removesuffix("_page")
    written = (ROOT / "tests" / "support" / "tables" / f"{name}.md").read_text("utf-8")

    assert written == of.page(), (
        f"PYTHONPATH=tests python -m {of.__name__} > tests/support/tables/{name}.md"
    )


def test_every_option_and_setting_is_documented():
    written = (ROOT / "docs" / "reference" / "options.md").read_text("utf-8")

    assert [name for name in (*ATTRIBUTES, *SETTINGS) if f"`{name}`" not in written] == []


def test_the_documented_table_of_pools_matches_the_code():
    page = (ROOT / "docs" / "operations" / "pools.md").read_text("utf-8")
    rows = [line.strip("| ").split(" | ") for line in page.splitlines() if line.startswith("| ")]
    abilities = [[cell.startswith("yes") for cell in row[1:]] for row in (rows[1], rows[3])]

    assert list(zip(rows[0], *abilities, strict=True)) == list(POOLS.values())


def test_the_documented_redis_acl_is_the_one_that_the_tests_use():
    page = (ROOT / "docs" / "operations" / "redis.md").read_text("utf-8")

    assert LEAST_PRIVILEGES in page


def test_every_test_that_the_page_of_the_recipes_names_exists():
    page = (ROOT / "examples" / "lock_recipes" / "README.md").read_text("utf-8")
    named = re.findall(r"`(tests/\S+\.py)::(test_\w+)`", page)

    assert len(named) == 6
    for file, test in named:
        module = ast.parse((ROOT / file).read_text("utf-8"))
        assert test in {node.name for node in module.body if isinstance(node, ast.FunctionDef)}


def test_the_parallel_jobs_on_github_run_all_that_ci_runs():
    tox = configparser.ConfigParser(interpolation=None)
    tox.read(ROOT / "tox.ini", "utf-8")
    second_tier = re.search(r"^ci = (.*)", tox["tox"]["labels"], re.MULTILINE)[1]
    workflow = (ROOT / ".github" / "workflows" / "tests.yml").read_text("utf-8")
    jobs = re.findall(
        r"- (\S+)(?: -- --shard=(\S+))?", re.search(r"part:\n( +- .*\n)+", workflow)[0]
    )

    names = {name for listed, _ in jobs for name in listed.split(",")}
    assert names == {*tox["tox"]["env_list"].split(", "), *second_tier.split(", ")}
    shards = [shard for _, shard in jobs if shard]
    assert shards == [f"{number + 1}/{len(shards)}" for number in range(len(shards))]
