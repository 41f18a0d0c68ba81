"""Each row of the README's table of features works as it stands, and needs all its options."""

from __future__ import annotations

import math
import re

import pytest
from celery import Celery

from celery_singleton_lock import ConfigurationError, SingletonTask
from support.pages import ROOT

ROWS = {
    feature: eval(f"dict({options})", {"math": math})
    for feature, options in re.findall(
        r"^\| \[([^]]+)\].* \| `(.*)` \|$", (ROOT / "README.md").read_text("utf-8"), re.MULTILINE
    )
}


def with_arguments(customer_id, doc_id, environment): ...


def nightly(): ...


def bound(options, feature, name="task"):
    app = Celery(backend="cache+memory://", set_as_current=False)
    app.conf.singleton_store_url = "memory://"
    body = nightly if feature == "Workflows" else with_arguments
    return app.task(base=SingletonTask, name=name, shared=False, lazy=False, **options)(body)


def test_the_table_is_found():
    assert {"Rate limits", "Workflows"} < set(ROWS)


@pytest.mark.parametrize(
    ("feature", "option"), [(feature, option) for feature in ROWS for option in ROWS[feature]]
)
def test_without_any_of_its_options_a_row_is_refused_or_does_something_else(feature, option):
    whole = bound(ROWS[feature], feature)._singleton_options
    others = {name: value for name, value in ROWS[feature].items() if name != option}

    try:
        shorter = bound(others, feature)._singleton_options
    except (ConfigurationError, UserWarning):  # the tests turn warnings into errors
        return

    assert getattr(shorter, option) != getattr(whole, option)


@pytest.mark.parametrize("feature", ["A mutex per customer", "Rate limits"])
def test_a_row_that_speaks_of_several_tasks_gives_them_one_lock(feature):
    sync = bound(ROWS[feature], feature, "sync")
    webhook = bound(ROWS[feature], feature, "webhook")

    assert sync.lock(17, "a", "b").key == webhook.lock(17, "c", "d").key
