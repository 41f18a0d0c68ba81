"""The canonical form of a value, which is the same for all its spellings. Pure, and final.

JSON merges a tuple with a list, the mapping keys ``1`` and ``"1"``, and a ``str`` enum with
its value, so this form merges them too. Values that only pickle or YAML can send (sets, timedeltas,
plain enums) have a form as well.

An id comes as a number or a UUID from a database, and as text from a URL. So the form of ``"17"``
is ``17``, and that of a UUID is its text. ``"007"``, ``17.0`` and ``True`` are other values. The
*typed* form keeps those spellings apart. Releases up to 0.6 have stored their successes under it.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Collection, Mapping, Sequence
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
LEAVES = frozenset({type(None), bool, int, float, str})
_LEAVES_WITHOUT_TEXT = LEAVES - {str}
_PLAIN_SEQUENCES = frozenset({list, tuple})

#: No setting keeps ``int()`` from reading so many digits.
_MOST_DIGITS = 640
#: Above this length, it is faster to join the strings in a list and look at them all at once.
_FEW = 12
_may_have_number = re.compile(",[-0-9][0-9]*,").search
_are_numbers = re.compile(f"(?:-?[1-9][0-9]{{0,{_MOST_DIGITS - 1}}},|0,)*").fullmatch
#: The JSON of what :func:`_as_numbers` returns. No user's mapping has only these two keys.
_NUMBERS_START = '{"__type__":"numbers","__value__":"'
_NUMBERS = re.compile(re.escape(_NUMBERS_START) + '([^"]*)"}')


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


_encode = make_encode(getattr(json.encoder, "c_make_encoder", None))


def encode(form: Any) -> str:
    """Spell a form as JSON. Lock keys are digests of this text, and sets are sorted by it."""
    text = _encode(form)
    return _NUMBERS.sub(r"[\1]", text) if _NUMBERS_START in text else text


def text_form(text: str) -> str | int:
    """The number if the text is a whole one as Python writes it, and else the text."""
    digits = text.removeprefix("-")
    if not (digits.isdigit() and digits.isascii()) or len(digits) > _MOST_DIGITS:
        return text
    return int(text) if digits >= "1" or text == "0" else text  # else it has a leading zero


def canonical(value: Any, is_typed: bool = False) -> Any:
    """The canonical form of a value, ready for :func:`encode`; or else its typed form.

    Typed values become ``{"__type__": …, "__value__": …}``. A plain mapping with these two keys is
    no exception: Celery's JSON turns it into the typed value, and so does this function.
    """
    if isinstance(value, str):
        return value if is_typed else text_form(value)
    if isinstance(value, (list, tuple)):
        return _canonical_list(value, is_typed)
    if isinstance(value, dict):
        return _canonical_mapping(value, is_typed)
    if value is None or isinstance(value, (int, float)):
        return value
    return _canonical_object(value, is_typed)


def _canonical_list(items: Sequence[Any], is_typed: bool) -> Any:
    if len(items) > _FEW and type(items) in _PLAIN_SEQUENCES:
        if not is_typed and (numbers := _as_numbers(items)):
            return numbers
        if _are_own_forms(items):
            return items
    forms = []
    for item in items:
        if type(item) is str:
            if item < ":" and not is_typed:  # digits and "-" sort before the colon
                item = text_form(item)
        elif type(item) not in LEAVES:
            item = canonical(item, is_typed)
        forms.append(item)
    return forms


def _are_own_forms(values: Collection[Any]) -> bool:
    """Whether the values are all strings that cannot be numbers, or else all other leaves."""
    try:
        return not _may_have_number(f",{','.join(values)},")
    except TypeError:
        return _LEAVES_WITHOUT_TEXT.issuperset(map(type, values))


def _as_numbers(items: Sequence[Any]) -> Any:
    """The form of a list that has only numbers as text; else ``None``.

    To read each number and write it again would take three times as long as the whole key.
    """
    if type(items[0]) is not str or type(text_form(items[0])) is str:
        return None
    try:
        text = ",".join(items)
    except TypeError:
        return None
    has_own_commas = text.count(",") >= len(items)
    return typed("numbers", text) if _are_numbers(f"{text},") and not has_own_commas else None


def _canonical_mapping(mapping: Mapping[Any, Any], is_typed: bool) -> Any:
    """The canonical form of a mapping: keys as JSON sends them, values in their canonical form.

    kombu's envelope, ``{"__type__": …, "__value__": …}``, counts as the value that it encodes.
    """
    if "__type__" in mapping and mapping.keys() == _ENVELOPE:
        return canonical(_decoded(mapping), is_typed)
    is_large = len(mapping) > _FEW and type(mapping) is dict
    if is_large and _has_plain_keys(mapping) and _are_own_forms(mapping.values()):
        return mapping
    form = {}
    for key, value in mapping.items():
        if type(key) is not str or not key.isascii():
            key = _member_name(key)
        if type(value) is str:
            if value < ":" and not is_typed:
                value = text_form(value)
        elif type(value) not in LEAVES:
            value = canonical(value, is_typed)
        form[key] = value
    return form


def _has_plain_keys(mapping: Mapping[Any, Any]) -> bool:
    """Whether all keys are ASCII strings, so that none has to be converted."""
    try:
        return "".join(mapping).isascii()
    except TypeError:
        return False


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


def _canonical_object(value: Any, is_typed: bool) -> Any:
    """The canonical form of a value that JSON has no type for, such as a date or a set.

    Tries its ``__json__`` method, then our own forms, then kombu's encoder, which knows the types
    that users have registered.
    """
    reducer = getattr(value, "__json__", None)
    if reducer is not None:
        return canonical(_reduced(value, reducer), is_typed)
    if isinstance(value, UUID):
        return typed("uuid", value.hex) if is_typed else UUID.__str__(value)
    if isinstance(value, (set, frozenset)):
        marker = "set" if isinstance(value, set) else "frozenset"
        return typed(marker, _members_in_order(value, is_typed))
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
        return typed([sent["__type__"]], canonical(sent["__value__"], is_typed=True))
    return canonical(sent, is_typed)


def _reduced(value: Any, reducer: Callable[[], Any]) -> Any:
    """Call ``reducer``, the value's ``__json__`` method. Of an error, only the type is named."""
    try:
        return reducer()
    except Exception as error:  # noqa: BLE001 -- it may be the user's code
        raise NoCanonicalFormError(
            f"contains a value of type {type_name(value)}, whose __json__ raised {type_name(error)}"
        ) from None


def _members_in_order(members: Any, is_typed: bool) -> list[Any]:
    """The canonical forms of a set's members, sorted by their JSON text for a stable order."""
    forms = [canonical(member, is_typed) for member in members]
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
    (bytes, lambda value: typed("bytes", value.hex())),
    (Enum, lambda value: typed("enum", [type_name(value), canonical(value.value, is_typed=True)])),
)


def type_name(value: Any) -> str:
    """The full name of a value's type, for error messages."""
    return f"{type(value).__module__}.{type(value).__qualname__}"
