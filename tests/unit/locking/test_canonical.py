"""Plain containers are spelt as they are; that must not show in any key."""

from __future__ import annotations

import json
from collections import OrderedDict, UserString, defaultdict, namedtuple
from datetime import datetime
from decimal import Decimal
from enum import Enum, IntEnum
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from celery_singleton_lock.errors import KeyDerivationError
from celery_singleton_lock.locking.canonical import encode, make_encode
from golden_calls import Colour, Level, Size, of_value

pytestmark = pytest.mark.by_version

Pair = namedtuple("Pair", "one two")


class LongWayList(list):
    """Of no plain type, so it is looked at item by item."""


class LongWayTuple(tuple):
    __slots__ = ()


class LongWayDict(dict):
    """Of no plain type, so it is looked at member by member."""


class Shouting(str):
    __slots__ = ()

    def __str__(self) -> str:
        return self.upper()


class Rounded(float):
    def __repr__(self) -> str:
        return "0"


class Port(IntEnum):
    HTTP = 80


class Key(str, Enum):
    A = "a"


def the_long_way(value: Any) -> Any:
    """The same value, in containers that take no short cut."""
    if type(value) is list:
        return LongWayList(map(the_long_way, value))
    if type(value) is tuple:
        return LongWayTuple(map(the_long_way, value))
    if type(value) is dict:
        return LongWayDict({key: the_long_way(member) for key, member in value.items()})
    return value


def key_or_error(value: Any) -> str:
    try:
        return of_value(value)
    except KeyDerivationError as error:
        return str(error)


texts = (
    st.text()
    | st.text("-,017", max_size=3)
    | st.text(st.characters(categories=["Cs", "Lu", "So"]), max_size=3)
)
leaves = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(),
    st.floats(),
    texts,
    st.binary(max_size=3),
    st.decimals(),
    st.datetimes(),
    st.sets(st.integers() | texts, max_size=3),
    st.sampled_from([Colour.RED, Size.SMALL, Level.LOW, Port.HTTP, Shouting("a"), Rounded(1.5)]),
    st.builds(lambda: 10**5000),  # which cannot be shown
    st.sampled_from([object(), UserString("a"), -0.0, Pair(1, "b"), 2**64, "__type__", range(3)]),
)
keys = st.one_of(
    texts,
    st.integers(),
    st.booleans(),
    st.none(),
    st.floats(),
    st.sampled_from(["__type__", "__value__", "1", "true", Key.A, Port.HTTP, Shouting("b"), (1,)]),
)
values = st.recursive(
    leaves,
    lambda inner: st.one_of(
        st.lists(inner, max_size=4),
        st.lists(texts, max_size=2).map(lambda items: items * 20),
        st.lists(inner, max_size=4).map(tuple),
        st.dictionaries(keys, inner, max_size=4),
        st.dictionaries(keys, inner, max_size=4).map(OrderedDict),
        st.dictionaries(keys, inner, max_size=4).map(lambda items: defaultdict(list, items)),
    ),
    max_leaves=12,
)


@given(values)
@example([1, True, 1.0, -0.0, float("nan"), None])
@example([1, Decimal(1), datetime(2026, 1, 1)])
@example({"b": 1, "a": 2})
@example({10: 1, 9: 2})
@example({"1": 1, 1: 2})
@example({"__type__": "uuid", "__value__": "0" * 32})
@example({"__type__": 1, "__value__": 2})
@example({"__type__": 1})
@example({"\ud83d\ude00": 1, "\uffff": 2})
@example({"\U0001f600": 1, "\uffff": 2, "\ud83d": 3})
@example({"a": {"b": [1, {"c": {2}}]}})
@example([10**5000])
@example([*map(str, range(-20, 20))])
@example([*map(str, range(20)), "1,2"])
@example([*map(str, range(20)), 1])
@example(["a"] * 20 + ["-1"])
@example(dict.fromkeys(map(str, range(20)), "7"))
@example(dict.fromkeys(range(20), 7))
def test_the_fast_path_for_plain_values_gives_the_same_key_or_error(value):
    assert key_or_error(value) == key_or_error(the_long_way(value))


class Hidden(list):
    def __iter__(self):
        return iter(())


class Renamed(dict):
    def items(self):
        return {"b": 1}.items()


class Once(list):
    """A list that can be read once."""

    def __iter__(self):
        items = [*super().__iter__()]
        self.clear()
        return iter(items)


def test_a_custom_container_is_iterated_only_once():
    assert of_value(Once([1, 2])) == of_value([1, 2])
    assert of_value(Hidden([1])) == of_value([]) != of_value([1])
    assert of_value(Renamed(a=1)) == of_value({"b": 1}) != of_value({"a": 1})


def test_a_mapping_that_contains_itself_is_refused():
    endless: dict[str, Any] = {}
    endless["more"] = [endless]

    with pytest.raises(KeyDerivationError, match="contains itself"):
        of_value(endless)


def changed(*_):
    raise TypeError("a Python whose C encoder is made otherwise")


def slow(*_):
    """A Python whose C encoder is called otherwise."""
    return lambda form: form


@given(
    st.recursive(
        st.none() | st.booleans() | st.integers() | st.floats() | texts,
        lambda inner: st.lists(inner, max_size=3) | st.dictionaries(texts, inner, max_size=3),
        max_leaves=8,
    )
)
def test_the_fallback_json_encoder_gives_the_same_output(form):
    for make_c_encoder in (None, changed, slow):
        assert make_encode(make_c_encoder)(form) == encode(form)


def test_supported_pythons_use_the_c_json_encoder():
    assert encode != make_encode(None)
    assert make_encode(json.encoder.c_make_encoder).__name__ != "encode"
