"""R8: each spelling of an id gives one key, and different ids never do, wherever the id stands."""

from __future__ import annotations

import inspect
from decimal import Decimal
from enum import Enum
from types import SimpleNamespace
from uuid import UUID

import pytest
from hypothesis import assume, example, given
from hypothesis import strategies as st

from celery_singleton_lock.options.lock_options import LockOptions
from golden_calls import of_value


class Marked(str):
    """As Django's SafeString."""

    __slots__ = ()


def by_id(pk, note=None): ...


def by_anything(*ids, **named): ...


def place(make_call, body=by_id, **chosen):
    """A function that gives all that identifies the call which has an id in that place."""
    options = LockOptions("sync", "sync", inspect.signature(body), **chosen)

    def identify(value):
        call = make_call(value)
        own_arguments, _, _ = options.arguments_digest(*call).partition(",")
        return options.key("", *call), options.call_digest(*call), own_arguments

    return identify


def positional(wrap=lambda value: value):
    return lambda value: ((wrap(value), "a note"), {})


def keyword(value):
    return (), {"pk": value}


IN_DICT = positional(lambda value: {"account": {"id": value}, "name": "Ann"})
PLACES = {
    "an argument": place(positional()),
    "a keyword": place(keyword),
    "lock_args": place(positional(), lock_args=("pk",)),
    "all of lock_args": place(positional(), lock_args=("pk", "note")),
    "a field": place(IN_DICT, lock_args=("pk.account.id",)),
    "a callable": place(positional(), lock_args=lambda pk, note: pk),
    "a callable's tuple": place(positional(), lock_args=lambda pk, note: (note, pk)),
    "a callable's dict": place(positional(), lock_args=lambda pk, note: {"id": pk}),
    "an idempotency key": place(positional(), lock_idempotency_key=("pk",)),
    "a field as that key": place(IN_DICT, lock_idempotency_key=("pk.account.id",)),
    "a callable as that key": place(positional(), lock_idempotency_key=lambda pk, note: [pk]),
    "*args": place(positional(), by_anything),
    "**kwargs": place(keyword, by_anything),
    "a call that does not fit": place(lambda value: ((1, 2, value), {})),
    "a dict": place(IN_DICT),
    "a large dict": place(
        positional(lambda value: {"id": value} | dict.fromkeys("abcdefghijklmnop"))
    ),
    "a list": place(positional(lambda value: [value, "a"])),
    "a long list of ids": place(positional(lambda value: [value] * 30)),
    "a long list of words": place(positional(lambda value: [*["a"] * 30, value])),
    "a set": place(positional(lambda value: {value, 5.5, "a"})),
    "an object's JSON": place(positional(lambda value: SimpleNamespace(__json__=lambda: [value]))),
}
ids = st.integers() | st.integers(-3, 20) | st.uuids()


def spellings(pk):
    text = str(pk)
    return [pk, text, Marked(text), Enum("Ids", {"ONE": text}, type=str).ONE]


def lookalikes(pk):
    """Values that are not this id."""
    text = str(pk)
    others = [f"0{text}", f"+{text}", f" {text}", f"{text}\n", f"{text},", f"{text}.0", f"--{text}"]
    if isinstance(pk, UUID):
        return [*others, pk.hex, pk.int, text.encode(), pk.urn]
    eastern = text.translate({ord("0") + n: 0x660 + n for n in range(10)})
    return [*others, eastern, float(pk), Decimal(pk), bool(pk), text.encode(), f"{text},{text}"]


@pytest.mark.parametrize("where", PLACES)
@given(ids)
@example(0)
@example(-(10**639))
def test_each_spelling_of_an_id_gives_one_key(where, pk):
    assert len(set(map(PLACES[where], spellings(pk)))) == 1


@pytest.mark.parametrize("where", PLACES)
@given(ids, ids, st.randoms(use_true_random=False))
def test_different_ids_never_share_a_key(where, pk, other, random):
    assume(pk != other)
    values = [random.choice(spellings(pk)), random.choice(spellings(other)), *lookalikes(pk)]

    keys = [key for key, *_ in map(PLACES[where], values)]

    assert keys[0] not in keys[1:]


@pytest.mark.parametrize("length", [1, 30])
def test_text_that_only_looks_like_numbers_stays_text(length):
    lists = [[0], ["-0"], ["00"], [""], ["-"], ["0,0"], ["0", "0"], ["\u00b2"], ["9" * 5000]]

    assert len({of_value(items * length) for items in lists}) == len(lists)


def test_nobody_can_pass_the_form_of_a_list_of_numbers():
    numbers = [*range(30)]
    text = ",".join(map(str, numbers))
    form = f'{{"__type__":"numbers","__value__":"{text}"}}'
    lookalike = {"__type__": "numbers", "__value__": text, "more": 1}

    assert len({of_value(value) for value in (numbers, form, lookalike, f"[{text}]")}) == 4
