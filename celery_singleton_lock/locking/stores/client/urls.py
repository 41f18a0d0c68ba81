"""Reads the URL of a Redis.

======================================================== ==========================================
``redis://:pw@host:6379/0``, ``rediss://``, ``unix://``  one server
``redis+socket:///run/redis.sock?virtual_host=0``        one server, as Celery spells a socket
``redis+sentinel://:pw@a:26379,b:26379/NAME/0``          the primary that Sentinel calls NAME
``sentinel://:pw@a:26379/0;sentinel://b:26379/0``        the same, as Celery spells it, with
                                                         ``?master_name=NAME`` at the end
``redis+cluster://:pw@a:7000,b:7000``                    a cluster; any of its nodes will do
======================================================== ==========================================

``rediss+…`` is the same with TLS. You can write ``valkey`` in place of ``redis`` everywhere.
Options go into the query. All options of redis-py's connections are allowed, and these:

- ``confirm``: how many replicas have to confirm a lock before it counts, or ``all`` for every
  connected replica. Default: 1 for Sentinel and clusters, 0 for one server.
- ``credential_provider``: the path of a class that supplies tokens; see :mod:`.credentials`.
- ``sentinel_password``, ``sentinel_username``: how to log in to the Sentinels themselves.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, urlencode, urlsplit

import redis
from redis.connection import parse_url

from ..base import ALL_REPLICAS, WrongSpellingError

#: Schemes that mean the same.
_ALIASES = {"valkey": "redis", "valkeys": "rediss"}
SENTINEL = "+sentinel"
CLUSTER = "+cluster"
SENTINEL_PORT = 26379


class RedisAddress(NamedTuple):
    """Where a Redis is, and how to connect.

    Attributes:
        connection_kwargs: Arguments of redis-py's connections, and ``connection_class``.
        kind: ``""`` for one server, :data:`SENTINEL` or :data:`CLUSTER`.
        hosts: Host and port of each Sentinel, or of some cluster nodes. Empty for one server.
        master_name: What the Sentinels call the primary.
        sentinel_kwargs: The same as ``connection_kwargs``, for connections to the Sentinels.
        confirmed_by: How many replicas have to confirm a lock; ``None``: the default of the kind.
    """

    connection_kwargs: Mapping[str, Any]
    kind: str = ""
    hosts: tuple[tuple[str, int], ...] = ()
    master_name: str = ""
    sentinel_kwargs: Mapping[str, Any] = {}
    confirmed_by: int | None = None

    def __repr__(self) -> str:
        return f"RedisAddress(kind={self.kind!r}, hosts={self.hosts!r})"  # without the password


def read_url(url: str) -> RedisAddress:
    """The address in a URL.

    Raises:
        ValueError, TypeError: The URL makes no sense. The message may quote parts of it.
    """
    scheme, _, rest = url.partition("://")
    first, plus, kind = scheme.lower().partition("+")
    scheme = _ALIASES.get(first, first) + plus + kind
    if scheme == "sentinel":
        return _of_sentinel_as_celery_says(url)
    if scheme.endswith((SENTINEL, CLUSTER)):
        return _of_several(scheme.removesuffix(plus + kind), plus + kind, rest)
    return _of_one(f"{scheme}://{rest}")


def _of_one(url: str) -> RedisAddress:
    """Parse the URL of a single server."""
    _, _, hosts = urlsplit(url).netloc.rpartition("@")
    if "," in hosts or ";" in hosts:
        raise WrongSpellingError(
            "lists several servers, but all locks must be in one Redis. Add +sentinel or +cluster "
            "to its scheme, as in redis+sentinel://A:26379,B:26379/MASTER_NAME or "
            "redis+cluster://A:6379,B:6379, and keep its password, database and options"
        )
    url, options = _without_our_options(url)
    return RedisAddress(_connection_kwargs(_in_redis_py_words(url)), **options)


def _of_several(scheme: str, kind: str, rest: str) -> RedisAddress:
    """Parse the URL of Sentinels or of a cluster.

    Args:
        scheme: ``"redis"`` or ``"rediss"``.
        kind: ``"+sentinel"`` or ``"+cluster"``.
        rest: What follows ``://``, such as ``:pw@a:26379,b:26379/NAME/0?confirm=1``.
    """
    locations, slash, path_and_query = rest.partition("/")
    if not slash:
        locations, _, query = rest.partition("?")
        path_and_query = f"?{query}" if query else ""
    path, _, query = path_and_query.partition("?")
    user_info, at, hosts = locations.rpartition("@")
    default_port = SENTINEL_PORT if kind == SENTINEL else 6379
    found = tuple(_host_and_port(host, default_port) for host in hosts.split(","))
    name, _, database = path.partition("/") if kind == SENTINEL else ("", "", path)
    if kind == SENTINEL and not name:
        raise WrongSpellingError(
            "is missing the name of the primary. Add /MASTER_NAME after the last Sentinel"
        )
    # redis-py parses only one host, so give it a dummy, and drop that from the result.
    url = f"{scheme}://{user_info}{at}host/{database}?{query}"
    url, options = _without_our_options(url)
    kwargs = _without_address(_connection_kwargs(_in_redis_py_words(url)))
    if kind == CLUSTER and kwargs.get("db"):
        raise WrongSpellingError("has a database number, but a cluster only has database 0")
    sentinel_kwargs = {**_shared(kwargs), **options.pop("sentinel_kwargs", {})}
    return RedisAddress(kwargs, kind, found, name, sentinel_kwargs, **options)


def _of_sentinel_as_celery_says(url: str) -> RedisAddress:
    """Parse Celery's format: ``sentinel://a:26379;sentinel://b:26379?master_name=NAME``.

    An option in any of these URLs counts for all.
    """
    parts = re.split(";(?=[^@;]*(?:;|$)|sentinel://)", url)  # a password may contain a ; too
    without_options = [part.partition("?")[0] for part in parts]
    locations = "".join(part.rpartition("@")[2] for part in without_options)
    if not all(part.lower().startswith("sentinel://") for part in parts) or "," in locations:
        raise WrongSpellingError(
            "is incomplete. Put sentinel:// before each Sentinel, and a semicolon between them"
        )
    merged: dict[str, Any] = {}
    options: dict[str, Any] = {}
    hosts: list[tuple[str, int]] = []
    for part in parts:
        part, ours = _without_our_options("redis" + part[len("sentinel") :])
        options.update(ours)
        kwargs = dict(_connection_kwargs(_in_redis_py_words(part)))
        hosts.append((kwargs.pop("host", "localhost"), kwargs.pop("port", SENTINEL_PORT)))
        for name, value in kwargs.items():
            if merged.setdefault(name, value) != value:
                raise WrongSpellingError(f"has two different values for its {name}")
    master_name = merged.pop("master_name", "")
    if not master_name:
        raise WrongSpellingError("is missing the name of the primary. Add ?master_name=NAME")
    sentinel_kwargs = {**_shared(merged), **options.pop("sentinel_kwargs", {})}
    return RedisAddress(merged, SENTINEL, tuple(hosts), master_name, sentinel_kwargs, **options)


def _host_and_port(text: str, default_port: int) -> tuple[str, int]:
    parts = urlsplit(f"//{text}")
    if not parts.hostname or parts.path:
        raise ValueError("a host is missing")
    return parts.hostname, parts.port or default_port


def _without_our_options(url: str) -> tuple[str, dict[str, Any]]:
    """Take ``confirm``, ``sentinel_username`` and ``sentinel_password`` out of a URL.

    Returns the remaining URL, and those options as keyword arguments of :class:`RedisAddress`.
    """
    address, _, query = url.partition("?")
    if "#" in url or "@" in query:
        raise ValueError("a password with '#' or '?' must be percent-encoded")
    options: dict[str, Any] = {}
    rest = []
    for name, value in parse_qsl(query, keep_blank_values=True):
        if name == "confirm":
            options["confirmed_by"] = parse_confirm(value)
        elif name in ("sentinel_password", "sentinel_username"):
            options.setdefault("sentinel_kwargs", {})[name.removeprefix("sentinel_")] = value
        else:
            rest.append((name, value))
    return (f"{address}?{urlencode(rest)}" if rest else address), options


def parse_confirm(value: Any) -> int:
    """Parse the option ``confirm``: a number of replicas, or ``"all"`` for :data:`ALL_REPLICAS`.

    Raises:
        WrongSpellingError: It is neither.
    """
    if value == "all":
        return ALL_REPLICAS
    if isinstance(value, bool) or not str(value).isdecimal():
        raise WrongSpellingError(
            "has an invalid value for confirm. Use a number of replicas, or confirm=all"
        )
    return int(value)


def _connection_kwargs(url: str) -> dict[str, Any]:
    return {"connection_class": redis.Connection, **parse_url(url)}  # type: ignore[no-untyped-call]


def _without_address(kwargs: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in kwargs.items() if name not in ("host", "port")}


def _shared(kwargs: Mapping[str, Any]) -> dict[str, Any]:
    """The options that also apply to Sentinels: how to connect, but no user and password."""
    return {
        name: value
        for name, value in kwargs.items()
        if name == "connection_class" or name.startswith(("ssl_", "socket_"))
    }


def _in_redis_py_words(url: str) -> str:
    """Rewrite Celery's spellings: ``redis+socket://…?virtual_host=1``, and ``CERT_REQUIRED``."""
    parts = urlsplit(url)
    is_socket = parts.scheme in ("unix", "redis+socket")
    if not is_socket and not (parts.path.strip("/") or "0").isdigit():
        raise ValueError("the database must be a number")  # redis-py would silently take 0
    query = dict(parse_qsl(parts.query, keep_blank_values=True))
    if "virtual_host" in query:
        query["db"] = query.pop("virtual_host")
    if "ssl_cert_reqs" in query:
        query["ssl_cert_reqs"] = query["ssl_cert_reqs"].lower().removeprefix("cert_")
    scheme = "unix" if is_socket else parts.scheme
    # Not with urlunsplit(): it drops the slashes before an empty host, which redis-py needs.
    return f"{scheme}://{parts.netloc}{parts.path}?{urlencode(query)}"
