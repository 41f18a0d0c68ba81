"""R8: same call, same key; different calls, different keys; everywhere and for ever."""

from __future__ import annotations

import inspect
import json
import re
import traceback
from collections import Counter
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from itertools import takewhile
from typing import Any
from uuid import UUID

import pytest
from hypothesis import assume, example, given
from hypothesis import strategies as st
from kombu.serialization import dumps, loads
from kombu.utils.json import register_type

import golden_calls
from celery_singleton_lock.errors import ConfigurationError, KeyDerivationError
from celery_singleton_lock.locking.binding import Parameters
from celery_singleton_lock.locking.derivation import call_digest, call_key
from celery_singleton_lock.locking.keys import BUCKETS, check_key_prefix
from golden_calls import Colour, Level, Size, decrement, every_kind, f, key, of_value
from support.unit.call_strategies import P, calls, signatures

pytestmark = pytest.mark.by_version


def through(serializer: str, value: Any) -> Any:
    """What the worker gets of what the client sends."""
    content_type, encoding, body = dumps(value, serializer)
    return loads(body, content_type, encoding, accept=[content_type])


# What Celery can send -------------------------------------------------------------------------

offsets = st.timedeltas(timedelta(hours=-23), timedelta(hours=23)).map(
    lambda delta: timezone(timedelta(seconds=int(delta.total_seconds())))
)
leaves = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(),
    st.floats(allow_nan=False),
    st.text(),
    st.binary(),
    st.datetimes(timezones=st.none() | offsets),
    st.dates(),
    st.times(),
    st.uuids(),
    st.decimals(allow_nan=False),
    st.sampled_from([Size.SMALL, Level.LOW]),
)
json_keys = st.one_of(
    st.text(), st.integers(), st.booleans(), st.none(), st.floats(allow_nan=False)
)
json_values = st.recursive(
    leaves,
    lambda inner: st.one_of(
        st.lists(inner, max_size=4),
        st.lists(inner, max_size=4).map(tuple),
        st.dictionaries(json_keys, inner, max_size=4),
    ),
    max_leaves=12,
)
pickle_values = st.recursive(
    leaves
    | st.timedeltas()
    | st.sampled_from(Colour)
    | st.frozensets(st.integers() | st.text())
    | st.sets(st.integers() | st.text()),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(), inner, max_size=4),
    max_leaves=12,
)


# Same call, same key --------------------------------------------------------------------------


@given(
    st.tuples(json_values, json_values, json_values, json_values, json_values),
    st.dictionaries(st.sampled_from(["x", "y", "a"]), json_values),
    st.booleans(),
    st.randoms(use_true_random=False),
)
def test_all_spellings_of_one_call_have_one_key(values, rest, omit_defaults, random):
    a, b, c, d, e = values
    if omit_defaults:
        c, e = 3, "five"
    spelled_out = key(every_kind, a, b, c, d=d, e=e, **rest)

    by_name = {"b": b, "c": c, "d": d, "e": e, **rest}
    if omit_defaults:
        del by_name["c"], by_name["e"]
    shuffled = list(by_name.items())
    random.shuffle(shuffled)

    assert key(every_kind, a, **dict(shuffled)) == spelled_out


@given(json_values)
def test_client_and_worker_compute_one_key_through_json(value):
    assert of_value(through("json", value)) == of_value(value)


@given(json_values | pickle_values)
def test_client_and_worker_compute_one_key_through_pickle(value):
    assert of_value(through("pickle", value)) == of_value(value)


def test_a_message_with_escaped_surrogates_keeps_its_key():
    # Given text that JSON joins on the way: two surrogates become one character
    apart = {"\ud83d\ude00": "\ud83d\ude00", "\uffff": 1}

    assert of_value(through("json", apart)) == of_value(apart)


def test_types_that_users_register_with_kombu_have_a_key():
    class Money:
        def __init__(self, cents: int) -> None:
            self.cents = cents

    register_type(Money, "money", lambda money: money.cents, Money)

    assert of_value(through("json", Money(5))) == of_value(Money(5)) != of_value(Money(6))
    assert of_value(Money(5)) != of_value({"cents": 5})


