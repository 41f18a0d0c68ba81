"""Tasks that share a ``lock_name`` have to agree on their headers and their rate."""

from __future__ import annotations

import math

import pytest
from celery import Celery

from celery_singleton_lock import ConfigurationError, SingletonTask, lock


def by_plan(account):
    return "2/m"


def by_region(account):
    return "2/m"


@pytest.fixture
def app():
    with Celery(set_as_current=False, changes={"singleton_store_url": "memory://"}) as app:
        yield app


def define(app, name, **options):
    def call(account): ...

    usual = {"lock_name": "api", "lock_args": (), "lock_limit": 5, "on_conflict": "wait"}
    fixed = {"base": SingletonTask, "name": name, "shared": False, "lazy": False}
    return app.task(**fixed | usual | options)(call)


DISAGREEING = [
    ("lock_headers", "tenant", None),
    ("lock_headers", "tenant", "region"),
    ("lock_headers", "tenant", ("tenant", "region")),
    ("lock_rate", "2/m", "3/m"),
    ("lock_rate", "60/m", "1/s"),
    ("lock_rate", "2/m", ("2/m", "1/s")),
    ("lock_rate", "2/m", by_plan),
    ("lock_rate", by_region, by_plan),
]


@pytest.mark.parametrize(
    ("option", "one", "other"), [*DISAGREEING, *((name, b, a) for name, a, b in DISAGREEING)]
)
def test_a_task_that_disagrees_is_refused_and_stays_refused(app, option, one, other):
    define(app, "read", **{option: one})
    if option == "lock_rate":
        define(app, "has no rate")

    with pytest.raises(ConfigurationError, match=f"read and write share .*different .*{option}"):
        define(app, "write", **{option: other})
    with pytest.raises(ConfigurationError, match="read and write share"):
        app.tasks["write"].delay("acme")
    define(app, "elsewhere", lock_name="other", **{option: other})


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ({"lock_headers": "a, b"}, {"lock_headers": ["b", "a"]}),
        ({"lock_headers": ()}, {}),
        ({"lock_rate": "2/m"}, {"lock_rate": "2/60s", "lock_limit": math.inf}),
        ({"lock_rate": ("2/m", "1/s")}, {"lock_rate": ["1/s", "2/m"]}),
        ({"lock_rate": by_plan}, {"lock_rate": by_plan}),
        ({"lock_rate": "2/m"}, {"lock_limit": 1}),
        ({}, {"lock_rate": by_plan}),
    ],
)
def test_tasks_that_agree_share_their_lock(app, one, other):
    assert define(app, "read", **one).lock_name == define(app, "write", **other).lock_name


def test_the_setting_and_a_borrowed_task_name_count_too(app):
    app.conf.singleton_lock_headers = "tenant"
    define(app, "read", lock_name=None)

    with pytest.raises(ConfigurationError, match="different lock_headers"):
        define(app, "write", lock_name="read", lock_headers=())


def test_a_task_that_is_defined_again_may_change(app):
    assert lock(app, "api").key
    define(app, "read", lock_rate="2/m", lock_headers="region")
    app.tasks.unregister("read")

    task = define(app, "read", lock_rate="3/m", lock_headers="tenant")

    acme = {"tenant": "acme"}
    assert lock(app, "api", headers=acme).key == task.lock(1).with_headers(acme).key
