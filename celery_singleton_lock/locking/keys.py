"""Derives the lock key of a call, and builds all other keys from it. Nothing here does any I/O.

The key of ``shop.buy("anvil")`` looks like this::

    singleton:{23}:1:shop.buy:0d5f…e1
    │         │    │ │        └ digest of the lock name and the values that count (blake2b)
    │         │    │ └ lock name, in clear, so that people can scan for a task
    │         │    └ version of this format
    │         └ bucket: the Redis Cluster hash tag, one of a constant number
    └ key prefix

Two calls have the same key exactly if Celery's JSON serializer makes the same message of them.
A call that does not fit its signature has a key, too. Its surplus arguments count under the names
``*`` and ``**``, which no parameter can have.

With ``lock_headers``, the digest is made a second time, from the first one and those headers.

**This format is final.** During a rolling deploy, workers of two versions share locks. If their
keys differed, two runs could overlap. ``tests/unit/locking/golden_keys.json`` has samples that must
not change.
"""

from __future__ import annotations

import re
import secrets
import traceback
from collections.abc import Callable, Mapping, Sequence
from hashlib import blake2b
from typing import Any, Union
from uuid import UUID

from ..errors import ConfigurationError, KeyDerivationError
from .binding import BoundCall, Parameters
from .canonical import (
    TOO_LONG,
    NoCanonicalFormError,
    are_plain,
    canonical,
    encode,
    type_name,
    typed,
)

#: What a user's own store may need. The other functions are for this package.
__all__ = ["is_wildcard", "lock_of_call", "lock_told_by", "wildcard_of"]

FORMAT_VERSION = 1
BUCKETS = 64
_DIGEST_SIZE = 20
_DIGEST = "[0-9a-f]{40}"  # two digits for each byte
#: ``{23}:``
_BUCKET = r"\{\d+}:"
#: ``1:shop.buy:0d5f…``, or with ``*`` for all locks of that name.
_LOCK = rf"{FORMAT_VERSION}:.*:(?:{_DIGEST}|\*)"
#: The keys of a lock's line and its other data, such as ``line:1:shop.buy:0d5f…:paused``.
_OF_LINE = rf"line:(?P<lock_of_line>{_LOCK})(?::queue|:paused|:starts|:limit|:rate)?"
#: The lock key itself, or a :func:`queued_key`.
_OF_LOCK = rf"(?P<lock_itself>(?:queued:)?{_LOCK})"
#: What follows the prefix in any of those keys.
_LOCK_OF_KEY = re.compile(rf"(?P<bucket>{_BUCKET})(?:{_OF_LINE}|{_OF_LOCK})\Z", re.DOTALL)
#: How those keys go on after the bucket, as a pattern for Redis: ``1:``, ``line:`` or ``queued:``.
LISTED_KINDS = f"[{FORMAT_VERSION}lq]"
_PREFIX = "[^{]*"
#: A :func:`first_call_key` or a :func:`success_key`: the lock, then the digest of the call, as in
#: ``singleton:{23}:first:1:shop.buy:0d5f…:77c1…``.
_CALL_KEY = re.compile(
    f"(?P<bucket>{_PREFIX}{_BUCKET})(?:first|succeeded):(?P<lock>{_LOCK}):{_DIGEST}", re.DOTALL
)

#: The values that count: by parameter name, or in the order named by ``lock_args``.
CountedValues = Union[Mapping[str, Any], Sequence[Any]]
LockArgs = Union[None, Sequence[str], Callable[..., Any]]


def check_key_prefix(prefix: str, origin: str) -> str:
    """Return ``prefix``, or raise if it has braces, which would change the locks' cluster slot."""
    if "{" in prefix or "}" in prefix:
        raise ConfigurationError(
            f"{origin} is {prefix!r}, but a key prefix must not contain braces, because Redis "
            "Cluster would read them as a hash tag. Remove the braces"
        )
    return prefix


def probe_key(prefix: str) -> str:
    """A key that no call can have, to test a store with."""
    return f"{prefix}{{0}}:check:{secrets.token_hex(8)}"


def bucket_keys(prefix: str) -> list[str]:
    """One key for each bucket (cluster hash tag), such as ``singleton:{23}:``."""
    return [f"{prefix}{{{bucket}}}:" for bucket in range(BUCKETS)]