def test_a_user_registered_type_never_collides_with_one_of_ours():
    class Lapse:
        """Its authors chose a marker that this package uses for timedelta."""

    register_type(Lapse, "timedelta", lambda lapse: [1, 0, 0], lambda _: Lapse())

    assert of_value(through("json", Lapse())) == of_value(Lapse())
    assert of_value(Lapse()) != of_value(timedelta(days=1))


def test_an_object_with_a_json_method_has_the_key_of_its_json_form():
    class Point:
        def __json__(self):
            return {"x": 1}

    assert of_value(Point()) == of_value(through("json", Point())) == of_value({"x": 1})


def test_a_mapping_that_json_turns_into_a_typed_value_has_that_values_key():
    looks_typed = {"__type__": "uuid", "__value__": {"hex": "0" * 32}}

    assert of_value(looks_typed) == of_value(through("json", looks_typed)) == of_value(UUID(int=0))


# Different calls, different keys --------------------------------------------------------------


def with_types(value: Any) -> Any:
    """A value that equals another only if their types agree too: Python says 1 == 1.0 == True."""
    if isinstance(value, list):
        return ("list", tuple(with_types(item) for item in value))
    if isinstance(value, dict):
        return ("dict", frozenset((with_types(k), with_types(v)) for k, v in value.items()))
    if isinstance(value, (set, frozenset)):
        return (type(value), frozenset(Counter(map(with_types, value)).items()))
    if isinstance(value, (float, Decimal, datetime, time)):  # -0.0 == 0.0, equal instants
        return (type(value), repr(value))
    if isinstance(value, (Size, Level)):  # these are what JSON makes of them
        return with_types(value.value)
    if type(value) in (int, UUID):  # an id is its text
        return (str, str(value))
    return (type(value), value)


def what_json_makes_of(value: Any) -> Any:
    """The worker's view of a value."""
    return with_types(through("json", value))


def near(value: Any) -> st.SearchStrategy[Any]:
    """Values that a careless key would take for ``value``."""
    others = [str(value), repr(value), [value], {"value": value}, (value, None), {str(value): None}]
    if isinstance(value, (int, float)) and value == value and abs(value) < 2**53:
        others += [int(value), float(value), bool(value), Decimal(int(value))]
    if isinstance(value, (list, tuple)):
        others += [list(reversed(value)), value[:-1], [str(item) for item in value]]
    if isinstance(value, dict):
        others += [list(value.items()), {str(k): str(v) for k, v in value.items()}]
    return st.sampled_from(others)


@given(
    st.one_of(
        st.tuples(json_values, json_values),
        json_values.flatmap(lambda value: st.tuples(st.just(value), near(value))),
    )
)
@example((1, "1"))
@example((None, "None"))
@example((True, 1))
@example((1, 1.0))
@example((0.0, -0.0))
@example((b"a", "a"))
@example((Decimal("1.0"), Decimal("1.00")))
@example((datetime(2026, 1, 1), "2026-01-01T00:00:00"))
@example((datetime(2026, 1, 1), date(2026, 1, 1)))
@example(((1, 2), [1, 2]))
@example(({1: "a"}, {"1": "a"}))
@example((Size.SMALL, "small"))
def test_two_values_share_a_key_exactly_when_json_merges_them_or_they_spell_one_id(pair):
    one, other = pair

    assert (of_value(one) == of_value(other)) == (
        what_json_makes_of(one) == what_json_makes_of(other)
    )


@given(pickle_values, pickle_values)
@example({1}, frozenset({1}))
@example({1}, [1])
@example(Colour.RED, "red")
@example(Colour.RED, Colour.BLUE)
@example(timedelta(1), 86400)
def test_pickle_only_values_share_a_key_only_if_their_values_and_types_are_equal(one, other):
    assert (of_value(one) == of_value(other)) == (with_types(one) == with_types(other))


def test_argument_boundaries_are_part_of_the_key():
    assert key(f, "1_b-2") != key(f, "1", b=2)
    assert key(f, "1", "2") != key(f, "12")
    assert key(f, ["1", "2"]) != key(f, "1", "2")


def test_parameters_that_hold_each_others_values_do_not_collide():
    def takes_any(*args, **kwargs):
        """Everything lands in two parameters."""

    assert key(takes_any, 1) != key(takes_any, a=1) != key(takes_any, {"a": 1})
    assert key(takes_any, args=[1]) != key(takes_any, 1)


