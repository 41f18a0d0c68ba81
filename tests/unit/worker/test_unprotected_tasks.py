"""Set-ups in which a lock would silently protect too little or too much get one warning."""

from __future__ import annotations

import re
from types import SimpleNamespace
from typing import Annotated

import pytest
from celery import Celery
from pydantic import BaseModel, Field, PlainSerializer, RootModel, create_model, field_serializer
from pydantic.dataclasses import dataclass

from celery_singleton_lock import SingletonTask, locks
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.worker.startup_warnings import warnings_on_tasks


def new_app(**settings):
    usual = {"broker_url": "memory://", "singleton_store_url": "redis://locks"}
    return Celery("shop", set_as_current=False, changes=usual | settings)


def ingest(doc): ...


def define(app, body=ingest, **options):
    return app.task(base=SingletonTask, name="ingest", shared=False, lazy=False, **options)(body)


def said(app):
    return list(warnings_on_tasks(SimpleNamespace(app=app, pool_cls="prefork", time_limit=60)))


# --- Celery's global_keyprefix ---

IN_RESULTS = {"singleton_store_url": None, "result_backend": "redis://results"}


def prefixes(broker=None, results=None):
    return {
        "broker_transport_options": {"global_keyprefix": broker},
        "result_backend_transport_options": {"global_keyprefix": results},
    }


@pytest.mark.parametrize(
    "settings",
    [
        prefixes("staging:", "staging:"),
        prefixes(broker="staging:"),
        prefixes(broker="{staging}"),
        prefixes(results="staging"),
        prefixes(broker="staging:") | IN_RESULTS,
        prefixes("staging:", "shop:") | IN_RESULTS,
    ],
)
def test_a_prefix_that_the_locks_lack_gets_a_warning_with_two_remedies(settings):
    app = new_app(**settings)
    define(app)

    (line,) = said(app)

    apart, as_today = re.findall(r"(?:=|set it to) '(.*?)'", line)
    assert "staging" in locks(new_app(**settings, singleton_key_prefix=apart)).key_prefix
    assert locks(new_app(**settings, singleton_key_prefix=as_today)).key_prefix == (
        locks(app).key_prefix
    )


@pytest.mark.parametrize(
    "settings",
    [
        prefixes(),
        prefixes("staging:", "staging:") | IN_RESULTS,
        prefixes("staging:", "staging") | IN_RESULTS,
        prefixes(results="staging") | IN_RESULTS,
        prefixes(broker="staging:") | {"singleton_key_prefix": "singleton:"},
        prefixes(broker="staging:") | {"singleton_store_url": "memory://"},
        prefixes(broker="staging:") | {"singleton_enabled": False},
    ],
)
def test_no_other_prefix_does(settings):
    app = new_app(**settings)
    define(app)

    assert said(app) == []


# --- sets in pydantic models ---


class Document(BaseModel):
    tags: set[str]


class Sorted(Document):
    @field_serializer("tags")
    def sort(self, tags):
        return sorted(tags)


class Deferred(Document, defer_build=True):
    pass


class Unbuildable(BaseModel, defer_build=True):
    app: Celery


@dataclass
class Labels:
    tags: frozenset[str]


def model(annotation, default=...):
    return create_model("Model", default=(int, 0), tags=(annotation, default))


@pytest.mark.parametrize(
    ("annotation", "field"),
    [
        (Document, "tags"),
        ("Document", "tags"),
        (Document | None, "tags"),
        (Labels, "tags"),
        (RootModel[set[str]], "root"),
        (model(frozenset), "tags"),
        (Deferred, "tags"),
        (model(set[str] | int | None), "tags"),
        (model(dict[str, list[set[str]]]), "tags"),
        (create_model("Batch", first=(Document, ...), others=(list[Document], ...)), "tags"),
        (Sorted, None),
        (model(set[int]), None),
        (model("Undefined"), None),
        (model(Annotated[set[str], PlainSerializer(sorted)]), None),
        (model(set[str], Field(exclude=True)), None),
        (model(dict, {"type": "set"}), None),
        (model(dict, Field(examples=[{"type": "set"}])), None),
        (BaseModel | dict, None),
        (BaseModel | Document, "tags"),
        (model(BaseModel), None),
        (Unbuildable | Document, "tags"),
        (model(list[str]), None),
        (set[str], None),  # we sort that ourselves
        ("Unknown", None),
    ],
)
def test_a_model_with_an_unsorted_set_gets_a_warning(annotation, field, caplog):
    def body(doc): ...

    body.__annotations__["doc"] = annotation
    app = new_app()
    define(app, body)

    assert re.findall(r"between processes: (.*?)\. ", str(said(app))) == ([field] if field else [])
    assert "failed with" not in caplog.text


@pytest.mark.parametrize(
    ("options", "is_compared"),
    [
        ({}, True),
        ({"lock_args": "doc"}, True),
        ({"lock_idempotency_key": "doc"}, True),
        ({"lock_args": "key", "lock_duplicate_window": 60}, True),
        ({"lock_args": "key", "lock_scope": "one_in_total"}, True),
        ({"lock_args": "key", "on_conflict": "join"}, True),
        ({"lock_args": "key"}, False),
        ({"lock_args": lambda key, doc: key}, False),
        ({"lock_args": "key", "lock_scope": "one_in_total", "on_conflict": "skip"}, False),
        ({"lock_idempotency_key": "key"}, False),
    ],
)
def test_but_only_if_calls_are_compared_by_it(options, is_compared):
    def body(key: str, doc: Document): ...

    app = new_app(result_backend="cache+memory://")
    define(app, body, **{"on_conflict": "wait"} | options)

    assert len(said(app)) == is_compared


def test_the_remedy_gives_equal_models_one_key():
    remedied = model(Annotated[set[int], PlainSerializer(lambda s: sorted(s, key=str))])
    ingest = define(new_app())

    def keys(kind):  # 0 and 8 collide in a small set, so they stay in the order of their insertion
        calls = (kind(tags=tags).model_dump(mode="json") for tags in ([0, 8], [8, 0]))
        return {ingest.lock(call).key for call in calls}

    assert (len(keys(model(set[int]))), len(keys(remedied))) == (2, 1)


# --- rpc:// ---


@pytest.mark.parametrize("scope", ["one_in_total", "one_queued_one_running"])
@pytest.mark.parametrize("is_ignored", [False, True])
def test_duplicates_that_are_sent_because_of_rpc_get_one_warning(caplog, scope, is_ignored):
    app = new_app(result_backend="rpc://", singleton_store_url="memory://")
    AppLocks.of(app).store.is_shared_between_processes = True
    ingest = define(app, lock_scope=scope, ignore_result=is_ignored)

    ids = {ingest.delay(7).id for _ in range(3)}

    assert len(ids) == (1 if is_ignored else 3)
    assert caplog.text.count("Set ignore_result=True") == (not is_ignored)
