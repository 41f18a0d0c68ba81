"""One mishap delays one call, and only for a minute (R15).

The manual's recipes run on one Redis, with the default settings: a short ``visibility_timeout`` or
``lock_reservation_ttl`` would hide what takes an hour. The guarantees list each "hour" below.
"""

from __future__ import annotations

import time
from functools import partial
from pathlib import Path

import pytest

from redis_server import RedisServer
from support.jobs import mishaps
from support.jobs.manual_recipes import RECIPES
from support.patience import patient
from support.waiting import DEADLINE, wait_until
from support.worker.tiers import IN_CI, row

# Each cell says when the other calls of the lock go on / when this call is done:
#
# now     well before a lock would expire. For a retry, once that is due
# minute  within a minute
# after   once the process is no longer busy. For a queued call, that is the worker of its queue
# hour    once the reservation has expired
# lost    never, as in plain Celery
# resend  it is lost too, but its caller can send it again a minute after it was due
# error   delay() raises
# fails   its body ends in the outage, so Celery cannot store its result. It may run again
# ?       within a minute or after the visibility_timeout, because the task has no acks_late
#
# The other orders are those of other buyers. With the other recipes, they are equal calls.
TABLE = """
where           recipe           killed         busy         purged     restart
inside_delay    order            now/lost       now/after    now/now    now/error
inside_delay    keyed_order      now/resend     now/after    now/now    now/error
inside_delay    webhook          now/lost       now/after    now/now    now/error
inside_delay    keyed_webhook    now/lost       now/after    now/now    now/error
inside_delay    unique           hour/lost      after/after  now/now    now/error
inside_delay    periodic         now/lost       now/after    now/now    now/error
queued          order            -              now/after    now/lost   now/now
queued          keyed_order      -              now/after    now/resend now/now
queued          webhook          -              now/after    now/lost   now/now
queued          keyed_webhook    -              now/after    now/lost   now/now
queued          unique           -              after/after  hour/lost  now/now
queued          periodic         -              now/after    now/lost   now/now
just_received   order            now/minute     now/after    now/now    now/now
just_received   keyed_order      now/minute     now/after    now/now    now/now
just_received   webhook          now/minute     now/after    now/now    now/now
just_received   keyed_webhook    now/minute     now/after    now/now    now/now
just_received   unique           minute/minute  after/after  now/now    now/now
just_received   periodic         now/?          now/after    now/now    now/now
parked          order            now/minute     now/after    now/now    now/now
parked          keyed_order      now/minute     now/after    now/now    now/now
parked          webhook          now/minute     now/after    now/now    now/now
parked          keyed_webhook    now/minute     now/after    now/now    now/now
in_a_backlog    order            now/now        now/now      now/now    now/now
in_a_backlog    keyed_order      now/now        now/now      now/now    now/now
in_a_backlog    webhook          now/now        now/now      now/now    now/now
in_a_backlog    keyed_webhook    now/now        now/now      now/now    now/now
running         order            minute/minute  after/after  now/now    now/fails
running         keyed_order      minute/minute  after/after  now/now    now/fails
running         webhook          minute/minute  after/after  now/now    now/fails
running         keyed_webhook    minute/minute  after/after  now/now    now/fails
running         unique           minute/lost    after/after  now/now    now/fails
running         periodic         minute/lost    after/after  now/now    now/fails
finished        order            minute/now     after/now    now/now    now/now
finished        keyed_order      minute/now     after/now    now/now    now/now
finished        webhook          minute/now     after/now    now/now    now/now
finished        keyed_webhook    minute/now     after/now    now/now    now/now
finished        unique           minute/now     after/now    now/now    now/now
finished        periodic         minute/now     after/now    now/now    now/now
awaiting_retry  order            minute/minute  after/after  hour/lost  now/now
awaiting_retry  releasing_order  now/minute     now/after    now/lost   now/now
awaiting_retry  keyed_order      now/minute     now/after    now/resend now/now
awaiting_retry  webhook          now/minute     now/after    now/lost   now/now
awaiting_retry  keyed_webhook    now/minute     now/after    now/lost   now/now
awaiting_retry  unique           minute/minute  after/after  hour/lost  now/now
awaiting_retry  periodic         now/minute     now/after    now/lost   now/now
"""
SECONDS = {"now": 15.0, "error": 15.0, "fails": 15.0, "minute": 60.0}
#: Seconds for which a test watches what must not happen.
WATCHED_FOR = 3.0
#: These wait for no expiry. They get the usual deadline, because a fault in them takes an hour.
FAST = ("queued", "purged"), ("just_received", "busy")
AT_NIGHT = pytest.mark.nightly(part="mishaps")


def scenes():
    """The cells of all recipes with the same place and mishap, which share their workers."""
    (_, _, *columns), *rows = map(str.split, TABLE.strip().splitlines())
    found = {}
    for where, recipe, *cells in rows:
        for mishap, cell in zip(columns, cells, strict=True):
            if cell != "-":  # only Redis has the call, and the last column kills that
                found.setdefault((where, mishap), {})[recipe] = cell.split("/")
    for scene, cells in found.items():
        yield row(IN_CI if scene in FAST else AT_NIGHT, *scene, cells, id="-".join(scene))


@pytest.fixture
def private_server():
    with RedisServer("--appendonly", "yes") as server:
        yield server


