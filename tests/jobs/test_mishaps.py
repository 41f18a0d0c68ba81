"""One mishap delays one call, and only for a minute (R15).

The manual's recipes run on one Redis, with the default settings: a short ``visibility_timeout`` or
``lock_reservation_ttl`` would hide what takes an hour. The recipes "unique", "one_ahead",
"key_only", "window" and "default" have only the option that names their feature.
"""

from __future__ import annotations

import os
import re
import signal
import time
from collections import Counter
from functools import partial
from itertools import product
from pathlib import Path

import celery
import pytest
from celery import states

from celery_singleton_lock import locks
from celery_singleton_lock.worker.brokers.redis_list import RETURNS_AFTER
from redis_server import RedisServer
from support.jobs import mishaps
from support.jobs.manual_recipes import RECIPES
from support.lapsing import let_entries_lapse
from support.pages import ROOT
from support.patience import patient
from support.servers import rabbitmq_or_skip
from support.waiting import DEADLINE, wait_until
from support.worker.tiers import IN_CI, row

# Each cell says when the other calls of the lock go on / when this call is done:
#
# now     well before a lock would expire. For a retry, once that is due
# minute  within a minute
# after   once the process is no longer busy. For a queued call, that is the worker of its queue
# heals   a minute after the call was due: an equal call sends it again, or a held lock expires
# lost    never, as in plain Celery
# resend  it is lost too, but its caller can send it again a minute after it was due
# error   delay() raises
# fails   its body ends in the outage, and without a window Celery gives up on its result
# ?       within a minute or after the visibility_timeout, because the task has no acks_late
#
# The other orders are those of other buyers, and "key_only" has a lock for each. With the other
# recipes, they are equal calls.
TABLE = """
where           recipe           killed         busy         purged        restart
inside_delay    order            now/resend     now/after    now/now       now/error
inside_delay    keyed_order      now/resend     now/after    now/now       now/error
inside_delay    webhook          now/lost       now/after    now/now       now/error
inside_delay    keyed_webhook    now/lost       now/after    now/now       now/error
inside_delay    unique           heals/heals    after/after  now/now       now/error
inside_delay    one_ahead        heals/heals    after/after  now/now       now/error
inside_delay    key_only         now/resend     now/after    now/now       now/error
inside_delay    default          now/lost       now/after    now/now       now/error
inside_delay    window           now/lost       now/after    now/now       now/error
queued          order            -              now/after    now/resend    now/now
queued          keyed_order      -              now/after    now/resend    now/now
queued          webhook          -              now/after    now/lost      now/now
queued          keyed_webhook    -              now/after    now/lost      now/now
queued          unique           -              after/after  heals/heals   now/now
queued          one_ahead        -              after/after  heals/heals   now/now
queued          key_only         -              now/after    now/resend    now/now
queued          default          -              now/after    now/lost      now/now
queued          window           -              now/after    now/lost      now/now
just_received   order            now/minute     now/after    now/now       now/now
just_received   keyed_order      now/minute     now/after    now/now       now/now
just_received   webhook          now/minute     now/after    now/now       now/now
just_received   keyed_webhook    now/minute     now/after    now/now       now/now
just_received   unique           minute/minute  after/after  now/now       now/now
just_received   one_ahead        minute/minute  after/after  now/now       now/now
just_received   key_only         now/minute     now/after    now/now       now/now
just_received   default          now/?          now/after    now/now       now/now
just_received   window           now/?          now/after    now/now       now/now
parked          order            now/minute     now/after    now/now       now/now
parked          keyed_order      now/minute     now/after    now/now       now/now
parked          webhook          now/minute     now/after    now/now       now/now
parked          keyed_webhook    now/minute     now/after    now/now       now/now
in_a_backlog    order            now/now        now/now      now/now       now/now
in_a_backlog    keyed_order      now/now        now/now      now/now       now/now
in_a_backlog    webhook          now/now        now/now      now/now       now/now
in_a_backlog    keyed_webhook    now/now        now/now      now/now       now/now
running         order            minute/minute  after/after  now/now       now/now
running         keyed_order      minute/minute  after/after  now/now       now/now
running         webhook          minute/minute  after/after  now/now       now/now
running         keyed_webhook    minute/minute  after/after  now/now       now/now
running         unique           minute/lost    after/after  now/now       now/fails
running         one_ahead        minute/minute  after/after  now/now       now/fails
running         key_only         now/lost       now/after    now/now       now/now
running         default          minute/lost    after/after  now/now       now/fails
running         window           minute/lost    after/after  now/now       now/fails
finished        order            minute/now     after/now    now/now       now/now
finished        keyed_order      minute/now     after/now    now/now       now/now
finished        webhook          minute/now     after/now    now/now       now/now
finished        keyed_webhook    minute/now     after/now    now/now       now/now
finished        unique           minute/now     after/now    now/now       now/now
finished        one_ahead        minute/now     after/now    now/now       now/now
finished        key_only         now/now        now/now      now/now       now/now
finished        default          minute/now     after/now    now/now       now/now
finished        window           minute/now     after/now    now/now       now/now
awaiting_retry  order            minute/minute  after/after  heals/resend  now/now
awaiting_retry  releasing_order  now/minute     now/after    now/resend    now/now
awaiting_retry  keyed_order      now/minute     now/after    now/resend    now/now
awaiting_retry  webhook          now/minute     now/after    now/lost      now/now
awaiting_retry  keyed_webhook    now/minute     now/after    now/lost      now/now
awaiting_retry  unique           minute/minute  after/after  heals/heals   now/now
awaiting_retry  one_ahead        now/minute     now/after    now/lost      now/now
awaiting_retry  key_only         now/minute     now/after    now/resend    now/now
awaiting_retry  default          now/minute     now/after    now/lost      now/now
awaiting_retry  window           now/minute     now/after    now/lost      now/now
"""
#: A second mishap during the recovery. The cells count from the second one, for each recipe with
#: ``acks_late``.
TWO_MISHAPS = """
mishaps                            parked      running        awaiting_retry
killed_then_the_restorer_too       now/now     now/now        now/now
killed_then_redis_is_full          now/now     now/now        now/now
killed_then_restart                now/minute  now/minute     now/minute
restart_then_killed_in_the_outage  now/minute  minute/minute  now/minute
restart_then_killed                now/minute  minute/minute  now/minute
restart_twice                      now/now     now/now        now/now
"""
SECONDS = {"now": 15.0, "error": 15.0, "fails": 15.0, "minute": 60.0}
SECONDS["heals"] = mishaps.RETRY_DELAY + SECONDS["minute"] + SECONDS["now"]
#: Seconds for which a test watches what must not happen.
WATCHED_FOR = 3.0
#: These wait for no expiry. They get the usual deadline, because a fault in them takes an hour.
FAST = ("queued", "busy"), ("just_received", "busy")
AT_NIGHT = pytest.mark.nightly(part="mishaps")
#: Orders that have a plain task ship the ticket: as a link, or in their own place.
HANDING_OVER = dict.fromkeys(("linked_order", "replaced_order"), RECIPES["keyed_order"])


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
    (_, *places), *rows = map(str.split, TWO_MISHAPS.strip().splitlines())
    for mishap, *cells in rows:
        for where, cell in zip(places, cells, strict=True):
            recipes = dict.fromkeys(("keyed_order", "keyed_webhook", "webhook"), cell.split("/"))
            yield row(AT_NIGHT, where, mishap, recipes, id=f"{where}-{mishap}")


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
        shop = import_shop(f"{text}\nset_up({settings!r}, {RECIPES | HANDING_OVER!r})")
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
    for name, (_, this) in cells.items():
        assert bool(notes(f"{name} has raised")) == (this == "error")
        # The manual names this gap, in which no success is recorded.
        may_run_again = (where, mishap) == ("finished", "killed")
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

    assert set(ids) == {scene.this[task.name]}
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


