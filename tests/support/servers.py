"""What tests need and may not find: a RabbitMQ, an emulator of SQS, a library."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NoReturn

import pytest

from redis_server import RedisServer
from support.started.rabbitmq_server import RabbitmqServer, RabbitmqServerNotFound
from support.started.sqs_server import SqsServer
from support.waiting import wait_until

#: What a Redis user needs who may do nothing but lock. docs/operations/redis.md has the
#: same line.
LEAST_PRIVILEGES = (
    "~singleton:* resetchannels -@all +evalsha +eval +script|load +hello +select +blpop +lpush "
    "+get +mget +set +del +incr +exists +pexpire +pttl +time +hget +hmget +hset +zadd +zcard "
    "+zrange +zrem +zscore +scan"
)


@contextmanager
def socket_path() -> Iterator[Path]:
    """A path for a Unix socket. On macOS, pytest's temporary folders are too deep for one."""
    with TemporaryDirectory() as folder:
        yield Path(folder, "socket")


@contextmanager
def hidden_shards() -> Iterator[RedisServer]:
    """A server that looks like a single one, and refuses a command with keys in several slots.

    It is a cluster of one node without HELLO, which would show its mode. So it has only protocol 2.
    """
    options = "--cluster-enabled", "yes", "--rename-command", "HELLO", ""
    with RedisServer(*options) as server, server.client(protocol=2) as client:
        client.execute_command("CLUSTER", "ADDSLOTS", *range(16384))
        wait_until(lambda: client.cluster("INFO")["cluster_state"] == "ok", "it has all slots")
        yield server


def rabbitmq_or_skip() -> RabbitmqServer:
    """A private node, or :func:`missing`."""
    try:
        return RabbitmqServer()
    except RabbitmqServerNotFound as error:
        missing(str(error))


def sqs_or_skip() -> SqsServer:
    """A private emulator, or :func:`missing`."""
    if not all(map(find_spec, ("boto3", "moto", "pycurl"))):
        missing("The emulator of SQS is not installed: pip install --group sqs")
    return SqsServer()


def missing(reason: str) -> NoReturn:
    """Skip on a laptop; in CI, what is missing is a failure."""
    if os.environ.get("CI"):
        pytest.fail(reason, pytrace=False)
    pytest.skip(reason)
