"""Logs in with tokens from a user's ``credential_provider``, whose failures count as an outage.

Each new connection asks the provider, and an open one never logs in again. Only the type of a
provider's error is logged, because its text could contain a secret.
"""

from __future__ import annotations

import inspect
import pkgutil
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from redis.credentials import CredentialProvider
from redis.exceptions import ConnectionError as RedisConnectionError

from ....text.phrases import NO_CREDENTIALS
from ..base import WrongSpellingError


class NoCredentialsError(RedisConnectionError):
    """The provider gave no credentials. The message says what to do, and contains no token."""


def with_guarded_provider(kwargs: Mapping[str, Any]) -> dict[str, Any]:
    """Connection options whose ``credential_provider``, if any, raises only errors of redis-py.

    The provider may be an object, or the path of a class. As in Celery, it replaces the user and
    the password.

    Raises:
        WrongSpellingError: The path does not lead to a provider.
    """
    provider = kwargs.get("credential_provider")
    if not provider:
        return dict(kwargs)
    if isinstance(provider, str):
        guarded = _GuardedProvider(provider, _imported(provider))
    else:
        guarded = _GuardedProvider(type(provider).__name__, lambda: provider)
    return {**kwargs, "credential_provider": guarded, "username": None, "password": None}


def _imported(path: str) -> Callable[[], Any]:
    """The class at ``path``, or a function that returns a provider, which Celery accepts too."""
    try:
        found = pkgutil.resolve_name(path)
    except Exception as error:  # noqa: BLE001 -- it is the user's code
        is_missing = isinstance(error, (ImportError, AttributeError))
        raise WrongSpellingError(
            "names a credential_provider that cannot be imported "
            f"({error if is_missing else type(error).__name__}). Use the full path of its class, "
            "as in ?credential_provider=shop.tokens.Tokens"
        ) from None
    if not (issubclass(found, CredentialProvider) if isinstance(found, type) else callable(found)):
        raise WrongSpellingError(
            f"names the credential_provider {path}, which is not a subclass of "
            "redis.CredentialProvider. Use the path of such a subclass"
        )
    try:
        with suppress(ValueError):  # compiled code may have no signature
            inspect.signature(found).bind()
    except TypeError:
        raise WrongSpellingError(
            f"names the credential_provider {path}, which needs arguments. Define a subclass or a "
            "function that passes them, and use its path instead"
        ) from None
    return found  # type: ignore[no-any-return]


class _GuardedProvider(CredentialProvider):
    """Creates the user's provider at the first login, and checks what it returns.

    Its constructor may call the token service too. If that is down just when a child process
    starts, the child's runs have to wait as in any other outage, and not fail.
    """

    def __init__(self, name: str, create: Callable[[], Any]) -> None:
        self._name = name
        self._create = create
        self._provider: Any = None

    def get_credentials(self) -> Any:
        method = "constructor"
        try:
            if self._provider is None:
                self._provider = self._create()
            method = "get_credentials()"
            found = self._provider.get_credentials()
        except Exception as error:  # noqa: BLE001 -- it is the user's code
            # Only the type: the text may quote a token, or the secret that was sent to get one.
            fault = (
                f"raised {type(error).__name__} in its {method}. Call that yourself to see the "
                "full error"
            )
        else:
            is_short = isinstance(found, (tuple, list)) and len(found) in (1, 2)
            if is_short and all(isinstance(secret, (str, bytes)) for secret in found) and found[-1]:
                return found
            fault = f"{NO_CREDENTIALS}. It must return (user, token) or (token,), as strings"
        raise NoCredentialsError(
            f"has no credentials: its credential_provider {self._name} {fault}"
        )