@pytest.mark.parametrize(
    ("ending", "state", "plain_starts"),
    [("success", states.SUCCESS, 1), ("failure", states.FAILURE, 1), ("retry", states.SUCCESS, 2)],
)
def test_in_a_queue_that_is_ten_minutes_deep_a_call_starts_as_often_as_a_plain_one(
    new_scene, ending, state, plain_starts
):
    # Given a call of each recipe that is made again each minute, for ten minutes
    names = "unique", "one_ahead", "key_only", "order", "keyed_order"
    scene = new_scene(names, retry_delay=1)
    scene.send(ending)
    with scene.server.client(1) as store:
        for _ in range(10):
            for key in store.keys("singleton:*"):
                store.pexpire(key, store.pttl(key) - 61_000)
            for task in scene.tasks:
                task_id = mishaps.publish(task, "this", headers={"stop": ending})
                assert task_id == scene.this[task.name]

    # When two workers reach them
    workers = [scene.start(name, "celery", concurrency=2) for name in ("one", "other")]

    def count_dropped():
        return sum(worker.logs().count("has come first") for worker in workers)

    wait_until(lambda: count_dropped() == 10 * len(names), "all spare messages have ended")
    wait_until(lambda: all(map(scene.has_outcome, names)), "all calls have ended")
    for name, task_id in scene.this.items():
        assert scene.shop.notes(f"{name} starts") == [task_id] * plain_starts
        assert scene.state(task_id) == state