def bucket_of(key: str) -> int:
    """The number of a key's bucket; 0 if a message has named a key without one."""
    _, _, after_prefix = key.partition("{")
    tag, _, _ = after_prefix.partition("}")
    if not tag.isdecimal():
        return 0
    # Only four digits, because a message may name a tag that is too long for int().
    return int(tag[:4]) % BUCKETS


def revoked_key(prefix: str) -> str:
    """The key under which workers record the task ids that were revoked."""
    return f"{prefix}{{0}}:revoked"


def recently_revoked_key(prefix: str) -> str:
    """The key under which workers without backlogs record the task ids revoked most recently."""
    return f"{prefix}{{0}}:revoked:recent"


def backlogs_key(prefix: str, vhost: str) -> str:
    """The key under which workers record the backlogs in a vhost of RabbitMQ."""
    return f"{prefix}{{0}}:backlogs:{vhost}"


def lock_key(prefix: str, lock_name: str, canonical_values: Any) -> str:
    """The lock key for values in their canonical form."""
    text = encode([lock_name, canonical_values])
    digest = blake2b(text.encode("ascii"), digest_size=_DIGEST_SIZE).hexdigest()
    return named_lock_key(prefix, lock_name, digest)


def _bucket(digest: str) -> int:
    return int(digest[:4], 16) % BUCKETS


def call_key(
    prefix: str,
    lock_name: str,
    task_name: str,
    parameters: Parameters,
    lock_args: LockArgs,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
) -> str:
    """The lock key of one call of a task.

    Args:
        prefix: Key prefix of the app.
        lock_name: The name of the lock. Tasks with the same name share their locks.
        task_name: For error messages only.
        parameters: The parameters of the body, without a bound ``self``.
        lock_args: Which arguments count: ``None`` for all, names such as ``"order"`` and
            ``"order.sku"``, or a callable that returns one value, or a tuple of several. The
            callable gets the call's arguments with defaults filled in, by position where possible.
            If they do not fit the signature, it gets them as they are.
        args: Positional arguments of the call.
        kwargs: Keyword arguments of the call.

    Raises:
        KeyDerivationError: An argument has no canonical form, or it is not certain which argument
            ``lock_args`` names.
    """
    values: CountedValues
    are_all_positional = len(args) == parameters.arity and not kwargs
    if are_all_positional and lock_args is None and are_plain(args):  # a shortcut for most calls
        values = dict(zip(parameters.names, args, strict=False))
    else:
        values = counted_values(task_name, parameters, lock_args, args, kwargs)
    return values_key(prefix, lock_name, task_name, parameters, values)


def values_key(
    prefix: str, lock_name: str, task_name: str, parameters: Parameters, values: CountedValues
) -> str:
    """As :func:`call_key`, for values that have been chosen already."""
    try:
        return lock_key(prefix, lock_name, values)
    except ValueError:  # an integer has too many digits; it is not known in which argument
        argument = ", ".join(parameters.names)
        raise KeyDerivationError(task_name, argument, TOO_LONG) from None


def counted_values(
    task_name: str,
    parameters: Parameters,
    lock_args: LockArgs,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
) -> CountedValues:
    """The canonical forms of the values that go into the lock key. Plain ones stay as they are."""
    are_all_positional = len(args) == parameters.arity and not kwargs
    if are_all_positional and lock_args == parameters.names and are_plain(args):
        return list(args)  # as in lock(app, name, *args)
    bound = parameters.bind(args, kwargs)
    if lock_args is None and bound.fits and are_plain(bound.arguments.values()):
        return bound.arguments
    return _BoundArguments(task_name, parameters, bound, args, kwargs).counted_values(lock_args)


def key_with_headers(key: str, headers: Mapping[str, Any]) -> str:
    """The lock key of a call whose arguments give ``key``, if these headers count too.

    Without any, that is ``key`` itself. Headers are hashed separately, so that a worker can add
    them to a key which only the caller was able to derive.

    Raises:
        KeyDerivationError: A header has no canonical form.
    """
    if not headers:
        return key
    name, digest = name_and_digest(key)
    try:
        # lock_key() gets a string here, and otherwise a list or a dict. So a key with headers
        # never equals one without.
        text = encode([digest, {header: _canonical_header(headers[header]) for header in headers}])
    except (NoCanonicalFormError, RecursionError, ValueError):
        reason = f"has a value for {' or '.join(headers)} that JSON cannot serialize"
        raise KeyDerivationError(name, "headers", reason) from None
    prefix, _, _ = key.partition("{")
    return lock_key(prefix, name, text)


