"""A very long lock name is shortened where people see it, and what they see can be pasted."""

from __future__ import annotations

import json
from contextvars import Context

import pytest

from celery_singleton_lock import LockHeldError, lock
from celery_singleton_lock.text.loggers import get_logger

#: They differ only in the middle, and are more than one word.
NAMES = [f"{'a b ' * 5000}{middle}{' c d' * 5000}" for middle in "12"]


@pytest.fixture
def leases(app):
    leases = [Context().run(lock(app, name).acquire) for name in NAMES]
    yield leases
    for lease in leases:
        lease.release()


@pytest.fixture
def says(singleton_says):
    def says(*words):
        code, text = singleton_says(*words)
        assert len(text) < 3000
        return code, text

    return says


def test_commands_shorten_long_names_and_accept_them_back(leases, says, singleton_says):
    first, second = sorted(row.partition("  ")[0] for row in says("list")[1].splitlines()[1:3])
    name = first.rpartition(":")[0]

    assert name != second.rpartition(":")[0]
    for subject in (first, name, f"{name}:*"):
        assert says("pause", subject)[0] == 0
        assert "paused" in says("list")[1]
        assert "paused" in says("why", subject)[1]
        assert says("resume", subject)[0] == 0
    assert says("release", first, "--yes", "--force")[0] == 0
    listed = json.loads(singleton_says("list", "--json")[1])
    assert [row["lock_name"] in NAMES for row in listed] == [True]


@pytest.mark.parametrize("verb", ["release", "pause", "holder", "discard"])
def test_an_error_does_not_repeat_all_that_was_pasted(leases, says, verb):
    assert says(verb, "unknown " * 5000)[0] == 2


def test_logs_and_errors_shorten_long_keys_and_a_logged_key_can_be_pasted(
    app, leases, says, caplog
):
    app.conf.singleton_longest_wait = 0
    get_logger("celery_singleton_lock.test").warning("Lost %s", lock(app, NAMES[0]).key)
    with pytest.raises(LockHeldError) as caught, lock(app, NAMES[0]):
        pass

    assert max(len(caplog.messages[0]), len(str(caught.value))) < 500
    assert says("release", caplog.messages[0], "--yes", "--force")[0] == 0
    assert [bool(lock(app, name).holder()) for name in NAMES] == [False, True]