# --- an outage as a body with a key or a window ends ---

ORDERS = "keyed_order", "keyed_webhook", "order", *HANDING_OVER
SERVERS = {
    "results": ["result_backend"],
    "locks": ["singleton_store_url"],
    "broker": ["broker_url"],
    "one Redis": ["result_backend", "singleton_store_url", "broker_url"],
}
#: What becomes of the process of the body: with --max-tasks-per-child, or after SIGTERM.
EXITS = "stays", "is replaced", "is stopped"
OUTAGES_IN_CI = ("one Redis", 2, "stays"), ("locks", 10, "is replaced")
OUTAGES = [
    *(
        row(IN_CI if outage in OUTAGES_IN_CI else AT_NIGHT, *outage, "prefork")
        for outage in product(SERVERS, (2, 10), EXITS)
    ),
    *(
        row(AT_NIGHT, server, 10, "is stopped", pool)
        for server, pool in product(("results", "locks"), ("threads", "gevent", "eventlet"))
    ),
]


@pytest.fixture
def failing_server():
    with RedisServer("--appendonly", "yes") as server:
        yield server


def repeat_and_wait(scene):
    """Send each order again, and wait until all have ended and their locks are free."""
    ids = [mishaps.publish(task, "this") for task in scene.tasks]
    wait_until(lambda: set(map(scene.state, ids)) <= states.READY_STATES, "the repeats end")
    wait_until(lambda: not any(t.holder("concert", "this") for t in scene.tasks), "all are free")


def assert_all_are_done_once(scene):
    # The state of a replaced order is that of its plain task, which does not wait for Redis.
    first = [task_id for name, task_id in scene.this.items() if name != "replaced_order"]
    wait_until(lambda: set(map(scene.state, first)) <= states.READY_STATES, "the orders end")
    repeat_and_wait(scene)
    repeat_and_wait(scene)  # the first may have been answered for a lock that was left behind
    notes = scene.shop.notes
    assert {name: notes(f"{name} has served") for name in ORDERS} == {n: ["this"] for n in ORDERS}
    assert set(map(scene.state, first)) == {states.SUCCESS}
    assert sorted(notes("committed")) == sorted(set(ORDERS) - {"replaced_order"})
    wait_until(lambda: set(notes("shipped")) == set(HANDING_OVER), "the tickets are shipped")


@pytest.mark.parametrize(("server", "seconds", "process", "pool"), OUTAGES)
def test_an_order_that_ends_in_an_outage_is_not_done_again(
    failing_server, new_scene, server, seconds, process, pool
):
    urls = {name: failing_server.url(number) for number, name in enumerate(SERVERS[server])}
    most_tasks = 1 if process == "is replaced" else None
    scene = new_scene(ORDERS, worker_max_tasks_per_child=most_tasks, **urls)
    scene.one = scene.start("one", "celery", pool=pool)
    scene.send("running")
    scene.wait_for_gates()

    failing_server.kill()
    scene.open_gates()
    if process == "is stopped":
        scene.one.kill("SIGTERM")
    time.sleep(seconds)
    failing_server.restart()
    scene.add_free_worker()

    assert_all_are_done_once(scene)


@AT_NIGHT
@pytest.mark.by_version
def test_an_order_that_ends_while_rabbitmq_is_down_is_not_done_again(stack, new_scene):
    rabbitmq = stack.enter_context(rabbitmq_or_skip())
    options = {"confirm_publish": True}
    scene = new_scene(ORDERS, broker_url=rabbitmq.url, broker_transport_options=options)
    scene.running()

    with rabbitmq.down():
        scene.open_gates()
        time.sleep(2)
    scene.add_free_worker()

    assert_all_are_done_once(scene)


