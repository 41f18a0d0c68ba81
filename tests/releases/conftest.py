from __future__ import annotations

import pytest

from support.releases.released import RELEASES


@pytest.fixture(scope="module", params=RELEASES, ids=lambda release: release.commit)
def earlier(request):
    """Each earlier release in turn."""
    return request.param


@pytest.fixture(scope="module")
def release(earlier, unpacked):
    """The folder with its package."""
    return unpacked[earlier]


@pytest.fixture
def client(redis_server):
    with redis_server.client() as client:
        client.flushall()
        yield client
