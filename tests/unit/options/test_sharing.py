"""Tasks that share a ``lock_name`` have to agree on their arguments, headers and rate."""

from __future__ import annotations

import math
from contextlib import nullcontext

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


def sync(account): ...


def renamed(customer): ...


def webhook(account, payload): ...


def swapped(payload, account): ...


def nightly(): ...


def open_ended(account, *more, **options): ...


#: A task's function, and its options. Every argument of its call is 17.
SHAPES = {
    "no lock_args": (sync, {}),
    "another name": (renamed, {}),
    "a further parameter": (webhook, {}),
    "another order": (swapped, {}),
    "optional further arguments": (open_ended, {}),
    "no parameters": (nightly, {}),
    "one name": (webhook, {"lock_args": "account"}),
    "one other name": (renamed, {"lock_args": "customer"}),
    "two names": (webhook, {"lock_args": ("account", "payload")}),
    "no names": (sync, {"lock_args": ()}),
    "an idempotency key": (webhook, {"lock_idempotency_key": "account"}),
}


def define_shape(app, name, function, options):
    fixed = {"base": SingletonTask, "name": name, "shared": False, "lazy": False}
    return app.task(**fixed, lock_name="account", on_conflict="wait", **options)(function)


def key_when_alone(function, options):
    with Celery(set_as_current=False, changes={"singleton_store_url": "memory://"}) as app:
        task = define_shape(app, "alone", function, options)
        return task.lock(*[17] * function.__code__.co_argcount).key


@pytest.mark.parametrize("second", SHAPES)
@pytest.mark.parametrize("first", SHAPES)
def test_a_task_is_refused_just_if_it_cannot_have_the_lock_of_the_other(app, first, second):
    have_one_key = key_when_alone(*SHAPES[first]) == key_when_alone(*SHAPES[second])
    refused = pytest.raises(
        ConfigurationError, match=r"read and write share .*Give each .*lock_args"
    )
    define_shape(app, "read", *SHAPES[first])

    with nullcontext() if have_one_key else refused:
        define_shape(app, "write", *SHAPES[second])


def test_a_callable_goes_with_any_lock_args_but_not_with_none(app):
    define_shape(app, "read", sync, {"lock_args": lambda account: (account, "eu")})
    define_shape(app, "write", webhook, {"lock_args": ("account", "payload")})

    with pytest.raises(ConfigurationError, match=r"callable returns, .* on \(account\) without"):
        define_shape(app, "check", sync, {})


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
