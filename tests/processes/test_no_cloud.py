"""No test can reach a cloud. A port on 127.0.0.2, which is loopback, stands in for one."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from importlib.util import find_spec

import pytest

from support.no_cloud import without_cloud
from support.waiting import DEADLINE

#: Library → how it requests ``url``. kombu sends with boto3, and receives with pycurl.
CLIENTS = {
    "urllib": "from urllib.request import urlopen; urlopen(url, timeout=5)",
    "pycurl": "c = pycurl.Curl(); c.setopt(c.URL, url); c.setopt(c.TIMEOUT, 5); c.perform()",
    "boto3": "boto3.client('sqs', 'us-east-1', endpoint_url=url).list_queues()",
}
#: Only the tests of SQS have these installed.
WITH_SQS = [
    pytest.param(name, marks=pytest.mark.nightly(part="sqs")) for name in ("pycurl", "boto3")
]


def test_a_developers_credentials_and_proxies_are_removed_from_the_environment():
    names = "AWS_PROFILE AWS_SESSION_TOKEN AWS_ENDPOINT_URL_SQS AWS_CONTAINER_CREDENTIALS_FULL_URI "
    names += "AWS_SECRET_ACCESS_KEY GOOGLE_APPLICATION_CREDENTIALS HTTPS_PROXY NO_PROXY all_proxy"

    found = without_cloud({"HOME": "kept", **dict.fromkeys(names.split(), "theirs")}, "127.0.0.1:1")

    assert found["HOME"] == "kept"
    assert "theirs" not in found.values()


def test_the_default_endpoint_and_the_metadata_services_are_a_closed_loopback_port():
    closed = os.environ["AWS_ENDPOINT_URL"].removeprefix("http://")
    host, port = closed.split(":")

    assert host == "127.0.0.1"
    assert without_cloud({}, closed).items() <= os.environ.items()
    with socket.socket() as probe, pytest.raises(ConnectionRefusedError):
        probe.connect((host, int(port)))


@pytest.mark.skipif(sys.platform != "linux", reason="Only Linux has 127.0.0.2 by default")
@pytest.mark.parametrize("scheme", ["http", "https"])
@pytest.mark.parametrize("library", ["urllib", *WITH_SQS])
def test_a_started_process_cannot_reach_another_host_even_by_its_url(library, scheme):
    if not find_spec(library):
        pytest.skip(f"{library} is not installed, so no test can use it")
    with socket.create_server(("127.0.0.2", 0)) as cloud:
        url = f"{scheme}://127.0.0.2:{cloud.getsockname()[1]}"
        done = subprocess.run(
            [sys.executable, "-c", f"import {library}; url = {url!r}; {CLIENTS[library]}"],
            env={**os.environ, "AWS_MAX_ATTEMPTS": "1"},
            capture_output=True,
            text=True,
            timeout=DEADLINE,
        )

        cloud.setblocking(False)
        with pytest.raises(BlockingIOError):
            cloud.accept()[0].close()
    assert "connect" in done.stderr.splitlines()[-1].lower()
