"""The manual has no dead link, and its API page has every public name."""

from __future__ import annotations

import inspect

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


def test_the_index_has_every_page():
    index = DOCS / "index.md"

    assert {file for _, file, _ in links(index)} == set(PAGES) - {index}


@pytest.mark.parametrize("name", [*PROSE, "CHANGELOG.md"])
def test_no_link_is_dead(name):
    for _, file, anchor in links(ROOT / name):
        assert file.exists()
        assert not anchor or anchor in anchors(file), file


class Source(str):
    """An annotation, which a signature shows without quotes."""

    __repr__ = str.__str__


def spelling(name, thing):
    """How the API page writes a name: a function with its types and defaults."""
    if not inspect.isfunction(thing):
        return f"`{name}`"
    signature = inspect.signature(thing)
    parameters = [
        parameter.replace(annotation=Source(parameter.annotation))
        for parameter in signature.parameters.values()
        if parameter.name != "self"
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
