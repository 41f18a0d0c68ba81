"""The README's recipe for duplicates, judged by the work that is done and by what callers see."""

from __future__ import annotations

import pytest

from support.pages import ROOT
from support.waiting import DEADLINE, wait_until

#: In place of the README's sleep, the work lasts until the test lets it end.
OWN_CODE = """
import os
import signal
from time import sleep
from types import SimpleNamespace

import redis

database = redis.Redis.from_url(app.conf.database_url, decode_responses=True)


def work(_seconds):
    (month,) = report.request.args
    database.rpush("begun", month)
    while not database.exists("open"):
        sleep(0.01)
    if database.srem("to be killed", month):
        os.kill(os.getpid(), signal.SIGKILL)


time = SimpleNamespace(sleep=work)
"""


@pytest.mark.quick
def test_of_equal_calls_one_runs_and_a_later_one_runs_even_after_a_kill(open_shop):
    # Given fifty equal calls, of which one is running
    shop = open_shop(ROOT / "README.md", OWN_CODE)
    shop.database.sadd("to be killed", "May")
    calls = [shop.report.delay("May") for _ in range(50)]
    wait_until(lambda: sum(call.ready() for call in calls) == 49, "the duplicates have ended")
    (running,) = (call for call in calls if not call.ready())
    calls.remove(running)

    # Then the others name it, and a call with other arguments runs beside it
    assert {(call.state, call.result.holder.task_id) for call in calls} == {("REVOKED", running.id)}
    june = shop.report.delay("June")
    wait_until(lambda: shop.database.llen("begun") == 2, "both reports are running")

    # When its process is killed, then the report can be made again
    shop.database.set("open", 1)
    wait_until(running.failed, "the worker has noticed the kill")
    wait_until(lambda: not shop.report.holder("May"), "its lock is free")
    assert shop.report.delay("May").get(timeout=DEADLINE) == "the report for May"
    assert june.get(timeout=DEADLINE) == "the report for June"
    assert sorted(shop.database.lrange("begun", 0, -1)) == ["June", "May", "May"]
