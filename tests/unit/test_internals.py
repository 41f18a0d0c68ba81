"""The table of names that we need of Celery: it is complete, and a worker notices each loss."""

from __future__ import annotations

import ast
import inspect
import re
import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from pkgutil import resolve_name
from types import CodeType, SimpleNamespace
from unittest import mock

import pytest
from celery import Celery, Task
from celery.concurrency import prefork, solo
from celery.exceptions import CeleryCommandException
from celery.worker import state
from celery.worker.consumer import Consumer
from celery.worker.request import Request
from packaging.version import Version

from celery_singleton_lock import SingletonTask
from celery_singleton_lock.celery_glue.required_names import (
    CONSUMER,
    REQUEST,
    TABLE,
    TASK,
    TESTED,
    missing,
)
from celery_singleton_lock.features.workflow.request import StepRequest
from celery_singleton_lock.worker.base_request import BaseRequest
from celery_singleton_lock.worker.reporting import ReportingRequest
from celery_singleton_lock.worker.request import SingletonRequest
from celery_singleton_lock.worker.worker_check import StoreCheck
from support.pages import ROOT

pytestmark = [pytest.mark.lengthy, pytest.mark.by_version]

#: kombu's module for SQS imports boto3.
ON_SQS = [pytest.mark.nightly(part="sqs"), pytest.mark.by_version]
ROWS = [
    pytest.param(when, row, name, id=f"{when}-{name}", marks=ON_SQS if ".SQS" in row.owner else ())
    for when, rows in TABLE.items()
    for row in rows
    for name in row.names.split()
]
NAMES = {row.values[2] for row in ROWS}
NODES = [
    (path.name, node)
    for path in (ROOT / "celery_singleton_lock").rglob("*.py")
    for node in ast.walk(ast.parse(path.read_text("utf-8")))
]


def renamed(code, name):
    """The compiled code that a release would have in which the name is another one."""

    def change(value):
        if isinstance(value, CodeType):
            return renamed(value, name)
        if isinstance(value, tuple):
            return tuple(map(change, value))
        return f"new_{name}" if isinstance(value, str) and value == name else value

    return code.replace(co_names=change(code.co_names), co_consts=change(code.co_consts))


def remove(monkeypatch, path, name):
    """Delete a name from its owner and its bases. Where they assign it to instances, rename it."""
    owner = resolve_name(path)
    for base in getattr(owner, "__mro__", [owner]):
        if name in vars(base):
            monkeypatch.delattr(base, name)
        members = vars(base).values() if inspect.isclass(base) else [base]
        for function in map(inspect.unwrap, filter(inspect.isfunction, members)):
            monkeypatch.setattr(function, "__code__", renamed(function.__code__, name))


@pytest.fixture
def mocked_google():
    """Lets kombu import its transport for Pub/Sub, whose libraries the tests do not install."""
    source = Path(find_spec("kombu.transport.gcpubsub").origin).read_text("utf-8")
    modules = re.findall(r"^from (google\S*) import", source, re.MULTILINE)
    with mock.patch.dict(sys.modules, dict.fromkeys(["google", *modules], mock.MagicMock())):
        yield
    del resolve_name("kombu.transport").gcpubsub


@pytest.mark.parametrize(("when", "row", "name"), ROWS)
def test_each_name_is_installed_and_the_check_names_it_once_it_is_deleted(request, when, row, name):
    library = import_module(row.owner.partition(".")[0])
    if not row.since <= Version(library.__version__).release < row.until:
        assert row._replace(names=name) not in missing(when)
        return
    if when == "sqs" and ".SQS" in row.owner:
        pytest.importorskip("boto3", reason="Only the dependency group sqs has boto3")
    if when == "gcpubsub":
        request.getfixturevalue("mocked_google")
    assert row._replace(names=name) not in missing(when)

    with pytest.MonkeyPatch.context() as monkeypatch:  # undone before any fixture needs Celery
        remove(monkeypatch, row.owner, name)
        found = missing(when)

    assert row._replace(names=name) in found


def test_a_name_whose_module_or_class_is_gone_is_missing_too(monkeypatch):
    monkeypatch.delattr("celery.worker.request.Request")
    monkeypatch.setitem(sys.modules, "billiard.pool", None)

    assert {"_apply_result", "index"} <= {row.names for row in missing("prefork")}


# --- the table is complete ---


def test_the_table_has_each_private_name_that_the_internals_module_uses():
    words = {
        getattr(node, "attr", None) or getattr(node, "value", None)
        for module, node in NODES
        if module == "internals.py" and isinstance(node, (ast.Attribute, ast.Constant))
    }
    private = {word for word in map(str, words) if word[:1] == "_" and word[-1] != "_"}

    assert private - NAMES == {"_getframe", "_celery_singleton_lock_pytest"}  # Python's, and ours


@pytest.mark.parametrize(
    ("ours", "theirs", "documented"),
    [
        (
            SingletonTask,
            Task,
            {"apply", "apply_async", "retry", "replace", "update_state", "AsyncResult", "Request"},
        ),
        (SingletonRequest, Request, set()),
        (BaseRequest, Request, set()),
        (ReportingRequest, Request, set()),
        (StepRequest, Request, set()),
    ],
)
def test_the_table_has_each_method_that_we_override(ours, theirs, documented):
    overridden = {name for name in vars(ours) if hasattr(theirs, name) and name[-1] != "_"}

    assert overridden - NAMES - documented == set()


