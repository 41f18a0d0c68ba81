"""A shell has no types, but a word names one lock, whichever way the callers spell that id."""

from __future__ import annotations

import json
from uuid import UUID

import pytest

from celery_singleton_lock import SingletonTask, locks
from celery_singleton_lock.testing import held

TEXTS = ["42", "007", "-1", "1234e5678901", "+15555550100", "1.10", "2026_05", "2026-05-01"]
VALUES = [*TEXTS, 42, 1.5, UUID(int=7), str(UUID(int=7))]


def by_account(account): ...


def by_account_and_page(account, page): ...


@pytest.fixture
def define(app):
    options = {"base": SingletonTask, "name": "sync", "shared": False, "lock_limit": 2}
    return lambda body, **more: app.task(**options | more, on_conflict="wait")(body)


@pytest.fixture
def key_for(singleton_says, app):
    def key_for(command, *words):
        if command == "limit":
            code, said = singleton_says("limit", "--for", "1h", "--", "sync", *words, "5")
            assert code == 0, said
            (key,) = (
                each.key for each in locks(app) if locks(app).limits([each.key])[0].limit_override
            )
            return key
        options = ["--yes"] if command == "discard" else []
        _, said = singleton_says(command, "--json", *options, "--", "sync", *words, quiet=True)
        return json.loads(said)["key"]

    return key_for


@pytest.mark.parametrize("command", ["holder", "discard", "limit"])
@pytest.mark.parametrize("form", ["{}", "account={}"])
@pytest.mark.parametrize("value", VALUES, ids=repr)
def test_a_word_names_its_lock(define, key_for, command, form, value):
    sync = define(by_account_and_page, lock_args="account")

    with held(sync.lock(value, 0), seats=1):
        assert key_for(command, form.format(value)) == sync.lock(value, 0).key


@pytest.mark.parametrize(("word", "busy"), [("007", 7), ("1.5", "1.5"), ("true", "true")])
def test_a_word_never_means_another_lock_because_that_is_in_use(define, key_for, word, busy):
    sync = define(by_account)
    while_idle = key_for("discard", word)

    with held(sync.lock(busy)):
        assert key_for("discard", word) == while_idle != sync.lock(busy).key


def test_an_idle_lock_gets_its_override_whichever_way_it_is_called(define, key_for):
    sync = define(by_account)

    assert key_for("limit", "42") == sync.lock("42").key == sync.lock(42).key


def by_order(order): ...


def by_shop_and_order(shop, order, note): ...


def by_order_and_more(order, **more): ...


ORDER = {"sku": "42", "item": {"id": 7}, "note": "not in the key"}


@pytest.mark.parametrize("command", ["holder", "discard", "limit"])
@pytest.mark.parametrize(
    ("body", "lock_args", "words"),
    [
        (by_order, "order.sku", ["42"]),
        (by_order, "order.sku", ["order.sku=42"]),
        (by_order, "order.sku", [json.dumps(ORDER)]),
        (by_order, "order.sku", ['order={"sku": "42"}']),
        (by_order, "order.item", ['order.item={"id": 7}']),
        (by_order, ("order.sku", "order.item.id"), ["42", "7"]),
        (by_order, ("order.sku", "order.item.id"), ["order.item.id=7", "order.sku=42"]),
        (by_shop_and_order, ("order.sku", "shop"), ["42", "acme"]),
        (by_shop_and_order, ("order.sku", "shop"), ["acme", "order.sku=42"]),
        (by_shop_and_order, ("order.sku", "shop"), ["acme", json.dumps(ORDER)]),
        (by_order_and_more, "order.sku", ["42"]),
        (by_order_and_more, "order.sku", ["order.sku=42"]),
    ],
)
def test_a_command_takes_the_values_of_fields(define, key_for, command, body, lock_args, words):
    sync = define(body, lock_args=lock_args)
    call = ("acme", ORDER, "") if body is by_shop_and_order else (ORDER,)

    with held(sync.lock(*call), seats=1):
        assert key_for(command, *words) == sync.lock(*call).key


def test_a_command_takes_the_fields_of_an_idempotency_key(define, key_for):
    sync = define(by_order, lock_idempotency_key=("order.sku", "order.item.id"), lock_limit=1)

    with held(sync.lock(ORDER)):
        assert key_for("holder", "42", "7") == sync.lock(ORDER).key


def test_a_pasted_call_may_name_fields(define, singleton_says):
    sync = define(by_shop_and_order, lock_args=("shop", "order.sku", "order.item.id"))

    with held(sync.lock("acme", ORDER, "")):
        code, said = singleton_says("holder", "sync(order.item.id=7, shop='acme', order.sku='42')")

    assert (code, sync.lock("acme", ORDER, "").key in said) == (0, True)


def test_the_hint_for_one_of_several_rates_fits_its_flag(define, singleton_says, caplog):
    define(by_account, lock_args=(), lock_rate="1/s")

    singleton_says("limit", "sync", "--rate", "10/s", "--rate", "7.000/d", "--for", "1h")

    assert [line.partition(", write ")[2] for line in caplog.messages if "dot" in line] == [
        "'7000/d'"
    ]


@pytest.mark.parametrize("words", [("sync", "order.skus=42"), ("sync(order.skus=a b)",)])
def test_a_misspelt_field_changes_no_limit(app, define, singleton_says, words):
    define(by_order, lock_args="order.sku")

    code, said = singleton_says("limit", *words, "5", "--for", "1h")

    assert (code, list(locks(app))) == (2, [])
    assert "sync takes order, order.sku, not order.skus" in said


def test_a_hint_for_named_arguments_keeps_their_names(define, singleton_says):
    def by_page(account, page=0): ...

    sync = define(by_page)

    with held(sync.lock(7, 1)):
        _, said = singleton_says("holder", "sync", '{"page": 1, "account": 7}')

    assert "Did you mean page=1, account=7?" in said


def test_the_hint_for_the_rate_of_one_lock_has_all_its_arguments(define, singleton_says):
    define(by_shop_and_order, lock_args=("shop", "order.sku"), lock_rate="1/s")

    _, said = singleton_says("limit", "sync", "7", "--rate", "5/s", "--for", "1h")

    assert "pass shop=7 order.sku=VALUE" in said
