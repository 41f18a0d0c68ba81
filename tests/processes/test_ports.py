"""Two processes of a test run never get the same port for their servers."""

from __future__ import annotations

import socket
import sys
from itertools import chain
from types import SimpleNamespace

import pytest

import ports


@pytest.mark.parametrize("platform", sorted({sys.platform, "darwin"}))
def test_a_reserved_port_is_free_for_its_server_but_is_not_reserved_again(monkeypatch, platform):
    monkeypatch.setattr(ports, "sys", SimpleNamespace(platform=platform))
    first = ports.ReservedPort()
    socket.create_server(("127.0.0.1", first.number)).close()

    # Another process, which happens to draw the same number
    draws = chain([first.number], ports.PORTS)
    monkeypatch.setattr(ports, "_USED", [])
    monkeypatch.setattr(ports, "_BY_CHANCE", SimpleNamespace(choice=lambda _: next(draws)))
    second = ports.ReservedPort()
    first.release()
    second.release()

    assert second.number != first.number