@AT_NIGHT
@pytest.mark.by_version
@pytest.mark.parametrize(
    ("fault", "pool", "setting"),
    [
        ("SIGSTOP", "prefork", "task_time_limit"),
        ("SIGSTOP", "prefork", "task_soft_time_limit"),
        ("SIGSTOP", "gevent", "task_time_limit"),
        ("SIGKILL", "prefork", "task_time_limit"),
        ("SIGKILL", "threads", "result_backend_always_retry"),
    ],
)
def test_an_order_commits_and_is_not_done_again_if_its_result_is_never_stored(
    failing_server, new_scene, fault, pool, setting
):
    scene = new_scene(["keyed_order"], result_backend=failing_server.url(), **{setting: 12})
    scene.one = scene.start("one", "celery", pool=pool)
    scene.send("running")
    scene.wait_for_gates()

    failing_server.process.send_signal(signal.Signals[fault])
    scene.open_gates()
    wait_until(lambda: scene.shop.notes("committed"), "on_success is called")
    wait_until(lambda: scene.tasks[0].holder("concert", "this") is None, "its lock is free")
    failing_server.restart()

    repeat = mishaps.publish(scene.tasks[0], "this")
    wait_until(lambda: scene.state(repeat) == states.REVOKED, "the repeat is skipped")
    assert scene.shop.notes("keyed_order has served") == ["this"]
    assert "time limit (" not in scene.one.logs()


# --- what else a Redis broker needs ---


@pytest.mark.by_version
@pytest.mark.parametrize(
    ("pool", "acks"),
    [
        row(IN_CI, "gevent", "early"),
        row(AT_NIGHT, "gevent", "late"),
        row(AT_NIGHT, "eventlet", "early"),
        row(AT_NIGHT, "eventlet", "late"),
    ],
)
def test_runs_that_start_together_after_a_pause_are_all_acknowledged(
    failing_server, new_scene, pool, acks
):
    # Given four times as many waiting calls as kombu has connections
    scene = new_scene([], broker_url=failing_server.url())
    task = scene.shop.app.tasks[f"singleton {acks}"]
    scene.open_gates()
    locks(scene.shop.app).pause(task, 3600)
    scene.one = scene.start("one", "celery", pool=pool, concurrency=50)
    calls = [str(number) for number in range(40)]
    for call in calls:
        task.apply_async((call,), ignore_result=True)
    keys = [task.lock(call).key for call in calls]
    wait_until(lambda: all(locks(scene.shop.app).status(key).waiting for key in keys), "all wait")

    # When they are resumed while the broker is slow
    with failing_server.client() as broker:
        broker.client_pause(3000)
        locks(scene.shop.app).resume(task)
        wait_until(lambda: len(scene.shop.notes("twin has passed the gate")) >= 40, "all have run")

        wait_until(lambda: not broker.hlen("unacked") or "ack" in errors(scene.one), "acks arrive")
    assert errors(scene.one) == ""
    assert Counter(scene.shop.notes(f"{task.name} starts")) == Counter(calls)


def errors(worker):
    return "\n".join(re.findall(r"(?:ERROR|CRITICAL)/.*", worker.logs()))


def test_the_manuals_acl_for_the_broker_allows_backlogs_and_restores(private_server, new_scene):
    page = (ROOT / "docs" / "operations" / "brokers.md").read_text("utf-8")
    command = re.search(r"^ACL SETUSER celery .*", page, re.MULTILINE)[0]
    with private_server.client() as broker:
        broker.execute_command(*command.split())
        url = private_server.url().replace("//", "//celery:PASSWORD@")
        scene = new_scene(["keyed_order"], broker_url=url)
        scene.in_a_backlog()

        scene.killed()
        let_entries_lapse(broker)
        scene.add_free_worker()

        served = partial(scene.shop.notes, "keyed_order has served")
        wait_until(lambda: len(served()) == mishaps.AHEAD + 1 or broker.acl_log(), "all have run")
        assert broker.acl_log() == []


# --- a restart of the broker, beside a plain task ---