def _canonical_header(value: Any) -> Any:
    """The canonical form of a header's value.

    Bytes, UUIDs and integers count as their text, because libraries, brokers and command lines
    convert between those.
    """
    if isinstance(value, bytes):
        return value.decode("utf-8", "surrogateescape")
    if isinstance(value, UUID):
        return str(value)
    form = canonical(value)
    if isinstance(form, int):
        return encode(form)
    return form


def matches_lock_name(key: str, lock_name: str) -> bool:
    """Whether ``key``, without the app's prefix, can be a lock key with this lock name.

    It has to read ``{<bucket>}:1:<lock name>:<digest>``, with the bucket of that digest.
    """
    digest = key_digest(key)
    return bool(re.fullmatch(_DIGEST, digest)) and key == named_lock_key("", lock_name, digest)


def sibling_key(key: str, what: str) -> str:
    """The key for other data of a lock, in the same bucket. It is never a lock key itself.

    With ``"first"``, ``singleton:{23}:1:shop.buy:…`` becomes ``singleton:{23}:first:1:shop.buy:…``.
    """
    prefix_and_tag, _, rest = key.partition("}")
    return f"{prefix_and_tag}}}:{what}{rest}"


def fencing_and_line_keys(key: str) -> tuple[str, str]:
    """The key at which a lock's bucket counts fencing tokens, and the key of the lock's line.

    The keys of the lock's places, seats and pause begin with that of its line.
    """
    prefix_and_tag, _, rest = key.partition("}")
    return f"{prefix_and_tag}}}:fencing", f"{prefix_and_tag}}}:line{rest}"


def wake_key(key: str, owner_token: str) -> str:
    """The key of the list that wakes a run which waits in a lock's line."""
    _, line = fencing_and_line_keys(key)
    return f"{line}:{owner_token}:wake"


def wakeups_key(key: str, process: str, is_per_bucket: bool) -> str:
    """The key of the list on which a worker's main process learns which parked run is next.

    One list serves all locks. With shards, as in a cluster, there is one for each bucket.
    """
    if is_per_bucket:
        prefix_and_tag, _, _ = key.partition("}")
        return prefix_and_tag + "}:calls:" + process
    prefix, _, _ = key.partition("{")
    return f"{prefix}calls:{process}"


def message_key(key: str, what: str, digest: str) -> str:
    """The key for data of one message, in the bucket of a lock.

    Args:
        key: The lock key.
        what: The kind of data.
        digest: Identifies the message.
    """
    prefix_and_tag, _, _ = key.partition("}")
    return f"{prefix_and_tag}}}:{what}:{digest}"


def queued_key(key: str) -> str:
    """The key that ``delay()`` reserves under ``lock_scope="one_queued_one_running"``.

    A *reservation* says that a call is on its way, so that an equal call need not be sent.
    """
    return sibling_key(key, "queued")


def first_call_key(key: str, digest: str) -> str:
    """The key of one call's reservation, where different calls wait for the same lock."""
    return f"{sibling_key(key, 'first')}:{digest}"


def displaced_key(key: str, task_id: str) -> str:
    """Where that task id's reservation is moved when an older call arrives late, and runs first."""
    return f"{sibling_key(key, 'displaced')}:{task_id}"


def success_key(key: str, digest: str) -> str:
    """The key under which the successes of a call with this lock are recorded."""
    return f"{sibling_key(key, 'succeeded')}:{digest}"


def is_success_key(key: str) -> bool:
    """Whether :func:`success_key` has made this key."""
    _, _, after_bucket = key.partition("}:")
    return after_bucket.startswith("succeeded:")


def lock_of_call(key: str | None) -> str | None:
    """The lock key in a :func:`first_call_key` or a :func:`success_key`; else ``None``."""
    found = _CALL_KEY.fullmatch(key or "")
    return found["bucket"] + found["lock"] if found else None


