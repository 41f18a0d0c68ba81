"""Ports for servers of tests and examples: nobody else gets one, neither by chance nor by name."""

from __future__ import annotations

import socket
import sys

import pytest

from ports import TO_BUS, ReservedPort

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux keeps a port for us")


@pytest.fixture
def port():
    reserved = ReservedPort()
    yield reserved.number
    reserved.release()


def listen(port):
    return socket.create_server(("127.0.0.1", port))


@pytest.mark.parametrize("distance", [0, TO_BUS])
def test_a_server_may_start_on_a_reserved_port_again_and_again(port, distance):
    for _ in range(2):
        with listen(port + distance), socket.create_connection(("127.0.0.1", port + distance)):
            pass


@pytest.mark.parametrize("distance", [0, TO_BUS])
def test_nobody_else_gets_a_reserved_port_while_its_server_is_down(port, distance):
    with socket.socket() as other, pytest.raises(OSError, match="in use"):
        other.bind(("127.0.0.1", port + distance))


@pytest.mark.parametrize("limit", [("COOLING_AT_ONCE", 2), ("COOLS_FOR", 0.0)])
def test_a_released_port_goes_to_nobody_for_a_while(monkeypatch, limit):
    reserved = [ReservedPort() for _ in range(3)]
    port = reserved[0].number

    for each in reserved[:2]:
        each.release()
    with socket.socket() as other, pytest.raises(OSError, match="in use"):
        other.bind(("127.0.0.1", port))
    monkeypatch.setattr(f"ports.{limit[0]}", limit[1])
    reserved[2].release()

    with socket.socket() as other:
        other.bind(("127.0.0.1", port))


def test_two_that_look_at_once_have_different_ports(monkeypatch):
    monkeypatch.setattr("ports.PORTS", range(20_000, 20_040))
    monkeypatch.setattr("ports._USED", [])
    reserved = [ReservedPort() for _ in range(10)]
    for each in reserved:
        each.release()

    assert len({each.number for each in reserved}) == 10


def test_a_process_does_not_get_the_port_of_one_of_its_earlier_servers(monkeypatch):
    monkeypatch.setattr("ports.COOLING_AT_ONCE", 1)
    numbers = set()
    for _ in range(200):  # by chance, about ten of these would be the same
        reserved = ReservedPort()
        numbers.add(reserved.number)
        reserved.release()

    assert len(numbers) == 200