def test_the_table_has_all_that_we_use_or_replace_of_celerys_consumer_and_its_state():
    known = {*vars(Consumer), *Consumer.__init__.__code__.co_names, *vars(state)}
    used = {
        node.attr
        for _, node in NODES
        if isinstance(node, ast.Attribute)
        if ast.unparse(node.value).endswith(("consumer", "consumer)", "state"))
        if node.attr in known
    }
    documented = {"app", "blueprint", "connection", "hostname", "hub", "pool", "timer"}

    assert "apply_eta_task" in used
    assert used - NAMES - documented == set()


def test_the_table_has_each_name_that_we_import_from_a_module_for_internal_use():
    internal = ("celery.utils", "celery.worker.", "celery.app.", "celery.platforms", "kombu.utils")
    imported = {
        alias.name
        for _, node in NODES
        if isinstance(node, ast.ImportFrom) and not node.level
        if node.module.startswith((*internal, "billiard.", "amqp."))
        if not node.module.endswith(".exceptions")
        for alias in node.names
    }

    assert imported - NAMES == {"Request", "Signal", "inspect_command", "json"}  # documented


def test_the_versions_in_the_message_are_those_of_the_manual():
    oldest, newest = TESTED["celery"]
    page = (ROOT / "docs" / "tutorial" / "install.md").read_text("utf-8")

    assert f"| Celery | {oldest} to {newest.rpartition('.')[0]} |" in page


# --- a starting worker ---


@pytest.fixture
def start(monkeypatch, caplog):
    """Checks a worker that lacks a name. Returns "refuses", "warns" or "starts"."""

    def start(path, name, broker="redis://", pool=prefork, scope=None, method="fork", **settings):
        app = Celery("shop", broker=broker, set_as_current=False, changes=settings)

        @app.task(base=SingletonTask, lock_scope=scope, shared=False)
        def report(): ...

        app.finalize()
        with monkeypatch.context() as patch:
            patch.setattr("billiard.get_start_method", lambda: method)
            remove(patch, path, name)
            try:
                StoreCheck(SimpleNamespace(app=app, pool_cls=pool.TaskPool))
            except CeleryCommandException as error:
                return "refuses" if f"has no {name} in " in str(error) else error
        return {0: "starts", 1: "warns"}[caplog.text.count(f"has no {name} in ")]

    return start


@pytest.mark.parametrize(
    ("path", "name", "setup", "expected"),
    [
        (CONSUMER, "apply_eta_task", {}, "refuses"),
        (CONSUMER, "apply_eta_task", {"singleton_enabled": False}, "refuses"),
        (CONSUMER, "loop", {}, "refuses"),
        (CONSUMER, "loop", {"singleton_enabled": False}, "starts"),
        (REQUEST, "_announce_revoked", {}, "warns"),  # although our subclass has it
        (REQUEST, "_apply_result", {}, "refuses"),
        (REQUEST, "_apply_result", {"pool": solo}, "starts"),
        (REQUEST, "send_event", {}, "warns"),
        (REQUEST, "send_event", {"pool": solo}, "refuses"),
        (TASK, "__trace__", {"scope": "workflow"}, "starts"),
        (TASK, "__trace__", {"scope": "workflow", "method": "spawn"}, "refuses"),  # as on macOS
        (TASK, "__trace__", {"scope": "one_in_total"}, "warns"),
        (CONSUMER, "_schedule_bucket_request", {}, "starts"),
        (CONSUMER, "_schedule_bucket_request", {"scope": "one_in_total"}, "warns"),
        (REQUEST, "errbacks", {}, "starts"),
        (REQUEST, "errbacks", {"scope": "workflow"}, "refuses"),
        ("kombu.transport.base:Transport", "driver_type", {}, "refuses"),
        ("kombu.transport.redis:Channel", "unacked_index_key", {}, "refuses"),
        ("kombu.transport.redis:Channel", "unacked_index_key", {"broker": "amqp://"}, "starts"),
        ("kombu:Consumer", "_basic_consume", {}, "starts"),
        ("kombu:Consumer", "_basic_consume", {"broker": "amqp://"}, "refuses"),
        ("kombu.transport.virtual:Channel", "_put", {}, "starts"),
        ("kombu.transport.virtual:Channel", "_put", {"broker": "filesystem://"}, "refuses"),
    ],
)
def test_a_worker_minds_only_the_names_that_it_needs(start, path, name, setup, expected):
    assert start(path, name, **setup) == expected


def test_a_worker_on_redis_does_not_import_the_module_for_sqs(start, monkeypatch):
    monkeypatch.delitem(sys.modules, "kombu.transport.SQS", raising=False)

    assert start(REQUEST, "nothing") == "starts"
    assert "kombu.transport.SQS" not in sys.modules


def test_a_name_that_leads_to_the_lock_store_is_reported_when_the_worker_needs_it(monkeypatch):
    settings = {"result_backend_transport_options": {"master_name": "primary"}}
    app = Celery("shop", backend="sentinel://127.0.0.1:1", set_as_current=False, changes=settings)
    worker = SimpleNamespace(app=app, pool_cls=solo.TaskPool)
    remove(monkeypatch, "celery.backends.redis:SentinelBackend", "_get_pool")

    with pytest.raises(CeleryCommandException, match="has no _get_pool"):
        StoreCheck(worker).create(worker)


def test_djangos_check_and_a_worker_warn_if_the_tasks_cannot_be_imported_safely(start, monkeypatch):
    apps = pytest.importorskip("celery_singleton_lock.apps")
    fixup = "celery.fixups.django:DjangoWorkerFixup"
    assert start(fixup, "validate_models") == "warns"

    monkeypatch.setattr(apps, "current_app", SimpleNamespace(main="shop"))
    remove(monkeypatch, fixup, "validate_models")

    assert [found.id for found in apps.check_options()] == ["celery_singleton_lock.W002"]