#: How a task ends, and the runs that follow from that. Each may start once.
ENDINGS = "success", "failure", "retry", "expires", "chain"
SEQUELS = "retry, again", "next step"
TWINS = [
    row(IN_CI, "prefork", ["restarting"], "after it"),
    row(AT_NIGHT, "prefork", ["early", "late"], "after it"),
    *(
        row(AT_NIGHT, pool, ["early", "late", "restarting"], when)
        for pool in ("prefork", "threads", "gevent")
        for when in ("after it", "in the outage", "in the outage, without results")
        if (pool, when) != ("prefork", "after it")
    ),
]


def send_twins(app, acks):
    """Send a plain task and a singleton for each ending, and return the singletons' results.

    A plain task's result may never be ready: its RETRY can overwrite the next attempt's SUCCESS.
    """
    results = []
    for name, ending in product(twin_names(acks), ENDINGS):
        call = app.tasks[name].si(ending)
        if ending == "chain":
            call |= app.tasks[name].si("next step")
        result = call.apply_async(expires=3600 if ending == "expires" else None)
        if name.startswith("singleton"):
            results.append(result)
    return results


def twin_names(acks):
    return [f"{kind} {each}" for each in acks for kind in ("plain", "singleton")]


def let_messages_expire(broker):
    for tag, entry in broker.hgetall("unacked").items():
        broker.hset("unacked", tag, re.sub(r'"expires": "\d{4}', '"expires": "2000', entry))


def restart_and_wait_for_the_restore(scene, **options):
    """A call with a countdown is restored for certain, and behind all that was received before."""
    last = scene.shop.app.tasks["singleton late"].apply_async(("last",), countdown=3600)
    scene.one.wait_for_log(f"[{last.id}] received")
    scene.short_restart(**options)
    wait_until(lambda: scene.one.logs().count(f"[{last.id}] received") == 2, "it is restored")


def wait_until_all_have_ended(scene):
    """Celery 5.4 forgets a plain task that runs through a restart, and never acknowledges it."""
    with scene.server.client() as broker:

        def count_left():
            queued, unacked = broker.pipeline().llen("celery").hvals("unacked").execute()
            return queued + sum('"task": "singleton' in entry for entry in unacked)

        wait_until(lambda: count_left() == 1, "only the call with the countdown is left")


@pytest.mark.by_version
@pytest.mark.parametrize(("pool", "acks", "ends"), TWINS)
def test_a_restart_makes_no_task_start_more_often_than_its_plain_twin(new_scene, pool, acks, ends):
    scene = new_scene([], task_ignore_result="without results" in ends)
    notes = scene.shop.notes
    count = len(twin_names(acks)) * len(ENDINGS)
    # In the threads pool, half of them are still waiting for a thread.
    slots = count // 2 if (pool, ends) == ("threads", "after it") else count
    scene.one = scene.start("one", "celery", pool=pool, concurrency=slots + (pool == "gevent"))
    results = send_twins(scene.shop.app, acks)
    wait_until(lambda: len(notes("twin at the gate")) == slots, "all slots are in use")
    with scene.server.client() as broker:
        let_messages_expire(broker)

    def end_all():
        scene.open_gates()
        wait_until(lambda: len(notes("twin has passed the gate")) == count, "all have ended")
        time.sleep(mishaps.OUTAGE)

    if ends == "after it":
        restart_and_wait_for_the_restore(scene)
        assert {scene.state(result.id) for result in results} == {states.PENDING}
        scene.open_gates()
        runs = len(twin_names(acks)) * len(ENDINGS + SEQUELS)
        wait_until(lambda: len(notes("twin has passed the gate")) >= runs, "all have run")
        wait_until(lambda: {scene.state(r.id) for r in results} <= states.READY_STATES, "ours end")
        wait_until_all_have_ended(scene)
    else:
        restart_and_wait_for_the_restore(scene, in_outage=end_all)
        time.sleep(2 * WATCHED_FOR)

    for each in acks:
        ours = Counter(notes(f"singleton {each} starts"))
        twin = Counter(notes(f"plain {each} starts"))
        # In the outage, it is chance whether a retry or the next step can be sent.
        expected = ENDINGS + SEQUELS if ends == "after it" else ENDINGS
        assert Counter(expected) <= twin <= Counter(ENDINGS + SEQUELS), each
        assert Counter(expected) <= ours <= Counter(ENDINGS + SEQUELS), each


