"""The manual leads to its answers, and can be read in a clone."""

from __future__ import annotations

import inspect
import re

import pytest
from celery import Task

import celery_singleton_lock
from celery_singleton_lock import testing
from pages import PROSE, ROOT, anchors, links

DOCS = ROOT / "docs"
PAGES = {page: page.read_text("utf-8") for page in DOCS.rglob("*.md")}
API = PAGES[DOCS / "reference" / "api.md"]
PUBLIC = {
    name: getattr(module, name)
    for module in (celery_singleton_lock, testing)
    for name in module.__all__
}
#: The words that a reader looks for, and the page with the answer.
QUESTIONS = {
    "per customer": "how-to/lock-per-customer.md",
    "does not run": "operations/runbook.md",
    "redis is down": "operations/redis-is-down.md",
    "roll back": "operations/upgrade.md",
    "two locks": "how-to/manual-locks.md",
    "rate limit": "how-to/rate-limits.md",
    "debounce": "how-to/debounce-and-throttle.md",
    "test your tasks": "how-to/test-your-tasks.md",
    "choose a redis": "operations/choose-a-redis.md",
    "rabbitmq": "operations/brokers.md",
    "lock costs": "explanation/cost.md",
    "grafana": "operations/dashboard.md",
}


def test_the_index_has_every_page():
    index = DOCS / "index.md"

    assert {file for _, file, _ in links(index)} == set(PAGES) - {index}


@pytest.mark.parametrize(("words", "page"), QUESTIONS.items())
def test_the_readme_leads_to_what_readers_look_for(words, page):
    found = {file for text, file, _ in links(ROOT / "README.md") if words in text.lower()}

    assert found == {DOCS / page}


@pytest.mark.parametrize("name", [*PROSE, "CHANGELOG.md"])
def test_no_link_is_dead(name):
    for _, file, anchor in links(ROOT / name):
        assert file.exists()
        assert not anchor or anchor in anchors(file), file


def test_no_page_needs_sphinx_to_be_read():
    assert [page.name for page, text in PAGES.items() if "```{" in text] == []


class Source(str):
    """An annotation, which a signature shows without quotes."""

    __repr__ = str.__str__


def spelling(name, thing):
    """How the API page writes a name: a function with its types and defaults."""
    if not inspect.isfunction(thing):
        return f"`{name}`"
    signature = inspect.signature(thing)
    parameters = [
        each.replace(annotation=Source(each.annotation))
        for each in signature.parameters.values()
        if each.name != "self"
    ]
    # A context manager is annotated as the generator that it is made of, which callers never see.
    is_context_manager = inspect.isgeneratorfunction(inspect.unwrap(thing))
    returns = "" if is_context_manager else f" -> {signature.return_annotation}"
    return f"`{name}{inspect.Signature(parameters)}{returns}`".replace("'", '"')


def members_of(cls):
    """The public methods, properties and fields of a class. Options have their own page."""
    fields = inspect.get_annotations(cls)
    for name, member in (fields | dict(vars(cls))).items():
        is_code = inspect.isfunction(member) or isinstance(member, property)
        is_option_or_hook = issubclass(cls, Task) and (hasattr(Task, name) or not is_code)
        if name.startswith("_") or is_option_or_hook:
            continue
        if isinstance(member, property):
            yield f"`{name}: {inspect.signature(member.fget).return_annotation}`"
        elif name in fields:  # a named tuple wraps the text of each annotation in a ForwardRef
            yield f"`{name}: {getattr(fields[name], '__forward_arg__', fields[name])}`"
        else:
            yield spelling(name, member)


@pytest.mark.parametrize("name", PUBLIC)
def test_the_api_page_has_each_public_name_with_its_members_and_their_types(name):
    members = members_of(PUBLIC[name]) if inspect.isclass(PUBLIC[name]) else ()
    section = API.partition(f"### `{name}`")[2].partition("\n#")[0]

    # A long signature is wrapped over several lines.
    assert spelling(name, PUBLIC[name]) in " ".join(API.split())
    assert [member for member in members if member not in " ".join(section.split())] == []


def test_each_time_on_the_cost_page_is_a_median_of_the_benchmarks():
    section = PAGES[DOCS / "explanation" / "cost.md"].partition("## Time")[2]
    cells = " ".join(re.findall(r"^\|.*?\|(.*)", section, re.MULTILINE))
    quoted = set(re.findall(r"\d[\d,.]*", cells))
    figures = (ROOT / "benchmarks" / "README.md").read_text("utf-8")

    assert len(quoted) > 10
    assert quoted - set(re.findall(r"\| ([\d,.]+) \(", figures)) == set()
