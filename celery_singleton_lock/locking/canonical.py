"""The canonical form of a value, which is the same for all its spellings. Pure, and final.

JSON merges a tuple with a list, the mapping keys ``1`` and ``"1"``, and a ``str`` enum with
its value, so this form merges them too. ``1``, ``1.0``, ``True`` and ``"1"`` stay apart. Values
that only pickle or YAML can send (sets, timedeltas, plain enums) have a form as well.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any
from uuid import UUID

from kombu.utils.json import JSONEncoder as KombuEncoder
from kombu.utils.json import object_hook as kombu_decode

#: Python refuses to spell an integer of more than 4,300 digits.
TOO_LONG = "contains an integer that is too long for JSON"

_ENVELOPE = {"__type__", "__value__"}
#: Types that JSON spells as they are. Subclasses do not count: they may be spelled differently.
_LEAVES = frozenset({type(None), bool, int, float, str})
_PLAIN_SEQUENCES = frozenset({list, tuple})
_PLAIN_KEYS = frozenset({str})


class NoCanonicalFormError(Exception):
    """Why a value has no canonical form. Raised before the argument's name is known."""


def make_encode(make_c_encoder: Any) -> Callable[[Any], str]:
    """Return a function that serializes a canonical form as compact JSON with sorted keys.

    ``JSONEncoder.encode`` makes a new C encoder for each call, which takes longer than encoding a
    small value. This function makes it once, with the undocumented ``json.encoder.c_make_encoder``.
    If that is ``None`` or takes other arguments, ``JSONEncoder.encode`` is used.
    """
    encoder = json.JSONEncoder(sort_keys=True, separators=(",", ":"))
    try:
        c_encoder = make_c_encoder(
            None,  # no check for circular references
            encoder.default,
            json.encoder.encode_basestring_ascii,
            None,  # no indent
            ":",
            ",",
            encoder.sort_keys,
            encoder.skipkeys,
            encoder.allow_nan,
        )
        c_encoder({}, 0)  # fail now, not at the first lock key
    except TypeError:
        return encoder.encode
    return lambda form: "".join(c_encoder(form, 0))


#: Spells a form as JSON. Lock keys are digests of this text, and members of sets are sorted by it.
encode = make_encode(getattr(json.encoder, "c_make_encoder", None))


def are_plain(values: Iterable[Any]) -> bool:
    """Whether all values are their own canonical forms: strings, numbers, booleans and None."""
    return _LEAVES.issuperset(map(type, values))


def canonical(value: Any) -> Any:
    """The canonical form of a value, ready for JSON.

    Typed values become ``{"__type__": …, "__value__": …}``. A plain mapping with these two keys is
    no exception: Celery's JSON turns it into the typed value, and so does this function.
    """
    if value is None or isinstance(value, (str, int, float)):
        return value
    if isinstance(value, (list, tuple)):
        if type(value) in _PLAIN_SEQUENCES and are_plain(value):
            return value
        return [canonical(item) for item in value]
    if isinstance(value, dict):
        return _canonical_mapping(value)
    return _canonical_object(value)


def _canonical_mapping(mapping: Mapping[Any, Any]) -> Any:
    """The canonical form of a mapping: keys as JSON sends them, values in their canonical form.

    kombu's envelope, ``{"__type__": …, "__value__": …}``, counts as the value that it encodes.
    """
    if mapping.keys() == _ENVELOPE:
        return canonical(_decoded(mapping))
    if type(mapping) is not dict or not _has_plain_keys(mapping):
        return {_member_name(key): canonical(value) for key, value in mapping.items()}
    if are_plain(mapping.values()):
        return mapping
    return {key: canonical(value) for key, value in mapping.items()}


def _has_plain_keys(mapping: dict[Any, Any]) -> bool:
    """Whether all keys are ASCII and exactly of type ``str``, so that none has to be converted."""
    return _PLAIN_KEYS.issuperset(map(type, mapping)) and "".join(mapping).isascii()


def _decoded(envelope: Mapping[Any, Any]) -> Any:
    """The value that kombu decodes from ``{"__type__": …, "__value__": …}``."""
    try:
        return kombu_decode(dict(envelope))
    except Exception:  # noqa: BLE001 -- it may be the user's code
        raise NoCanonicalFormError(
            "contains a mapping with the keys __type__ and __value__, which Celery's JSON "
            "serializer could not decode"
        ) from None


