"""R1 where it is hardest: many processes, one key, no pause."""

from __future__ import annotations

import multiprocessing
from concurrent.futures import ProcessPoolExecutor
from itertools import pairwise

import pytest

from support.contract import contender

KEY = "singleton:{7}:1:report:42"
PROCESSES = 4


@pytest.mark.nightly(part="slow")
def test_processes_that_take_one_lock_thousands_of_times_each_never_overlap(redis_server, given):
    with redis_server.client() as client:
        client.flushdb()  # an earlier test may have left this lock held or paused for ten minutes
    rounds = given.times_each_takes_one_lock
    context = multiprocessing.get_context("spawn")
    start = context.Barrier(PROCESSES)
    with ProcessPoolExecutor(PROCESSES, context, contender.join, (start,)) as processes:
        jobs = [
            processes.submit(contender.acquire_and_release, redis_server.url(), KEY, rounds)
            for _ in range(PROCESSES)
        ]
        held = sorted(entry for job in jobs for entry in job.result())

    assert len(held) == PROCESSES * rounds
    assert [pair for pair in pairwise(held) if pair[1][0] < pair[0][1]] == [], "overlaps"
    tokens = [token for _, _, token in held]
    assert tokens == sorted(set(tokens)), "fencing tokens grow in the order of the holders"
