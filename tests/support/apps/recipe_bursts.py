"""Bursts of calls to the ``shop.py`` of a page, for ``test_recipes.py``.

Workers and callers both import this. It replaces only the functions that a page marks as "your
work", with work that leaves notes and ends when the caller says so.
"""

from __future__ import annotations

import os
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import redis
import shop
from celery import current_task

import waiting
from asking import ask
from celery_singleton_lock import LockHeldError, lock, locks
from celery_singleton_lock.signals import lock_refused
from waiting import DEADLINE

#: Gives up before the test kills the caller, so that a failure says what it has waited for.
wait_until = partial(waiting.wait_until, timeout=DEADLINE * 0.75)
app = shop.app
app.conf.singleton_lock_wait_timeout = DEADLINE
notes = redis.Redis.from_url(app.conf.broker_url[:-1] + "3", decode_responses=True)


def at_once(call, arguments, callers=4):
    with ThreadPoolExecutor(callers) as pool:
        return list(pool.map(lambda args: call(*args).id, arguments))


def outcomes(ids):
    results = [app.AsyncResult(each) for each in ids]
    wait_until(lambda: all(each.ready() for each in results), "all calls have ended")
    return [each.result for each in results]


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
    ended = [each for each, end in zip(ids, outcomes(ids), strict=True) if isinstance(end, str)]
    assert ended == [newest]


def replace_in_a_burst(video, callers):
    first = shop.render_now(video, "first").id
    wait_until(lambda: notes.exists(f"started:{video}"), "the first call runs")
    later = at_once(shop.render_now, [(video, "later")] * 3 * callers, callers)
    _only_the_newest_ends(video, [first, *later])


def replace_before_any_worker_starts():
    """No worker hears the revokes, and a slow caller publishes its outdated call last."""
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


# --- a lock over a workflow ---


def work(account, name):
    chain = current_task.request.root_id
    shop.unlock(account, "an earlier chain")
    holder = shop.sync.holder(account)
    count = notes.rpush(f"steps:{account}", f"{name} {chain} {holder and holder.task_id}")
    if count in (3, 5):  # the first step of the second chain, and the last step of the third
        raise ValueError(name)
    return name


def chains_in_a_burst(account):
    ends = outcomes(at_once(shop.sync.delay, [(account,)] * 8))
    names, chains, holders = zip(
        *map(str.split, notes.lrange(f"steps:{account}", 0, -1)), strict=True
    )

    assert holders == chains
    assert names == ("fetch", "store", "fetch", *("fetch", "store") * 6)
    assert ends.count("store") == 6
    wait_until(lambda: shop.sync.holder(account) is None, "the lock is free")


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