def test_different_lock_names_give_different_keys_for_equal_arguments():
    assert key(f, 1, name="shop.buy") != key(f, 1, name="shop.sell")


def test_keys_spread_over_all_buckets():
    buckets = {key(f, number).split("{")[1].split("}")[0] for number in range(2000)}

    assert buckets == {str(bucket) for bucket in range(BUCKETS)}


def test_a_key_contains_the_lock_name_in_clear_text_but_not_the_arguments():
    made = key(f, "s3cret", name="shop.buy")

    assert ":1:shop.buy:" in made
    assert "s3cret" not in made


# Which arguments count ------------------------------------------------------------------------


def take(item):
    """Another task, which spells the same argument differently."""


def test_arguments_outside_lock_args_do_not_affect_the_key():
    assert key(decrement, 1, "anvil", lock_args=("sku",)) == key(
        decrement, 2, quantity=5, sku="anvil", lock_args=("sku",)
    )
    assert key(decrement, 1, "anvil", lock_args=("sku",)) != key(
        decrement, 1, "rope", lock_args=("sku",)
    )


def test_two_tasks_with_one_lock_name_may_name_the_argument_differently():
    one = key(decrement, 1, "anvil", lock_args=("sku",), name="inventory")
    other = key(take, "anvil", lock_args=("item",), name="inventory")

    assert one == other


def test_the_order_of_lock_args_counts():
    assert key(decrement, "a", "b", lock_args=("order_id", "sku")) != key(
        decrement, "a", "b", lock_args=("sku", "order_id")
    )


def test_a_callable_sees_the_arguments_with_defaults_and_may_return_several_values():
    by_callable = key(decrement, 1, sku="anvil", lock_args=lambda order, sku, n: (sku, n))

    assert by_callable == key(decrement, 1, "anvil", lock_args=("sku", "quantity"))
    assert key(decrement, 1, "anvil", lock_args=lambda order, sku, n: sku) == key(
        decrement, 1, "anvil", lock_args=("sku",)
    )


def test_lock_args_finds_names_among_keyword_arguments():
    def takes_any(**kwargs):
        """Everything is a keyword."""

    assert key(takes_any, sku="anvil", n=1, lock_args=("sku",)) == key(
        take, "anvil", lock_args=("item",)
    )
    with pytest.raises(KeyDerivationError, match="'sku' is listed in lock_args"):
        key(takes_any, n=1, lock_args=("sku",))


def test_no_argument_counts_where_lock_args_is_empty():
    assert key(f, 1, lock_args=()) == key(f, 2, lock_args=())


# Calls that do not fit the signature: a wrapper adds or consumes arguments ----------------------


def key_of(signature, call, lock_args=None):
    return call_key("", "t", "t", Parameters(signature), lock_args, *call)


def meaning(signature, call):
    """What is known of a call if somebody else adds what is missing, and consumes the rest."""
    args, kwargs = list(call[0]), dict(call[1])
    known = {}
    for name, p in signature.parameters.items():
        if p.default is not P.empty:
            known[name] = p.default
        is_given = p.kind <= P.POSITIONAL_OR_KEYWORD and bool(args)
        if is_given:
            known[name] = args.pop(0)
        if p.kind in (P.KEYWORD_ONLY, P.POSITIONAL_OR_KEYWORD) and name in kwargs:
            if is_given:
                return "twice", call
            known[name] = kwargs.pop(name)
    return known, args, kwargs


@given(signatures(), calls, calls)
def test_two_calls_share_a_key_exactly_when_they_mean_the_same(signature, one, other):
    assert (key_of(signature, one) == key_of(signature, other)) == (
        meaning(signature, one) == meaning(signature, other)
    )


@given(signatures(), calls, st.randoms(use_true_random=False))
def test_a_call_with_missing_or_surplus_arguments_has_one_key_however_it_is_spelt(
    signature, call, random
):
    known, *left = meaning(signature, call)
    assume(known != "twice" and not left[0])
    nameless = [name for name, p in signature.parameters.items() if p.kind is P.POSITIONAL_ONLY]
    by_position = list(takewhile(known.__contains__, nameless))
    by_name = [(name, value) for name, value in known.items() if name not in nameless]
    random.shuffle(by_name)

    spelt_out = [known[name] for name in by_position], {**left[1], **dict(by_name)}

    assert key_of(signature, spelt_out) == key_of(signature, call)


