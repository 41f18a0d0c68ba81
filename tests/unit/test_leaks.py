"""One test leaves nothing for the next."""

from __future__ import annotations

import pytest
from kombu import Connection


@pytest.mark.parametrize("turn", range(3))
def test_no_message_outlives_its_test(turn):
    with Connection("memory://") as connection, connection.SimpleQueue("celery") as queue:
        assert queue.qsize() == 0
        queue.put(turn)