@AT_NIGHT
def test_a_running_task_stays_with_its_worker_after_a_long_outage(new_scene):
    scene = new_scene(["keyed_order"])
    scene.running()

    scene.short_restart(in_outage=partial(time.sleep, RETURNS_AFTER + 5))
    scene.add_free_worker()
    time.sleep(RETURNS_AFTER + 15)

    task_id = scene.this["keyed_order"]
    assert (scene.one.logs() + scene.other.logs()).count(f"[{task_id}] received") == 1


@AT_NIGHT
@pytest.mark.by_version
@pytest.mark.parametrize(
    ("pool", "ended_by"), [("prefork", "a kill"), ("prefork", "Celery"), ("gevent", "Celery")]
)
def test_a_task_that_is_cut_short_in_or_after_a_restart_starts_again(new_scene, pool, ended_by):
    if pool == "gevent" and celery.VERSION < (5, 5):
        pytest.skip("this pool cannot end single runs before Celery 5.5")
    scene = new_scene(
        [],
        worker_cancel_long_running_tasks_on_connection_loss=ended_by == "Celery",
        task_default_exchange="shop",  # over a closed channel, kombu finds none of its queues
        task_default_exchange_type="topic",
    )
    scene.one = scene.start("one", "celery", pool=pool, concurrency=2)
    result = scene.shop.app.tasks["singleton restarting"].delay("success")
    (pid,) = wait_until(lambda: scene.shop.notes("twin at the gate"), "it runs")

    restart_and_wait_for_the_restore(scene)
    if ended_by == "a kill":
        os.kill(int(pid), signal.SIGKILL)

    wait_until(lambda: len(scene.shop.notes("twin at the gate")) == 2, "it starts again")
    scene.open_gates()
    wait_until(lambda: scene.state(result.id) == states.SUCCESS, "it succeeds")
    wait_until_all_have_ended(scene)
    assert scene.shop.notes("singleton restarting starts") == ["success", "success"]


@AT_NIGHT
@pytest.mark.by_version
def test_a_task_that_its_pool_process_has_not_confirmed_at_a_restart_starts_once(new_scene):
    scene = new_scene([])
    task = scene.shop.app.tasks["singleton restarting"]
    scene.one = scene.start("one", "celery", concurrency=1)
    scene.open_gates()
    task.delay("success").get(timeout=DEADLINE)
    child = int(scene.shop.notes("twin at the gate")[0])
    os.kill(child, signal.SIGSTOP)
    result = task.delay("failure")

    restart_and_wait_for_the_restore(scene)
    os.kill(child, signal.SIGCONT)

    wait_until(lambda: scene.state(result.id) == states.FAILURE, "it has run")
    wait_until_all_have_ended(scene)
    assert scene.shop.notes(f"{task.name} starts") == ["success", "failure"]


@pytest.mark.by_version
@pytest.mark.parametrize(
    ("pool", "name"),
    [
        row(IN_CI, "prefork", "singleton late"),
        row(AT_NIGHT, "threads", "plain early"),
        row(AT_NIGHT, "gevent", "singleton early"),
    ],
)
def test_a_restart_loses_no_message_that_is_on_its_way_to_the_worker(new_scene, pool, name):
    # Given a message that Redis has sent to the worker, whose BRPOP lasts long enough for that
    scene = new_scene([], broker_transport_options={"polling_interval": DEADLINE})
    scene.one = scene.start("one", "celery", pool=pool, concurrency=1)
    scene.open_gates()
    with scene.server.client() as broker:
        wait_until(lambda: "brpop" in str(broker.client_list()), "it waits for a message")
        scene.one.kill("SIGSTOP")
        result = scene.shop.app.tasks[name].delay("success")
        assert (broker.llen("celery"), broker.hlen("unacked")) == (0, 0)

    # When the worker reads it after Redis has gone down
    scene.server.kill()
    scene.one.kill("SIGCONT")
    scene.one.wait_for_log("Cannot connect")
    scene.server.restart()

    wait_until(lambda: scene.state(result.id) == states.SUCCESS, "it has run")
    assert scene.shop.notes(f"{name} starts") == ["success"]