def call_digest(
    task_name: str,
    parameters: Parameters,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
) -> str:
    """A digest of a call: of its task and all arguments, even if ``lock_args`` leaves some out.

    Raises:
        KeyDerivationError: An argument has no canonical form.
    """
    # The digest in the lock key of a task that sets neither lock_name nor lock_args. The key prefix
    # is no part of the digest, so it can be empty.
    key = call_key(
        prefix="",
        lock_name=task_name,
        task_name=task_name,
        parameters=parameters,
        lock_args=None,
        args=args,
        kwargs=kwargs,
    )
    return key_digest(key)


def lock_told_by(key: str, prefix: str) -> str | None:
    """The lock key that a key in the store belongs to. It is used to list all locks.

    A lock key or a :func:`queued_key` is returned as it is. The key of a line, a pause, an
    operator's override of a limit, or the starts under ``lock_rate`` gives its lock key. Any other
    key gives ``None``, and so does a key of another app.

    The pause or override of a whole task gives a key with the digest ``*``.
    """
    if not key.startswith(prefix):
        return None
    found = _LOCK_OF_KEY.match(key, pos=len(prefix))
    if found is None:
        return None
    lock = found["lock_of_line"] or found["lock_itself"]
    return f"{prefix}{found['bucket']}{lock}"


def name_and_digest(key: str) -> tuple[str, str]:
    """The lock name and the digest in a lock key, or in the key of a reservation.

    ``singleton:{23}:1:shop.buy:0d5f…`` gives ``("shop.buy", "0d5f…")``.
    """
    key = lock_of_call(key) or key
    _, _, after_bucket = key.partition("}:")
    version_and_name, _, digest = after_bucket.rpartition(":")
    _, _, name = version_and_name.removeprefix("queued:").partition(":")
    return name, digest


def lock_name_of(key: str) -> str:
    """The lock name in a lock key, or in the key of a reservation."""
    name, _ = name_and_digest(key)
    return name


def named_lock_key(prefix: str, name: str, digest: str) -> str:
    """The lock key with that lock name and digest."""
    return f"{prefix}{{{_bucket(digest)}}}:{FORMAT_VERSION}:{name}:{digest}"


def covers(pattern: str, key: str) -> bool:
    """Whether ``pattern`` is this lock key, or stands for all locks with its name."""
    is_for_all = is_wildcard(pattern) and lock_name_of(pattern) == lock_name_of(key)
    return is_for_all or pattern == key


def wildcard_of(key: str) -> str:
    """The key that stands for all locks with the name and the bucket of this one, in a pause."""
    return f"{key.rpartition(':')[0]}:*"


def wildcard_keys(prefix: str, name: str) -> list[str]:
    """The keys that together stand for all locks with this name: one for each bucket."""
    return [f"{bucket}{FORMAT_VERSION}:{name}:*" for bucket in bucket_keys(prefix)]


def wildcard_key(prefix: str, name: str) -> str:
    """The one of :func:`wildcard_keys` by which commands refer to all locks with this name."""
    return wildcard_keys(prefix, name)[0]


def is_wildcard(key: str) -> bool:
    """Whether the key has the digest ``*``."""
    return key.endswith(":*")


def key_digest(key: str) -> str:
    """The digest that a lock key ends with."""
    return key.rpartition(":")[2]


