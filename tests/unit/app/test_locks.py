"""What a child and the main process that forked it share with each other."""

from __future__ import annotations

import os

import pytest

from celery_singleton_lock.app.shared_memory import SharedMemory

TOKEN = "0" * 32


def test_a_key_that_a_child_has_written_can_be_read():
    keys = SharedMemory().child_keys
    keys.write(TOKEN, "singleton:{1}:1:b\u00fcro:0")
    keys.write(TOKEN, "singleton:{1}:1:x:1")

    assert keys.read(os.getpid(), TOKEN) == ("singleton:{1}:1:x:1", TOKEN)


@pytest.mark.parametrize(("pid", "token"), [(0, "1" * 32), (1, TOKEN)])
def test_the_key_of_another_child_or_another_run_is_not_returned(pid, token):
    keys = SharedMemory().child_keys
    keys.write(TOKEN, "singleton:{1}:1:x:1")

    assert keys.read(os.getpid() + pid, token) is None


def test_a_key_that_is_too_long_is_not_written():
    keys = SharedMemory().child_keys
    keys.write(TOKEN, "x" * 1000)

    assert keys.read(os.getpid(), TOKEN) is None


def test_a_key_can_be_looked_up_for_any_pid():
    keys = SharedMemory().child_keys

    assert keys.read(2**22 - 1, TOKEN) is None
