"""What is private of Celery and kombu: one place has it, and this names what a release changes."""

from __future__ import annotations

import importlib
import inspect

import celery
import pytest

from celery_singleton_lock.internals import PRIVATE, SINCE

#: kombu's module for SQS imports boto3.
ON_SQS = [pytest.mark.nightly(part="sqs"), pytest.mark.by_version]


@pytest.mark.parametrize(
    ("where", "name"),
    [
        pytest.param(where, name, marks=ON_SQS if ".SQS" in where else ())
        for where, names in PRIVATE.items()
        for name in names
    ],
)
def test_the_installed_dependencies_have_the_private_names_that_we_use(where, name):
    if celery.VERSION[:2] < SINCE.get(name, (0, 0)):
        pytest.skip(f"Celery {celery.__version__} does not have {name}, and we do without")
    module, _, owner = where.partition(":")
    if module.endswith(".SQS"):
        pytest.importorskip("boto3", reason="Only the dependency group sqs has boto3")
    found = importlib.import_module(module)
    source = inspect.getsource(getattr(found, owner) if owner else found)

    assert name in source, f"{where} has no {name} any more: see celery_singleton_lock/internals.py"
