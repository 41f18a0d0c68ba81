"""Programs that were written for an earlier release find all that they use.

Each release's ``surface.txt`` has what ``tests/support/releases/surface.py`` says of it, and its
``pickles.txt`` what ``pickled.py`` says.
"""

from __future__ import annotations

import pickle
import subprocess
import sys
from functools import cache

import pytest

from support.pages import ROOT
from support.releases import surface
from support.releases.breaks import breaks
from support.releases.released import RELEASES, TESTS, run_with


@pytest.fixture(scope="module")
def recorded(earlier) -> list[str]:
    return (earlier.recorded / "surface.txt").read_text("utf-8").splitlines()


@cache
def current() -> list[str]:
    words = [sys.executable, "-m", surface.__name__, "--all"]
    done = subprocess.run(words, cwd=TESTS, stdout=subprocess.PIPE, text=True, check=True)
    return done.stdout.splitlines()


def test_the_released_api_still_exists_with_compatible_signatures(earlier, recorded):
    broken = breaks(recorded, current())

    assert not broken, "\n".join([f"Programs written for {earlier.commit} use this:", *broken])


@pytest.mark.nightly(part="releases")
@pytest.mark.by_version
def test_the_recorded_api_matches_the_release(recorded, release):
    assert run_with(release, surface.__file__).splitlines() == recorded


@pytest.mark.quick
@pytest.mark.parametrize(
    ("kind", "pickled"),
    [
        pytest.param(*line.split(), id=f"{release.commit}-{line.split()[0]}")
        for release in RELEASES
        for line in (release.recorded / "pickles.txt").read_text("utf-8").splitlines()
    ],
)
def test_objects_pickled_by_the_release_can_be_unpickled(kind, pickled):
    found = pickle.loads(bytes.fromhex(pickled))

    assert type(found).__name__ == kind
    assert repr(found)  # which looks at each field


@pytest.mark.parametrize(
    "now",
    [
        ["f(a, b=1, c=2)"],
        ["f(a, b=1, *, c=2)"],
        ["f(a, b=1, *more, **options)"],
        ["f(a=None, b=1)"],
        ["f(a, b=1)", "g(a)"],
    ],
)
def test_api_additions_are_not_reported_as_breaks(now):
    assert breaks(["f(a, b=1)"], now) == []


@pytest.mark.parametrize(
    ("now", "why"),
    [
        ([], "f: gone"),
        (["f(a)"], "f(a, b=1): takes no b"),
        (["f(a, **options)"], "f(a, b=1): takes no b"),
        (["f(a, b)"], "f(a, b=1): needs b"),
        (["f(a, b=2)"], "f(a, b=1): b is 2 by default"),
        (["f(a, b=1, *, c)"], "f(a, b=1): needs c"),
        (["f(b=1, a=2)"], "f(a, b=1): by position, takes b, a"),
        (["f(a, *, b=1)"], "f(a, b=1): by position, takes a"),
        (["f"], "f(a, b=1): cannot be called any more"),
    ],
)
def test_a_break_is_reported_in_one_line(now, why):
    assert breaks(["f(a, b=1)"], now) == [why]


def test_the_methods_of_a_removed_class_are_not_reported():
    assert breaks(["m.A", "m.A.b(c)", "m.A is a m.B", "m.B"], ["m.B"]) == ["m.A: gone"]


def test_a_changed_value_is_reported_with_its_old_and_new_value():
    assert breaks(["ttl by default: 30.0"], ["ttl by default: 60.0"]) == [
        "ttl by default: was 30.0, is 60.0"
    ]


def test_the_api_page_names_each_public_module():
    page = (ROOT / "docs" / "reference" / "api.md").read_text("utf-8")
    paragraph = page.partition("**The public modules**")[2].partition("\n\n")[0]
    modules = {name.partition(".")[2] for name in surface.PUBLIC} - {""}

    assert modules <= set(paragraph.split("`"))