@pytest.fixture
def new_scene(private_server, import_shop, launch_worker, stack, tmp_path):
    def new_scene(recipes, **more):
        settings = {
            "broker_url": private_server.url(0),
            "result_backend": private_server.url(1),
            "singleton_store_url": patient(private_server.url(1)),
            "folder": str(tmp_path),
            "retry_delay": mishaps.RETRY_DELAY,
            **more,
        }
        text = Path(mishaps.__file__).with_name("mishap_shop.py").read_text("utf-8")
        shop = import_shop(f"{text}\nset_up({settings!r}, {RECIPES!r})")
        scene = mishaps.Scene(shop, recipes, private_server, launch_worker)
        stack.enter_context(scene.held)
        return scene

    return new_scene


def watch(scene, cells, limits):
    """Assert that each half of a cell comes true within its limit, and not if it has none."""
    waiting = {}
    for name, (others, this) in cells.items():
        waiting[name, "the others", others] = partial(scene.have_others_gone_on, name)
        if this == "fails":
            waiting[name, "this call", this] = partial(scene.has_outcome, name)
        elif this != "?":
            waiting[name, "this call", this] = partial(scene.has_ended, name)
    began_at = time.monotonic()
    seconds = 0.0
    while seconds < WATCHED_FOR or any(when in limits for *_, when in waiting):
        seconds = time.monotonic() - began_at
        for (name, who, when), has_happened in list(waiting.items()):
            fault = f"{name}, {who}: not {when!r}, after {seconds:.0f} s"
            if has_happened():
                assert when in limits, fault
                del waiting[name, who, when]
            elif when in limits:
                assert seconds < limits[when], fault
        time.sleep(0.5)


@pytest.mark.parametrize(("where", "mishap", "cells"), list(scenes()))
def test_one_mishap_delays_one_call(new_scene, where, mishap, cells):
    limits = dict.fromkeys(SECONDS, DEADLINE) if (where, mishap) in FAST else SECONDS
    scene = new_scene(cells)
    notes = scene.shop.notes

    getattr(scene, where)()
    getattr(scene, mishap)()
    scene.add_free_worker()

    watch(scene, cells, limits)
    if mishap == "busy":
        scene.end_being_busy()
        watch(scene, cells, {**limits, "after": limits["now"]})
    assert notes("overlaps") == []
    assert scene.one is None or scene.one.container.status == "running"
    for name, (others, this) in cells.items():
        assert bool(notes(f"{name} has raised")) == (this == "error")
        if others == "hour":
            assert scene.shop.app.tasks[name].holder("concert", "this").ttl_left > 3000
        # The manual names these two gaps, in which no success is recorded.
        may_run_again = this == "fails" or (where, mishap) == ("finished", "killed")
        if scene.shop.app.tasks[name].lock_duplicate_window and not may_run_again:
            served = notes(f"{name} has served")
            assert len(served) == len(set(served)), f"{name} has run twice"


@AT_NIGHT
@pytest.mark.parametrize(
    ("where", "mishap"), [scene.values[:2] for scene in scenes() if "resend" in str(scene.values)]
)
def test_a_buyer_who_keeps_clicking_gets_the_ticket_of_a_lost_order(new_scene, where, mishap):
    scene = new_scene(["keyed_order"])
    (task,) = scene.tasks
    getattr(scene, where)()
    give_up_at = time.monotonic() + mishaps.RETRY_DELAY + SECONDS["minute"] + SECONDS["now"]
    getattr(scene, mishap)()
    scene.add_free_worker()

    ids = []
    while not (ids and scene.is_served(ids[-1])):
        assert time.monotonic() < give_up_at
        ids.append(mishaps.publish(task, "this"))
        time.sleep(0.5)

    assert set(ids) == {scene.this[task.name], ids[-1]}
    assert scene.shop.notes("keyed_order has served") == ["this"]


@AT_NIGHT
@pytest.mark.parametrize("where", ["just_received", "parked", "in_a_backlog"])
def test_a_worker_that_exits_in_a_restart_leaves_its_calls_to_others(new_scene, where):
    # Given a worker that cannot reconnect, and is still waiting for a body when Redis is back
    cells = dict.fromkeys(("order", "webhook"), ("now", "minute"))
    scene = new_scene(cells, exits_without_broker=True)
    getattr(scene, where)()
    scene.fill_slots()
    time.sleep(2)
    scene.server.kill()
    scene.one.wait_for_log("Unrecoverable error")
    time.sleep(mishaps.OUTAGE)
    scene.server.restart()
    time.sleep(mishaps.OUTAGE)

    scene.open_gates()
    scene.one.container.wait_for_exit()
    scene.add_free_worker()

    watch(scene, cells, SECONDS)
    with scene.server.client() as broker:
        wait_until(lambda: '"order"' not in "".join(broker.hvals("unacked")), "no order is left")


@AT_NIGHT
@pytest.mark.parametrize(
    ("where", "setting"),
    [("running", "result_backend_always_retry"), ("finished", "worker_max_tasks_per_child")],
)
def test_a_success_survives_a_restart_with_this_setting(new_scene, where, setting):
    cells = dict.fromkeys(("order", "webhook"), ("now", "now"))
    scene = new_scene(cells, **{setting: 1})
    getattr(scene, where)()

    scene.restart()
    scene.add_free_worker()

    watch(scene, cells, SECONDS)
    assert scene.shop.notes("webhook has served") == ["this"]
