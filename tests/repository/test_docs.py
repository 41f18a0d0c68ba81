"""What people read stays in step with the code, the tests and the workflow."""

from __future__ import annotations

import ast
import re
from configparser import ConfigParser

import pytest

import brokers_page
import conflicts_page
import endings_page
from celery_singleton_lock.options.names import ATTRIBUTES, SETTINGS
from celery_singleton_lock.worker.pools import POOLS
from pages import ROOT
from servers import LEAST_PRIVILEGES

ARCHITECTURE = (ROOT / "ARCHITECTURE.md").read_text("utf-8")


@pytest.mark.parametrize(
    "of", [brokers_page, conflicts_page, endings_page], ids=["brokers", "conflicts", "endings"]
)
def test_the_page_of_a_table_is_the_table_that_the_tests_go_by(of):
    name = of.__name__.removesuffix("_page")
    written = (ROOT / "tests" / "support" / "tables" / f"{name}.md").read_text("utf-8")

    assert written == of.page(), (
        f"python tests/support/tables/{of.__name__}.py > tests/support/tables/{name}.md"
    )


def test_every_option_and_setting_is_on_its_page():
    written = (ROOT / "docs" / "reference" / "options.md").read_text("utf-8")

    assert [name for name in (*ATTRIBUTES, *SETTINGS) if f"`{name}`" not in written] == []


def test_the_table_of_pools_is_the_one_that_warnings_and_advice_go_by():
    page = (ROOT / "docs" / "operations" / "pools.md").read_text("utf-8")
    rows = [line.strip("| ").split(" | ") for line in page.splitlines() if line.startswith("| ")]
    abilities = [[cell.startswith("yes") for cell in row[1:]] for row in rows[1:4]]

    assert list(zip(rows[0], *abilities, strict=True)) == list(POOLS.values())


def test_a_user_of_redis_needs_the_rights_that_the_tests_have():
    page = (ROOT / "docs" / "operations" / "redis-settings.md").read_text("utf-8")

    assert LEAST_PRIVILEGES in page


def test_each_promise_about_the_servers_of_locks_has_a_test():
    """A cell of the table and a mark ``promised`` on a test name each other."""
    page = (ROOT / "docs" / "operations" / "choose-a-redis.md").read_text("utf-8")
    section = page.partition("## What each set-up guarantees")[2]
    header, _, *rows = [
        [cell.strip() for cell in line.strip("|").split("|")]
        for line in section.splitlines()
        if line.startswith("|")
    ][:7]
    promised = {
        (row[0], where)
        for row in rows
        for where, cell in zip(header[1:], row[1:], strict=True)
        if cell != "\N{EN DASH}"
    }
    marks = re.compile(r'@pytest\.mark\.promised\("(.*?)", "(.*?)"\)')
    tested = {
        mark
        for path in ROOT.glob("tests/*/test_*.py")
        for mark in marks.findall(path.read_text("utf-8"))
    }

    assert promised == tested


def test_every_test_that_the_page_of_the_recipes_names_exists():
    page = (ROOT / "examples" / "lock_recipes" / "README.md").read_text("utf-8")
    named = re.findall(r"`(tests/\S+\.py)::(test_\w+)`", page)

    assert len(named) == 6
    for file, test in named:
        module = ast.parse((ROOT / file).read_text("utf-8"))
        assert test in {each.name for each in module.body if isinstance(each, ast.FunctionDef)}


def test_the_public_workflow_runs_the_default_and_all_labelled_environments_and_more_keys():
    tox = ConfigParser(interpolation=None)
    tox.read(ROOT / "tox.ini")
    commands = tox["tox"]["env_list"] + re.sub(r"\w+ =", "", tox["tox"]["labels"]) + " keys"
    workflow = (ROOT / ".github" / "workflows" / "tests.yml").read_text("utf-8")

    jobs = re.findall('envs: "(.*?)"', workflow)
    assert sorted(",".join(jobs).split(",")) == sorted(re.findall(r"[\w-]+", commands))


def test_every_folder_of_the_package_is_on_the_map():
    folders = {each.parent.name for each in ROOT.glob("celery_singleton_lock/*/__init__.py")}

    assert {each for each in folders if f"{each}/" not in ARCHITECTURE} == set()


def test_the_map_has_every_kind_of_hooks_where_it_is():
    package = ROOT / "celery_singleton_lock"
    kinds = {
        (name, path.relative_to(package).with_suffix("").as_posix())
        for path in package.rglob("*.py")
        for name in re.findall(r"^class (\w+Hooks|Policy):", path.read_text("utf-8"), re.MULTILINE)
    }

    assert kinds == set(re.findall(r"\| `(\w+)` \| `([\w/]+)` \|", ARCHITECTURE))


def test_what_the_model_stands_for_is_in_the_code():
    page = (ROOT / "tests" / "model" / "README.md").read_text("utf-8")
    rows = re.findall(r"\.pml` \| `([\w/.]+)`(?: `([\w.]+)`)? \|$", page, re.MULTILINE)

    assert len(rows) > 10
    for module, name in rows:
        source = (ROOT / "celery_singleton_lock" / module).read_text("utf-8")
        assert not name or re.search(rf"(def|function) {name.split('.')[-1]}\(", source), name


def test_newcomers_are_sent_to_modules_that_there_are():
    package = ROOT / "celery_singleton_lock"
    folders = "|".join(each.name for each in package.iterdir() if each.is_dir())
    named = set(re.findall(rf"`((?:{folders})/\w[\w/]*)(?:\.\w+)?`", ARCHITECTURE))

    assert len(named) > 10
    assert {each for each in named if not [*package.glob(f"{each}*")]} == set()
