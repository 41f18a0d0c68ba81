"""People paste a hint in place of their value, so it must not lose a part of that value."""

from __future__ import annotations

import ast
from itertools import permutations

import pytest
from celery import Celery

from celery_singleton_lock import ConfigurationError, SingletonTask
from celery_singleton_lock.options.limits import warn_of_thousands

#: How a list of names goes wrong on its way from a file or the environment.
MISTAKES = {
    "one text": ", ".join,
    "one text without spaces": ",".join,
    "plus signs": "+".join,
    "split at commas": lambda names: ", ".join(names).split(","),
    "split at spaces": lambda names: ", ".join(names).split(),
    "a line ending": lambda names: (*names[:-1], f"{names[-1]}\r\n"),
    "a space in the first": lambda names: (f" {names[0]}", *names[1:]),
    "two in one": lambda names: (names[0], ", ".join(names[1:])),
    "a tuple as text": repr,
    "a list as text, split": lambda names: repr([*names]).split(","),
}


def buy(buyer, order_id, order, sku=None): ...


def define(**options):
    app = Celery(broker="memory://", set_as_current=False)
    app.conf.singleton_store_url = "memory://"
    return app.task(base=SingletonTask, shared=False, lazy=False, on_conflict="wait", **options)(
        buy
    )


def hint_for(option, value):
    with pytest.raises(ConfigurationError) as error:
        define(**{option: value})
    _, _, hint = str(error.value).partition(f". Use {option}=")
    return ast.literal_eval(hint) if hint else None


@pytest.mark.parametrize("option", ["lock_args", "lock_idempotency_key"])
@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_hint_has_every_name_in_its_order(option, mistake):
    for names in permutations(["buyer", "order_id", "order.item.sku", "order.id"], 3):
        assert hint_for(option, MISTAKES[mistake](names)) == names
        assert getattr(define(**{option: names}), option) == names


@pytest.mark.parametrize("field", ['order["item"]["sku"]', "order['item'].sku", "order[item][sku]"])
def test_a_subscript_is_corrected_to_a_field(field):
    assert hint_for("lock_args", ("buyer", field)) == ("buyer", "order.item.sku")


@pytest.mark.parametrize("lost", ["", " ", "user", "orders.id", "$BUYER", "order[0]", "*"])
def test_there_is_no_hint_if_a_part_is_not_understood(lost):
    assert hint_for("lock_idempotency_key", [" order_id", lost]) is None
    assert hint_for("lock_idempotency_key", [lost, " order_id"]) is None


def test_the_hint_for_one_of_several_rates_has_them_all(caplog):
    warn_of_thousands.cache_clear()

    define(lock_rate=["10/s", "5.000/d"], lock_args=(), lock_limit=1)

    (warning,) = caplog.messages
    assert warning.endswith("If you mean thousands, write ('10/s', '5000/d')")
