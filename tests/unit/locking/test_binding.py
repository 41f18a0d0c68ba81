"""Calls are bound by our own code, as Python would bind them."""

from __future__ import annotations

import inspect

import pytest
from hypothesis import assume, given

from celery_singleton_lock.errors import KeyDerivationError
from celery_singleton_lock.locking.binding import Parameters
from golden_calls import key
from support.unit.call_strategies import P, calls, signatures


@given(signatures(), calls)
def test_a_call_fits_and_is_bound_exactly_as_python_does_it(signature, call):
    args, kwargs = call
    parameters = signature.parameters
    # Pythons differ where **kwargs gets the name of a positional-only parameter.
    assume(not any(parameters[k].kind is P.POSITIONAL_ONLY for k in kwargs if k in parameters))
    bound = Parameters(signature).bind(args, kwargs)
    try:
        expected = signature.bind(*args, **kwargs)
    except TypeError:
        assert not bound.fits
        return

    given = set(expected.arguments)
    expected.apply_defaults()
    assert bound.fits
    assert (bound.more_args, bound.more_kwargs) == ((), {})
    assert bound.arguments == expected.arguments
    for name, parameter in parameters.items():
        assert Parameters(signature).is_default(name, args, kwargs) == (
            parameter.default is not P.empty and name not in given
        )


@pytest.mark.parametrize(
    ("args", "kwargs"),
    [
        ((1,), {"a": 2}),
        ((1, 2), {"a": 2}),
        ((1, 2, 3), {}),
        ((1,), {"c": 2}),
        ((), {"b": 1}),
        ((), {"b": 1, "c": 2}),
        ((), {}),
        ((), {"a": 1, 2: 3}),
    ],
)
def test_a_call_that_python_would_reject_does_not_fit_the_signature(args, kwargs):
    def body(a, b=1):
        """A task with two parameters."""

    assert not Parameters(inspect.signature(body)).bind(args, kwargs).fits


def test_a_keyword_with_the_name_of_a_positional_only_parameter_is_another_argument():
    def body(a=1, /, **rest):
        """Both are called a."""

    bound = Parameters(inspect.signature(body)).bind((), {"a": 2})

    assert bound.fits
    assert bound.arguments == {"a": 1, "rest": {"a": 2}}


def test_only_a_default_may_be_without_a_canonical_form():
    unset = object()

    def body(a=unset, /, b=unset, *, c=unset):
        """Its defaults show that nothing was given."""

    assert key(body) == key(body) != key(body, 1)
    for args, kwargs in [((unset,), {}), ((1, unset), {}), ((), {"b": unset}), ((), {"c": unset})]:
        with pytest.raises(KeyDerivationError, match="cannot be part of a lock key"):
            key(body, *args, **kwargs)
