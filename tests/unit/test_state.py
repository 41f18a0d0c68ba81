"""The state that modules keep on Celery's objects."""

from types import SimpleNamespace

import pytest
from celery import Celery

from celery_singleton_lock.celery_glue import state
from celery_singleton_lock.celery_glue.state import StateKey, share_state_with_twins

NAMES = StateKey(list)


def new_app(name="shop", **settings):
    return Celery(name, set_as_current=False, changes=settings)


def test_each_key_has_one_value_for_each_owner():
    owner = SimpleNamespace()

    NAMES.get(owner).append("anvil")

    assert NAMES.get(owner) == ["anvil"]
    assert NAMES.get(SimpleNamespace()) == []
    assert StateKey(list).get(owner) == []


def test_a_replaced_value_is_back_after_an_error():
    owner = SimpleNamespace()
    NAMES.set(owner, ["anvil"])

    with pytest.raises(OSError, match="rope"), NAMES.replaced(owner, ["rope"]):
        raise OSError(NAMES.get(owner))

    assert NAMES.get(owner) == ["anvil"]


def test_in_a_spawned_process_only_an_app_with_the_same_name_and_store_is_a_twin(monkeypatch):
    monkeypatch.setattr(state, "_spawned_apps", [])
    app = new_app()
    share_state_with_twins(app)

    NAMES.set(app, ["anvil"])

    assert NAMES.get(new_app()) == ["anvil"]
    assert NAMES.get(new_app("billing")) == []
    assert NAMES.get(new_app(singleton_key_prefix="other:")) == []
    assert NAMES.get(SimpleNamespace()) == []