def test_an_argument_that_a_wrapper_adds_is_not_part_of_the_key():
    def body(order_id, clock):
        """Its wrapper adds the clock."""

    assert key(body, 1) == key(body, order_id=1) != key(body, 2)
    assert key(body, 1) != key(body, 1, None)


def test_an_argument_that_a_wrapper_consumes_is_part_of_the_key():
    def body(order_id):
        """Its wrapper consumes the tenant."""

    made = [
        key(body, 1),
        key(body, 1, tenant="a"),
        key(body, 1, tenant="b"),
        key(body, "a", 1),
        key(body, "b", 1),
        key(body, "a", order_id=1),
        key(body, "b", order_id=1),
    ]

    assert len(set(made)) == len(made)
    with pytest.raises(KeyDerivationError, match="tenant"):
        key(body, 1, tenant=object())


def buy_for(session, order_id, n=1, *, clock, zone="utc"):
    """Its wrappers add the session and the clock, and consume what they like."""


def value_key(value):
    return key(lambda value: None, value, lock_args=("value",))


@pytest.mark.parametrize(
    ("args", "kwargs", "name", "value"),
    [
        ((), {"order_id": 1}, "order_id", 1),
        ((), {"order_id": 1, "tenant": "a"}, "order_id", 1),
        (("a",), {"order_id": 1}, "order_id", 1),
        (("a", "b"), {"order_id": 1}, "order_id", 1),
        (("a", "b", "c", "d"), {"clock": 1}, "clock", 1),
        ((), {"order_id": 1}, "n", 1),
        ((5,), {}, "zone", "utc"),
        ((5,), {}, "order_id", None),
        ((5, 6), {}, "order_id", None),
        ((5, 6), {"clock": 1, "tenant": "a"}, "order_id", None),
        ((5, 6, 7, 8), {"clock": 1}, "order_id", None),
        ((), {}, "order_id", None),
        ((5,), {}, "clock", None),
    ],
)
def test_lock_args_of_a_call_that_does_not_fit_are_unambiguous_or_an_error(
    args, kwargs, name, value
):
    if value is None:
        with pytest.raises(KeyDerivationError, match=f"'{name}' is listed in lock_args"):
            key(buy_for, *args, lock_args=(name,), **kwargs)
    else:
        assert key(buy_for, *args, lock_args=(name,), **kwargs) == value_key(value)


def test_a_lock_args_callable_gets_a_call_that_does_not_fit_unchanged():
    def order(*args, tenant=None, **kwargs):
        return args[0], tenant

    assert key(take, 1, 2, tenant="a", lock_args=order) == key(
        lambda a, b: None, 1, "a", lock_args=("a", "b")
    )
    with pytest.raises(KeyDerivationError, match="does not accept the arguments of this call"):
        key(take, 1, 2, lock_args=lambda item: item)


# What has no key ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        (object(), "builtins.object"),
        ({"deep": [object()]}, "builtins.object"),
        ({(1, 2): 3}, "key of type builtins.tuple"),
        ({"__type__": "no such", "__value__": 1}, "__type__"),
        (iter([1]), "list_iterator"),
        pytest.param(10**5000, "integer", id="huge integer"),
    ],
)
def test_the_error_for_a_value_without_a_canonical_form_names_its_argument(value, reason):
    with pytest.raises(KeyDerivationError, match=reason) as caught:
        key(f, 1, b=value)

    assert "b" in caught.value.argument.split(", ")
    assert "shop.buy" in str(caught.value)


def test_a_value_that_contains_itself_is_refused():
    endless: list[Any] = []
    endless.append(endless)

    with pytest.raises(KeyDerivationError, match="contains itself"):
        of_value(endless)


class Moody(dict):
    def __init__(self, error):
        super().__init__(a=1)
        self._error = error

    def items(self):
        raise self._error


