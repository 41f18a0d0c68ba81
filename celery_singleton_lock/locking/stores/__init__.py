"""Where locks live. The scheme of a store's URL chooses the class."""

from __future__ import annotations

import re
from importlib import import_module
from typing import cast

from ...errors import ConfigurationError
from .base import LockStore, WrongSpellingError
from .client.url_hints import as_url

_REDIS = ".redis", "RedisStore"
#: URL scheme → (module, class), imported on demand. A scheme with a dot names a class of the user,
#: as in ``shop.locks.SlowStore://``.
STORES = {
    "redis": _REDIS,
    "rediss": _REDIS,
    "unix": _REDIS,
    "redis+socket": _REDIS,
    "redis+sentinel": _REDIS,
    "rediss+sentinel": _REDIS,
    "sentinel": _REDIS,
    "redis+cluster": _REDIS,
    "rediss+cluster": _REDIS,
    "valkey": _REDIS,
    "valkeys": _REDIS,
    "valkey+sentinel": _REDIS,
    "valkeys+sentinel": _REDIS,
    "valkey+cluster": _REDIS,
    "valkeys+cluster": _REDIS,
    "memory": (".memory", "MemoryStore"),
}
#: What a scheme looks like. Errors quote nothing else of a URL, because it may be a password.
_SCHEME = re.compile(r"[a-z][a-z0-9+-]*")
#: Schemes of other packages → the same here.
_ELSEWHERE = {"redis-sentinel": "redis+sentinel", "redis-cluster": "redis+cluster"}


def tidied(url: object, origin: str) -> str:
    """The URL in a pasted text.

    Args:
        url: The text.
        origin: The setting that it is from, for error messages.

    Raises:
        ConfigurationError: The text is an address in another format.
    """
    if not isinstance(url, str):
        return str(url)
    try:
        return as_url(url)
    except WrongSpellingError as error:
        raise ConfigurationError(f"{origin} {error}") from None


def store_from_url(url: str, origin: str) -> LockStore:
    """The store at ``url``. It does not connect yet.

    Args:
        url: Its scheme chooses the class: see :data:`STORES`.
        origin: The setting that the URL is from, for error messages.

    Raises:
        ConfigurationError: The URL makes no sense. The message does not quote it, because it may
            contain a password.
    """
    url = tidied(url, origin)
    scheme, separator, _ = url.partition("://")
    store_class = _store_class(scheme, origin) if separator else None
    if store_class is None:
        meant = _ELSEWHERE.get(scheme)
        raise ConfigurationError(
            f"{origin} must be a URL that starts with one of redis://, rediss://, unix://, "
            "redis+sentinel://, redis+cluster:// or memory://"
            + (f", not with {scheme}://" if _SCHEME.fullmatch(scheme) and separator else "")
            + (f". Use {meant}:// in its place" if meant else "")
            + ("" if separator else ". For example: redis://localhost:6379/0")
        )
    try:
        return store_class.from_url(url)
    except WrongSpellingError as error:
        raise ConfigurationError(f"{origin} {error}") from None
    except (ValueError, TypeError, UnboundLocalError):  # the last from redis-py 5, for ?protocol=x
        # The messages of these errors can quote the password, and so can a chained traceback.
        raise ConfigurationError(
            f"{origin} is not a valid {scheme}:// URL. Check the port, the database number and "
            "the options after '?', and percent-encode any spaces and special characters in the "
            "password"
        ) from None


def _store_class(scheme: str, origin: str) -> type[LockStore] | None:
    """Import the store class for a URL scheme; ``None`` if the scheme is unknown.

    A scheme with a dot is the path of a user's class. ``origin`` names the setting, for errors.
    """
    if scheme in STORES:
        module, name = STORES[scheme]
        return cast(type[LockStore], getattr(import_module(module, __name__), name))
    module, dot, name = scheme.rpartition(".")
    if not dot:
        return None
    if scheme.startswith("."):
        raise ConfigurationError(
            f"{origin} names the class {scheme} without its module. Use the full path, as in "
            "shop.locks.Store://"
        )
    try:
        found = getattr(import_module(module), name)
    except (ImportError, AttributeError) as error:
        message = f"{origin} names a class that cannot be imported: {error}"
        raise ConfigurationError(message) from error
    if isinstance(found, type) and issubclass(found, LockStore):
        return found
    raise ConfigurationError(f"{origin} names {scheme}, which is not a subclass of LockStore")
