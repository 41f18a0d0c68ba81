"""Bursts of calls to the ``shop.py`` of a page, for ``test_recipes.py``.

Workers and callers both import this. It replaces only the functions that a page marks as "your
work", with work that leaves notes and ends when the caller says so.
"""

from __future__ import annotations

import os
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import redis
import shop
from celery import chord, current_task, group

from celery_singleton_lock import LockHeldError, lock, locks
from celery_singleton_lock.signals import lock_refused
from support import waiting
from support.asking import ask
from support.waiting import DEADLINE

#: Gives up before the test kills the caller, so that a failure says what it has waited for.
wait_until = partial(waiting.wait_until, timeout=DEADLINE * 0.75)
app = shop.app
app.conf.singleton_lock_wait_timeout = DEADLINE
notes = redis.Redis.from_url(app.conf.broker_url[:-1] + "3", decode_responses=True)


def at_once(call, arguments, callers=4):
    with ThreadPoolExecutor(callers) as pool:
        return list(pool.map(lambda args: call(*args).id, arguments))


def outcomes(ids):
    results = [app.AsyncResult(task_id) for task_id in ids]
    wait_until(lambda: all(result.ready() for result in results), "all calls have ended")
    return [result.result for result in results]


def await_workers(*names):
    for name in names:
        ask(app, name, "ping")


@lock_refused.connect
def _note_refusal(event, **_):
    notes.sadd(f"refused:{event.outcome}", event.task_id)


# --- the newest call stops the running one ---


def encode(video, quality):
    notes.rpush(f"started:{video}", quality)
    wait_until(lambda: notes.get(f"may end:{video}") == current_task.request.id, "it may end")
    return quality


def _only_the_newest_ends(video, ids):
    newest = shop.newest.get(f"render:{video}")
    notes.set(f"may end:{video}", newest)
    ended = [
        task_id for task_id, end in zip(ids, outcomes(ids), strict=True) if isinstance(end, str)
    ]
    assert ended == [newest]


def replace_in_a_burst(video, callers):
    first = shop.render_now(video, "first").id
    wait_until(lambda: notes.exists(f"started:{video}"), "the first call runs")
    later = at_once(shop.render_now, [(video, "later")] * 3 * callers, callers)
    _only_the_newest_ends(video, [first, *later])


def replace_before_any_worker_starts():
    """No worker receives the revokes, and a slow caller publishes its outdated call last."""
    publish = shop.render.apply_async

    def overtaken(*args, **options):
        shop.render.apply_async = publish
        notes.rpush("early", shop.render_now("early", "newest").id)
        return publish(*args, **options)

    locks(app).pause(shop.render.lock("early", "").key, 3 * DEADLINE)
    notes.rpush("early", shop.render_now("early", "oldest").id)
    shop.render.apply_async = overtaken
    notes.rpush("early", shop.render_now("early", "slow").id)


def only_the_newest_early_call_starts():
    wait_until(lambda: len(notes.sunion("refused:wait", "refused:skip")) == 3, "all have come")
    locks(app).resume(shop.render.lock("early", "").key)
    _only_the_newest_ends("early", notes.lrange("early", 0, -1))
    assert notes.lrange("started:early", 0, -1) == ["newest"]


def interrupt_a_shell_script():
    """The script's child has the pipe open, so the pipe ends only when that child is gone."""
    os.mkfifo("pipe")
    script = Path("convert.sh")
    script.write_text(f"(echo started; sleep {3 * DEADLINE:.0f}) > pipe & wait")
    old = shop.convert.delay(7)
    with Path("pipe").open() as pipe:
        assert pipe.readline() == "started\n"
        script.unlink()
        script.write_text("true")

        assert outcomes([shop.convert.delay(7).id]) == [None]
        assert pipe.read() == ""
    assert old.state == "REVOKED"


# --- a lock over a workflow ---


STEPS = ("fetch", "check", "store")
#: What befalls each chain, in the order in which they start.
FATES = [("succeeds", ""), *((fate, step) for fate in ("fails", "retries") for step in STEPS)]
plain_chain = getattr(shop, "steps_of", None)


def work(account, name):
    chain = current_task.request.root_id
    if name == STEPS[0] and not current_task.request.retries:
        notes.rpush("chains", chain)
    number = notes.lrange("chains", 0, -1).index(chain)
    if (number, name, shop.sync.lock_limit) == (0, STEPS[0], 2):
        # The others share the second seat, so none of them is ever the oldest holder.
        wait_until(lambda: notes.llen("chains") == len(FATES), "the others have started")
    shop.unlock(account, "an earlier chain")
    holders = [holder.task_id for holder in locks(app).holders(shop.sync.lock(account).key)]
    notes.rpush(f"steps:{chain}", name if chain in holders else "without its lock")
    if FATES[number] == ("fails", name):
        raise ValueError(name)
    if FATES[number] == ("retries", name) and not current_task.request.retries:
        raise current_task.retry(countdown=0.1)
    return name


def chains_in_a_burst(account):
    ends = outcomes(at_once(shop.sync.delay, [(account,)] * len(FATES)))

    for chain, (fate, step) in zip(notes.lrange("chains", 0, -1), FATES, strict=True):
        at = STEPS.index(step) if step else 0
        expected = {"fails": STEPS[: at + 1], "retries": STEPS[: at + 1] + STEPS[at:]}
        assert notes.lrange(f"steps:{chain}", 0, -1) == [*expected.get(fate, STEPS)], (fate, step)
    assert ends.count("store") == len(FATES) - len(STEPS)
    wait_until(lambda: shop.sync.holder(account) is None, "all seats are free")


def steps_of(account):
    a, b, c, d = (shop.step.si(account, name) for name in "abcd")
    others = {"chord": a | chord([b, c], d) | a, "group": a | group(b, c), "only": group(a, b)}
    return others[account] if account in others else plain_chain(account)


def groups_and_chords_are_refused():
    for shape in ("chord", "group", "only"):
        (error,) = outcomes([shop.sync.delay(shape).id])

        assert "only a plain chain" in str(error), shape
        assert shop.sync.holder(shape) is None


# --- two locks ---


def move_stock(source, target):
    for sku in {source, target}:
        assert notes.set(f"in use:{sku}", 1, nx=True), "two runs overlap"
        assert lock(app, "inventory", sku).holder().pid == os.getpid()
    notes.delete(f"in use:{source}", f"in use:{target}")


def opposite_moves_in_a_burst():
    pairs = ["ab", "ba", "bc", "cb", "ca", "ac", "aa"] * 3
    with lock(app, "inventory", "a"), lock(app, "inventory", "b"):
        ids = at_once(shop.start_relabel, pairs)
        wait_until(lambda: notes.sismember("refused:wait", ids[1]), "runs wait")

    assert outcomes(ids) == [None] * len(pairs)


# --- a limit to how many wait ---


def too_many_in_a_burst():
    notes.delete("refused:wait", "refused:fail")
    with shop.restock.lock("anvil"):
        ids = at_once(shop.restock.delay, [("anvil",)] * 30)
        wait_until(lambda: notes.sunion("refused:wait", "refused:fail") >= {*ids}, "all have come")
    kinds = Counter(map(type, outcomes(ids)))

    assert kinds == {int: 5, LockHeldError: 25}, kinds


shop.encode, shop.work, shop.move_stock = encode, work, move_stock
shop.steps_of = steps_of