@pytest.mark.parametrize("error", [ValueError("s3cret"), TypeError("s3cret"), KeyError("s3cret")])
def test_an_error_raised_by_a_custom_type_is_reported_by_class_without_its_text(error):
    with pytest.raises(KeyDerivationError) as caught:
        key(f, 1, b=Moody(error))

    assert caught.value.argument == "b"
    assert str(caught.value).endswith(f"raised builtins.{type(error).__name__}")
    assert "s3cret" not in str(caught.value)


@pytest.mark.parametrize(
    "value",
    [10**5000, {10**5000: 1}, {10**5000, 1}, [{"a": {10**5000}}]],
    ids=["value", "key", "set", "deep"],
)
def test_the_error_for_an_oversized_integer_names_the_cause(value):
    with pytest.raises(KeyDerivationError, match="contains an integer that is too long for JSON"):
        key(f, 1, b=value)


def test_a_library_error_in_a_lock_args_callable_is_reported_at_the_callables_line():
    def raising(a, b):
        return json.loads("no JSON")

    line = raising.__code__.co_firstlineno + 1
    with pytest.raises(KeyDerivationError, match=rf"JSONDecodeError at .*test_keys\.py:{line}\. "):
        key(f, 1, lock_args=raising)


def test_an_error_in_a_builtin_callable_is_reported_without_a_line_number():
    with pytest.raises(KeyDerivationError, match=r"raised builtins\.ValueError\. It was"):
        key(f, "no number", b=10, lock_args=int)


def test_the_error_of_a_lock_args_callable_says_which_types_it_got():
    def index(doc, *, page): ...

    with pytest.raises(KeyDerivationError, match=r"It was called with \(dict, page=int\)$"):
        key(index, {"customer": 1}, page=2, lock_args=lambda doc, page: doc.customer)


def test_an_error_in_a_lock_args_callable_does_not_leak_argument_values():
    def raising(a, b):
        raise ValueError(f"bad card {a}")

    card = "4111-1111"
    with pytest.raises(KeyDerivationError, match=r"lock_args.*ValueError at .*\.py:\d+") as caught:
        key(f, card, lock_args=raising)
    assert card not in "".join(traceback.format_exception(caught.value))


@pytest.mark.parametrize("prefix", ["my{app}:", "app{", "app}"])
def test_a_prefix_with_a_brace_is_refused(prefix):
    with pytest.raises(ConfigurationError, match="singleton_key_prefix"):
        check_key_prefix(prefix, "The setting singleton_key_prefix")


# Which call it is -------------------------------------------------------------------------------


def digest(*args, **kwargs):
    return call_digest("shop.buy", Parameters(inspect.signature(f)), args, kwargs)


def test_a_call_has_one_digest_however_it_is_spelt_and_other_calls_differ():
    spellings = {digest(1, 2), digest(1, b=2), digest(a=1, b=2)}

    assert len(spellings) == 1
    assert spellings.isdisjoint({digest(1, 3), digest(2, 2), digest(1, "02")})


def test_the_same_arguments_of_another_task_are_another_call():
    parameters = Parameters(inspect.signature(f))

    assert call_digest("shop.buy", parameters, (1,), {}) != call_digest(
        "shop.sell", parameters, (1,), {}
    )


def test_a_digest_reveals_nothing_of_the_arguments():
    assert "4111-1111" not in digest("4111-1111")
    assert re.fullmatch("[0-9a-f]{40}", digest("4111-1111"))


# For ever -------------------------------------------------------------------------------------


def test_keys_are_those_on_record():
    assert golden_calls.golden() == golden_calls.on_record()


@pytest.mark.parametrize("body", [lambda a, b=2: 0, lambda a, *b: 0, lambda a, *, b=2: 0])
@pytest.mark.parametrize("lock_args", [None, ("a", "b"), ("b", "a"), ("a",)])
def test_a_call_has_the_same_key_whether_it_is_bound_or_taken_by_position(body, lock_args):
    by_position, bound = (Parameters(inspect.signature(body)) for _ in range(2))
    bound.arity = None

    def outcome(parameters, call):
        try:
            return call_key("", "f", "f", parameters, lock_args, *call)
        except KeyDerivationError as error:
            return str(error)

    for args in [(1,), (1, "x"), (1, Decimal(2)), (1, 2, 3)]:
        for call in [(args, {}), (args, {"b": 5})]:
            assert outcome(by_position, call) == outcome(bound, call)