class _BoundArguments:
    """The arguments of one call, by the names of their parameters."""

    def __init__(
        self,
        task_name: str,
        parameters: Parameters,
        bound: BoundCall,
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
    ) -> None:
        self._task_name = task_name
        self._parameters = parameters
        self._args = args
        self._kwargs = kwargs
        self._bound = bound

    def counted_values(self, lock_args: LockArgs) -> CountedValues:
        """The canonical forms of the values that go into the lock key, as ``lock_args`` chooses."""
        if lock_args is None:
            return self._all_values()
        if callable(lock_args):
            return [
                self._canonical_form("lock_args(...)", value)
                for value in self._call_lock_args(lock_args)
            ]
        return [self._canonical_form(name, self._value_of(name)) for name in lock_args]

    def _all_values(self) -> dict[str, Any]:
        """The canonical forms of all arguments, by name. Surplus ones go under ``*`` and ``**``."""
        values = self._bound.arguments
        if not are_plain(values.values()):
            values = {name: self._canonical_form(name, value) for name, value in values.items()}
        if self._bound.more_args:
            values["*"] = [self._canonical_form("*", value) for value in self._bound.more_args]
        if self._bound.more_kwargs:
            values["**"] = {
                name: self._canonical_form(f"**{name}", value)
                for name, value in self._bound.more_kwargs.items()
            }
        return values

    def _canonical_form(self, argument: str, value: Any) -> Any:
        """The canonical form of an argument's value. An error names ``argument``, not the value."""
        try:
            return canonical(value)
        except NoCanonicalFormError as error:
            if self._parameters.is_default(argument, self._args, self._kwargs):
                # For example, a sentinel object. It is never sent, so one form for all will do.
                return typed("default", None)
            reason = str(error)
        except RecursionError:
            reason = "contains itself, or is nested too deeply"
        except Exception as error:  # noqa: BLE001 -- the user's; its text may quote the value
            reason = f"contains a value whose conversion for the lock key raised {type_name(error)}"
        raise KeyDerivationError(self._task_name, argument, reason)

    def _value_of(self, name: str) -> Any:
        """The value that this call has for a name in ``lock_args``: an argument, or its field."""
        if "." not in name or name in self._kwargs:  # with **kwargs, a keyword can have a dot
            return self._argument(name, listed_as=name)
        parameter, *fields = name.split(".")
        value = self._argument(parameter, listed_as=name)
        for field in fields:
            value = self._field(value, field, listed_as=name)
        return value

    def _field(self, parent: Any, field: str, listed_as: str) -> Any:
        """A key of a mapping, or an attribute of any other object."""
        problem = f"the {type(parent).__name__} in this call has no field {field!r}"
        try:
            if not isinstance(parent, Mapping):
                return getattr(parent, field)
            if field in parent:  # asked first, because a defaultdict would make one up
                return parent[field]
        except AttributeError:
            pass
        except Exception as error:  # noqa: BLE001 -- a property; its text may quote the value
            problem = f"reading {field!r} raised {type_name(error)}"
        raise KeyDerivationError(
            self._task_name,
            listed_as,
            f"is listed in lock_args, but {problem}. Pass it under that name, because a field is "
            "read as it is sent, without the defaults and aliases of a model",
        )

    def _argument(self, name: str, listed_as: str) -> Any:
        """The argument of that name. An error names ``listed_as``, which may be its field."""
        if name in self._kwargs and self._parameters.takes_by_name(name):
            return self._kwargs[name]
        if not self._bound.fits and self._args and self._parameters.takes_by_position(name):
            # A decorator may add or consume arguments on the way to the body, and shift the others.
            raise KeyDerivationError(
                self._task_name,
                listed_as,
                "is listed in lock_args, but the call does not match the task's signature, so the "
                "argument's position is unknown. Pass it by keyword, or use a callable as "
                "lock_args",
            )
        arguments = self._bound.arguments
        if name in arguments:
            return arguments[name]
        captured = self._parameters.captured(self._bound)  # what the signature's **kwargs got
        if name in captured:
            return captured[name]
        raise KeyDerivationError(
            self._task_name, listed_as, "is listed in lock_args, but is missing from the call"
        )

    def _call_lock_args(self, lock_args: Callable[..., Any]) -> tuple[Any, ...]:
        """Call the user's ``lock_args`` with the arguments, and return its values as a tuple."""
        args, kwargs = self._parameters.for_callable(self._args, self._kwargs)
        try:
            chosen = lock_args(*args, **kwargs)
        except Exception as error:  # noqa: BLE001 -- it is the user's code
            # Leave out the error itself, because its message may quote an argument. Name the line
            # in the user's callable, even if a library that it calls has raised the error. A
            # builtin has no line.
            user_frames = traceback.extract_tb(error.__traceback__)[1:]  # the first is ours
            how = f"raised {type_name(error)}"
            if user_frames:
                how += f" at {user_frames[0].filename}:{user_frames[0].lineno}"
            elif isinstance(error, TypeError):
                how = "does not accept the arguments of this call"
            # Often, the callable expects a pydantic model, but gets the dict that is sent.
            types = [type(value).__name__ for value in args]
            types += [f"{name}={type(value).__name__}" for name, value in kwargs.items()]
            how += f". It was called with ({', '.join(types)})"
            raise KeyDerivationError(self._task_name, "lock_args(...)", how) from None
        return chosen if isinstance(chosen, tuple) else (chosen,)