def _member_name(key: Any) -> str:
    """A mapping key after a round trip through JSON: for example, ``1`` becomes ``"1"``."""
    if isinstance(key, str):
        # JSON reads two escaped surrogates as one character. Join them here, too, because the order
        # of the keys depends on it.
        return (
            key
            if key.isascii()
            else key.encode("utf-16", "surrogatepass").decode("utf-16", "surrogatepass")
        )
    if key is None or isinstance(key, (int, float)):
        return _spelt(json.dumps, key)
    raise NoCanonicalFormError(
        f"contains a mapping with a key of type {type_name(key)}, which JSON cannot serialize. "
        "Leave the argument out of lock_args, or use a lock_args callable that returns a plain "
        "value for it"
    )


def typed(marker: Any, value: Any) -> dict[str, Any]:
    """The form of a value that JSON sends with the name of its type."""
    return {"__type__": marker, "__value__": value}


def _canonical_object(value: Any) -> Any:
    """The canonical form of a value that JSON has no type for, such as a date or a set.

    Tries its ``__json__`` method, then our own forms, then kombu's encoder, which knows the types
    that users have registered.
    """
    reducer = getattr(value, "__json__", None)
    if reducer is not None:
        return canonical(_reduced(value, reducer))
    for kind, form in _FORMS:
        if isinstance(value, kind):
            return form(value)
    try:
        sent = KombuEncoder().default(value)  # type: ignore[no-untyped-call]
    except TypeError:
        raise NoCanonicalFormError(
            f"contains a value of type {type_name(value)}, which cannot be part of a lock key. "
            "Pass plain data such as an id, leave the argument out of lock_args, or use a "
            "lock_args callable that returns a plain value for it"
        ) from None
    if isinstance(sent, dict) and sent.keys() == _ENVELOPE:
        # In a list, so that no type that users register can be taken for one of ours.
        return typed([sent["__type__"]], canonical(sent["__value__"]))
    return canonical(sent)


def _reduced(value: Any, reducer: Callable[[], Any]) -> Any:
    """Call ``reducer``, the value's ``__json__`` method. Of an error, only the type is named."""
    try:
        return reducer()
    except Exception as error:  # noqa: BLE001 -- it may be the user's code
        raise NoCanonicalFormError(
            f"contains a value of type {type_name(value)}, whose __json__ raised {type_name(error)}"
        ) from None


def _members_in_order(members: Any) -> list[Any]:
    """The canonical forms of a set's members, sorted by their JSON text for a stable order."""
    forms = [canonical(member) for member in members]
    return sorted(forms, key=lambda form: _spelt(encode, form))


def _spelt(spell: Callable[[Any], str], form: Any) -> str:
    """Serialize ``form`` as JSON with ``spell``. That fails for an integer with too many digits."""
    try:
        return spell(form)
    except ValueError:
        raise NoCanonicalFormError(TOO_LONG) from None


#: Our own forms of the types that Celery can send, so that a change in kombu cannot change a key.
#: datetime comes before date, its base class. kombu calls the same unbound methods.
_FORMS: tuple[tuple[type, Callable[[Any], Any]], ...] = (
    (datetime, lambda value: typed("datetime", datetime.isoformat(value))),
    (date, lambda value: typed("date", value.isoformat())),
    (time, lambda value: typed("time", value.isoformat())),
    (timedelta, lambda value: typed("timedelta", [value.days, value.seconds, value.microseconds])),
    (Decimal, lambda value: typed("decimal", str(value))),
    (UUID, lambda value: typed("uuid", value.hex)),
    (bytes, lambda value: typed("bytes", value.hex())),
    (frozenset, lambda value: typed("frozenset", _members_in_order(value))),
    (set, lambda value: typed("set", _members_in_order(value))),
    (
        Enum,
        lambda value: typed(
            "enum",
            [f"{type(value).__module__}.{type(value).__qualname__}", canonical(value.value)],
        ),
    ),
)


def type_name(value: Any) -> str:
    """The full name of a value's type, for error messages."""
    return f"{type(value).__module__}.{type(value).__qualname__}"
