"""A starting worker finds out what Redis would refuse later, and names it."""

from __future__ import annotations

import pytest
from celery import Celery

from celery_singleton_lock import SingletonTask, StoreError
from celery_singleton_lock.app.locks import AppLocks
from redis_server import RedisServer
from support.key_kinds import REGISTERED
from support.patience import patient
from support.servers import LEAST_PRIVILEGES
from support.store_commands import COMMANDS

#: Kind of key → the options of a task that needs it.
KINDS = {
    **{kind: {} for kind in ("1", "check", "fencing", "line", "calls", "done", "first", "starts")},
    "queued": {},
    "succeeded": {"lock_duplicate_window": 60},
    "newest": {"on_conflict": "rerun"},
    "instead": {"on_conflict": "join"},
    "burst": {"on_conflict": "debounce"},
    "called": {"on_conflict": "interrupt"},
    "waiting": {"lock_scope": "workflow", "on_conflict": "wait"},
}


@pytest.fixture(scope="module")
def server():
    with RedisServer() as server:
        yield server


def check(server, *rules, **options):
    """Check an empty Redis as a worker with one task does, for a user with these rules."""
    with server.client() as client:
        client.flushall()
        client.execute_command("ACL", "SETUSER", "locks", "reset", "on", ">pw", *rules)
    app = Celery(set_as_current=False, backend=server.url(1))
    app.conf.singleton_store_url = patient(server.url().replace("//", "//locks:pw@"))

    @app.task(
        base=SingletonTask, shared=False, acks_late=True, reject_on_worker_lost=True, **options
    )
    def report():
        pass

    locks = AppLocks.of(app)
    try:
        locks.check([report._singleton_options])
    finally:
        locks.store.close()


def left_in(server, for_ever=False):
    """The keys beside the buckets' counters, which all locks share."""
    with server.client() as client:
        keys = [key for key in client.scan_iter() if not key.endswith("}:fencing")]
        return [key for key in keys if not for_ever or client.pttl(key) == -1]


def only(*kinds):
    """The rules of a user who may use only these kinds of keys."""
    return "+@all", *(f"~singleton:{bucket}{kind}*" for kind in kinds for bucket in ("", "{*}:"))


def test_the_documented_user_passes_and_leaves_nothing_behind(server):
    check(server, *LEAST_PRIVILEGES.split())

    assert left_in(server) == []


@pytest.mark.parametrize("command", COMMANDS)
def test_a_command_that_is_denied_is_named(server, command):
    check(server, "~*", "+@all")  # as another worker has: Redis knows the scripts then

    with pytest.raises(StoreError, match=rf"(?i)refused.*\b{command}\b.*fix the problem"):
        check(server, "~*", "+@all", f"-{command}")

    assert left_in(server, for_ever=True) == []


@pytest.mark.parametrize("command", COMMANDS)
def test_a_command_that_the_server_lacks_is_named(command):
    with RedisServer("--rename-command", command, "") as server:
        with pytest.raises(StoreError, match=rf"(?i)refused.*\b{command}\b"):
            check(server, "~*", "+@all")

        assert left_in(server, for_ever=True) == []


def test_each_kind_of_key_that_the_scripts_list_is_tried_here():
    of_main_process = {"revoked", "backlogs"}  # locks work without them

    assert REGISTERED - of_main_process == KINDS.keys()


@pytest.mark.parametrize("kind", KINDS)
def test_a_denied_key_pattern_is_named_if_a_task_needs_it(server, kind):
    others = only(*KINDS.keys() - {kind})

    with pytest.raises(StoreError, match=rf"needs keys such as singleton:\{{\d+\}}:{kind}\b"):
        check(server, *others, **KINDS[kind])

    if KINDS[kind]:
        check(server, *others)


def test_read_only_key_patterns_are_named(server):
    with server.client() as client:
        if client.info()["redis_version"].startswith("6."):
            pytest.skip("Redis 6 has no read-only key patterns")

    with pytest.raises(StoreError, match=r"needs keys such as singleton:\{\d+\}:done:"):
        check(server, *only(*KINDS.keys() - {"done"}), "%R~*")
