"""From the address of a Redis to connections: to one server, through Sentinel, or to a cluster."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from .cluster import ClusterRoute
from .connections import Connections, Route
from .credentials import with_guarded_provider
from .one_address import OneAddress
from .sentinel import PrimaryBySentinel
from .url_hints import address_advice, check_tls
from .urls import CLUSTER, SENTINEL, RedisAddress

#: Seconds until a command, or a connection attempt, counts as not answered. This is well below the
#: default ttl, so a failed renewal can be repeated in time.
COMMAND_TIMEOUT = 2.0

#: Seconds that each Sentinel has to answer. It can be short, because there are others to ask.
SENTINEL_TIMEOUT = 0.5

try:
    from redis.maint_notifications import MaintNotificationsConfig
except ImportError:  # redis-py before 7
    _NO_MAINTENANCE_NOTICES: dict[str, Any] = {}
else:
    # With these notices on, redis-py would not check whether a connection has an unread answer.
    _NO_MAINTENANCE_NOTICES = {
        "maint_notifications_config": MaintNotificationsConfig(enabled=False)
    }

#: Options of all connections: send each command only once, and return answers as text.
_AS_SENT_ONCE = {
    "decode_responses": True,
    "encoding": "utf-8",
    "retry": Retry(NoBackoff(), 0),
    "retry_on_timeout": False,
    "retry_on_error": [],
    **_NO_MAINTENANCE_NOTICES,
}


class Endpoint:
    """The Redis at an address. It does not connect yet. As text, it is the address for people.

    A command is sent once and waits :data:`COMMAND_TIMEOUT` seconds at most, unless the address has
    time limits of its own. redis-py's retries are off, because only the caller knows whether asking
    again is safe and still in time.

    Attributes:
        address: The address.
        route: The connections.
        database: The number of the database.
        is_cluster: Whether the address names a Redis Cluster.
        confirmed_by: How many replicas have to confirm a lock, or ``ALL_REPLICAS``. It is 0 if
            :class:`OneAddress` decides that.
        sentinels: The Sentinels, if the address names any.
        longest_command: Seconds that a plain command may block. It has to end before the
            connection's time limit.
        address_advice: Gives advice about the address for the text of an error, or ``""``.
    """

    def __init__(self, address: RedisAddress) -> None:
        kwargs = with_guarded_provider(address.connection_kwargs)
        connection_class = kwargs.pop("connection_class", redis.Connection)
        if issubclass(connection_class, redis.Connection):
            kwargs.setdefault("socket_connect_timeout", COMMAND_TIMEOUT)
        kwargs.setdefault("socket_timeout", COMMAND_TIMEOUT)
        kwargs.update(_AS_SENT_ONCE)
        is_tls = issubclass(connection_class, redis.SSLConnection)
        check_tls(kwargs, is_tls)
        connection_class(**kwargs)  # raises for a misspelt option now, not at the first lock
        self.longest_command: float = (kwargs["socket_timeout"] or COMMAND_TIMEOUT) / 2
        can_fail_over = bool(address.kind)  # in a cluster, or by Sentinel
        self.is_cluster = address.kind == CLUSTER
        confirmed_by = address.confirmed_by
        self.confirmed_by = int(can_fail_over) if confirmed_by is None else confirmed_by
        self.sentinels: PrimaryBySentinel | None = None
        self.address = address
        self.database = int(kwargs.get("db") or 0)
        self.route = self._route(address, partial(connection_class, **kwargs))
        advice = partial(address_advice, connection_kwargs=kwargs, is_tls=is_tls)
        self.address_advice: Callable[[str], str] = advice
        self._shown = _shown(address, connection_class, kwargs)

    def __str__(self) -> str:
        return self._shown

    def _route(self, address: RedisAddress, new_connection: Callable[..., Any]) -> Route:
        """Make the connection pool for a cluster, a primary behind Sentinel, or a single server."""
        confirmed_by = self.confirmed_by
        if address.kind == CLUSTER:
            return ClusterRoute(address.hosts, new_connection, confirmed_by)
        if address.kind == SENTINEL:
            to_primary = PrimaryBySentinel(
                [_to_sentinel(address.sentinel_kwargs, *host) for host in address.hosts],
                address.master_name,
                new_connection,
            )
            self.sentinels = to_primary
            return Connections(
                to_primary, confirmed_by=confirmed_by, on_unconfirmed=to_primary.doubt
            )
        if address.confirmed_by is None:
            return OneAddress(new_connection)
        return Connections(new_connection, confirmed_by=confirmed_by)


def _to_sentinel(kwargs: Mapping[str, Any], host: str, port: int) -> Callable[[], Any]:
    """A function that makes a connection to the Sentinel at ``host`` and ``port``."""
    limits = {"socket_timeout": SENTINEL_TIMEOUT, "socket_connect_timeout": SENTINEL_TIMEOUT}
    kwargs = {
        **limits,
        **with_guarded_provider(kwargs),
        **_AS_SENT_ONCE,
        "host": host,
        "port": port,
    }
    return partial(kwargs.pop("connection_class", redis.Connection), **kwargs)


def _shown(address: RedisAddress, connection_class: type, kwargs: Mapping[str, Any]) -> str:
    """The address as people may see it, without a password."""
    database = kwargs.get("db") or 0
    if issubclass(connection_class, redis.UnixDomainSocketConnection):
        return f"unix://{kwargs.get('path')}?db={database}"
    scheme = "rediss" if issubclass(connection_class, redis.SSLConnection) else "redis"
    one = (str(kwargs.get("host", "localhost")), kwargs.get("port", 6379))
    hosts = ",".join(_host_and_port(*host) for host in address.hosts or [one])
    name = f"{address.master_name}/" if address.master_name else ""
    where = "" if address.kind == CLUSTER else f"/{name}{database}"
    return f"{scheme}{address.kind}://{hosts}{where}"


def _host_and_port(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
