"""A caller derives no lock key that it does not need, and still refuses a call that has none."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
from celery import Celery

from celery_singleton_lock import KeyDerivationError, SingletonTask
from celery_singleton_lock.options.lock_options import LockOptions


@pytest.fixture
def app():
    app = Celery("caller", broker="memory://", set_as_current=False)
    app.send_task = Mock()
    return app


def task_of(app, **options):
    @app.task(base=SingletonTask, shared=False, **options)
    def buy(order_id, **more): ...

    return buy


def test_a_plain_call_gets_a_message_id_and_no_lock_key(app, monkeypatch):
    buy = task_of(app)
    monkeypatch.setattr(LockOptions, "key", Mock(side_effect=AssertionError))

    buy.delay(7, sku="anvil")
    buy.apply_async((7,), message_id="mine")

    made, given = (call.kwargs["message_id"] for call in app.send_task.call_args_list)
    assert (len(made), given) == (32, "mine")


@pytest.mark.parametrize("value", [object(), [object()], 10**5000], ids=["object", "list", "long"])
@pytest.mark.parametrize("is_keyword", [False, True])
def test_a_call_without_a_key_is_not_published(app, value, is_keyword):
    call = ((7,), {"sku": value}) if is_keyword else ((value,), {})

    with pytest.raises(KeyDerivationError):
        task_of(app).apply_async(*call)

    app.send_task.assert_not_called()


def test_plain_arguments_are_still_given_to_lock_args(app):
    with pytest.raises(KeyDerivationError):
        task_of(app, lock_args=lambda order_id, **_: object(), on_conflict="skip").delay(7)


def test_keywords_that_json_takes_for_a_typed_value_are_refused(app):
    with pytest.raises(KeyDerivationError):
        task_of(app).delay(7, __type__="x", __value__=1)


def test_an_option_named_task_is_passed_on_like_any_other(app):
    task_of(app).apply_async(([7],), task="of another library")

    assert app.send_task.call_args.kwargs["task"] == "of another library"
