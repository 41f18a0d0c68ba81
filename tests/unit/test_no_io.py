"""The tests of this folder stay fast and alone: what connects or starts a process fails."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest


def connect():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.socket() as client:
        client.connect(server.getsockname())


def start_a_process():
    subprocess.run([sys.executable, "-c", ""], check=True)


def fork():
    if os.fork() == 0:
        os._exit(0)


@pytest.mark.parametrize("do", [connect, start_a_process, fork])
def test_a_unit_test_that_does_io_fails_and_says_where_it_belongs(do):
    with pytest.raises(pytest.fail.Exception, match="belongs in tests/contract"):
        do()


@pytest.fixture(scope="module")
def earlier_thread():
    with ThreadPoolExecutor(1) as thread:
        thread.submit(int).result()
        yield thread


def test_a_thread_that_an_earlier_test_has_left_fails_no_other_test(earlier_thread, nowhere):
    host, port = nowhere.split(":")

    with socket.socket() as sock:
        error = earlier_thread.submit(sock.connect, (host, int(port))).exception()

    assert isinstance(error, OSError)
