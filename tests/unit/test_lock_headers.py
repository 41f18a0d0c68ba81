"""``lock_headers``: equal calls of different tenants do not share a lock, wherever they meet."""

from __future__ import annotations

import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import Context, ContextVar
from functools import partial
from uuid import UUID, uuid4

import pytest
from celery import Celery, Task
from celery.app.trace import build_tracer
from celery.signals import before_task_publish

from celery_singleton_lock import ConfigurationError, KeyDerivationError, SingletonTask, lock
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.features.rerun import key_in_main_process
from celery_singleton_lock.features.workflow.header import HEADER as STEP
from celery_singleton_lock.features.workflow.publishing import watch_publishes_last
from celery_singleton_lock.features.workflow.request import StepRequest
from celery_singleton_lock.messages.headers import (
    AFTER,
    CALLERS_KEY,
    GENERATION,
    PINNED_KEY,
    RESERVED,
)
from support.unit.another_run import another_holds
from support.unit.messages import Hands
from support.worker.operator_commands import run_command

#: Each way to lock. Without a conflict in the worker, all of them run the call.
WAYS = {
    **{name: {"on_conflict": name} for name in ("skip", "fail", "wait", "join", "rerun")},
    "interrupt": {"on_conflict": "interrupt"},
    "debounce": {"lock_debounce": 600},
    "one_in_total": {"lock_scope": "one_in_total", "on_conflict": "skip"},
    "one_queued": {"lock_scope": "one_queued_one_running"},
    "workflow": {"lock_scope": "workflow", "on_conflict": "skip"},
    "rate": {"lock_rate": "1/h", "lock_limit": 1},
}
LOCK_ARGS = {"by name": "doc", "by a callable": lambda doc: doc}
tenant = ContextVar("tenant", default=None)


def add_tenant(headers, **_):
    """As a library does it: after ``apply_async``, and only if the caller has named none."""
    if tenant.get():
        headers.setdefault("tenant", tenant.get())


@contextmanager
def as_tenant(name):
    token = tenant.set(name)
    try:
        yield
    finally:
        tenant.reset(token)


class Site:
    """An app, and a worker that runs one message when the test says so."""

    def __init__(self):
        app = Celery("site", broker="memory://", backend="cache+memory://", set_as_current=False)
        app.conf.update(singleton_store_url="memory://", task_default_queue=uuid4().hex)
        app.conf.update(task_acks_late=True, task_reject_on_worker_lost=True)
        app.conf.broker_transport_options = {"polling_interval": 0}
        AppLocks.of(app).store.is_shared_between_processes = True  # as Redis is
        self.app, self.hands, self.ran = app, Hands(app), []

    def task(self, then=lambda task: None, **options):
        """``then`` is the rest of its body."""

        def index(task, doc):
            self.ran.append(task.request.headers.get("tenant"))
            with as_tenant(self.ran[-1]):
                then(task)

        options = {"lock_headers": "tenant", "name": "index", "bind": True, **options}
        return self.app.task(base=SingletonTask, shared=False, lazy=False, **options)(index)

    def receive(self):
        message = self.hands.receive()
        message.ack()
        request = self.hands.request(message)
        AppLocks.of(self.app).background.run(lambda: None).wait(60)
        return request

    def run(self, request=None):
        request = request or self.receive()
        trace = build_tracer(request.name, request.task, app=self.app)
        trace(request.id, request.args, request.kwargs, request.request_dict)
        return request


@pytest.fixture
def site():
    before_task_publish.connect(add_tenant)
    yield (site := Site())
    site.hands.close()
    before_task_publish.disconnect(add_tenant)


def send(task, name, how="by headers="):
    if how == "by headers=":
        return task.apply_async((7,), headers={"tenant": name})
    with as_tenant(name):
        return task.delay(7)


def key_of(task, name):
    return task.lock(7).with_headers({"tenant": name}).key


HOWS = pytest.mark.parametrize("how", ["by headers=", "by a library"])

# --- in a worker ---


@HOWS
@pytest.mark.parametrize("lock_args", LOCK_ARGS)
@pytest.mark.parametrize("way", WAYS)
def test_each_tenant_has_its_own_lock(site, caplog, way, lock_args, how):
    task = site.task(lock_args=LOCK_ARGS[lock_args], **WAYS[way])
    another_holds(site.app, key_of(task, "busy"))
    for name in ("acme", "globex"):
        send(task, name, how)
    send(task, "busy", "by a library")

    for request in [site.receive() for _ in range(3)]:
        site.run(request)

    assert site.ran == ["acme", "globex"]
    assert "lock key" not in caplog.text


@HOWS
@pytest.mark.parametrize("lock_args", LOCK_ARGS)
@pytest.mark.parametrize("way", ["debounce", "interrupt"])
def test_a_newer_call_replaces_only_those_of_its_tenant(site, way, lock_args, how):
    task = site.task(lock_args=LOCK_ARGS[lock_args], **WAYS[way])
    for name in ("acme", "globex", "acme"):
        send(task, name, how)
    requests = [site.receive() for _ in range(3)]

    for request in requests:
        site.run(request)

    assert site.ran == ["globex", "acme"]
    assert key_in_main_process(requests[0]) == key_of(task, "acme")


def test_a_call_is_reserved_only_if_its_caller_has_the_header(site):
    task = site.task(lock_scope="one_in_total")

    late = [send(task, "acme", "by a library") for _ in range(2)]
    assert not task.lock(7).with_headers({"tenant": None}).holder()
    named = [send(task, name) for name in ("acme", "globex", "acme")]

    assert [result.is_duplicate for result in late + named] == [False] * 4 + [True]
    assert not {RESERVED, CALLERS_KEY, PINNED_KEY} & {*site.receive().message.headers}


@pytest.mark.parametrize(
    ("options", "name"),
    [
        ({}, "acme"),
        ({"args": [7]}, "acme"),
        ({"headers": {"trace": 1}}, "acme"),
        ({"args": [7], "headers": {}}, "acme"),
        ({"headers": {"tenant": "globex"}}, "globex"),
    ],
)
def test_a_retry_keeps_the_lock_of_its_tenant_unless_it_names_another(site, options, name):
    before_task_publish.disconnect(add_tenant)
    task = site.task(lambda task: task.retry(countdown=0, **options), lock_on_retry="hold")
    result = send(task, "acme")

    site.run()

    holder = task.lock(7).with_headers({"tenant": "acme"}).holder()
    assert (holder and holder.task_id) == (result.id if name == "acme" else None)
    assert site.receive().delivery.key == key_of(task, name)


@pytest.mark.parametrize("lock_args", LOCK_ARGS)
@pytest.mark.parametrize("more", [{}, {"lock_debounce": 600}])
def test_a_call_continues_the_run_that_sent_it_only_for_the_same_tenant(site, lock_args, more):
    def fan_out(task):
        for name in ("acme", "globex"):
            send(task, name, "by a library")

    task = site.task(fan_out, lock_args=LOCK_ARGS[lock_args], on_conflict="interrupt", **more)
    send(task, "acme")

    first, own, other = site.run(), site.receive(), site.receive()

    generations = [request.request_dict[GENERATION] for request in (first, own, other)]
    assert generations[0] == generations[1] == own.delivery.headers[GENERATION] < generations[2]


def test_a_call_that_continues_a_run_does_not_debounce_a_newer_one(site):
    def meanwhile(task):
        Context().run(send, task, "acme")  # from elsewhere
        send(task, "acme", "by a library")

    task = site.task(meanwhile, lock_args="doc", on_conflict="interrupt", lock_debounce=600)
    jobs = AppLocks.of(site.app).background
    jobs.run = lambda job, run=jobs.run: (job(), run(lambda: None))[1]  # its thread is quick
    send(task, "acme")
    site.run()
    newer, _ = site.receive(), site.receive()

    site.run(newer)

    assert site.ran == ["acme", "acme"]


def test_a_workflow_knows_its_successor_although_a_later_receiver_adds_the_header(site):
    def fan_out(task):
        for name in ("acme", "globex"):
            send(task, name, "by a library")

    task = site.task(fan_out, lock_args="doc", **WAYS["workflow"])
    before_task_publish.disconnect(add_tenant)
    before_task_publish.connect(add_tenant)
    watch_publishes_last()  # a starting worker does this, and the next
    type(task).Request = StepRequest
    send(task, "acme")
    site.run()

    own, other = (site.receive().message.headers for _ in range(2))

    assert (AFTER in own, STEP in own, AFTER in other, STEP in other) == (True, False, False, True)


@pytest.mark.parametrize("way", ["one_in_total", "one_queued", "debounce", "interrupt"])
def test_a_worker_warns_once_if_the_caller_has_derived_another_key(site, caplog, way):
    task = site.task(lock_headers=(), lock_args=lambda doc: (tenant.get(), doc), **WAYS[way])
    task.delay(7)
    site.run()
    assert "different lock key" not in caplog.text

    for name in ("acme", "globex"):
        send(task, name, "by a library")
        site.run()  # which knows no tenant

    assert caplog.text.count("The caller of task index derived a different lock key") == 1


def test_calls_without_the_header_keep_their_old_key_and_are_warned_of_once(site, caplog):
    plain_key = site.task(lock_headers=()).lock(7).key
    del site.app.tasks["index"]
    task = site.task()

    for headers in (None, {"tenant": None}, {"tenant": ""}):
        task.apply_async((7,), headers=headers)
        assert site.run().delivery.key == plain_key == key_of(task, None)

    assert caplog.text.count("does not have the header tenant") == 1


def test_an_eager_call_and_protocol_1_have_the_same_key(site):
    site.app.conf.task_protocol = 1
    del site.app.amqp
    task = site.task()
    another_holds(site.app, key_of(task, "busy"), task._singleton_options.call_digest((7,), {}))

    states = [task.apply((7,), headers={"tenant": name}).state for name in ("busy", "acme")]
    send(task, "acme")

    assert states == ["REVOKED", "SUCCESS"]
    assert site.receive().delivery.key == key_of(task, "acme")


@pytest.mark.parametrize("headers", [{}, {"tenant": ""}, {"region": "eu"}], ids=str)
@pytest.mark.parametrize("scope", ["one_in_total", "one_running"])
def test_a_repeat_that_lacks_a_header_gets_no_result(site, headers, scope):
    options = {"lock_headers": "tenant, region", "lock_scope": scope}
    task = site.task(lock_idempotency_key="doc", **options)
    results = []

    for _ in range(2):
        results.append(task.apply_async((7,), headers=headers))
        site.run()
    results.append(task.apply((7,), headers=headers))

    assert [result.state for result in results] == ["SUCCESS", "REVOKED", "REVOKED"]
    assert "lacks one of its lock_headers" in str(results[1].result)
    assert len(site.ran) == 1


@pytest.mark.parametrize("on_conflict", ["join", lambda conflict: "join"])
@pytest.mark.parametrize(("name", "runs"), [("acme", 1), (None, 2)])
def test_only_a_call_that_has_its_headers_joins_another(site, on_conflict, name, runs):
    def meet_the_second(task):
        if len(site.ran) == 1:
            with ThreadPoolExecutor(1) as other_slot:
                other_slot.submit(site.run).result()

    task = site.task(meet_the_second, on_conflict=on_conflict)
    results = [send(task, name) for _ in range(2)]

    site.run()
    waiting = site.run().waiting

    assert waiting.joined == (results[0].id if name else "")
    assert ([result.state for result in results], len(site.ran)) == (["SUCCESS"] * 2, runs)


# --- tenant-schemas-celery; worker/test_tenants.py has the real one ---

TenantTask = type("TenantTask", (Task,), {"__module__": "tenant_schemas_celery.task"})
SHARED = {"lock_headers": (), "on_conflict": "wait"}


def tenant_task(site, bases=(SingletonTask, TenantTask), **options):
    def invoice(doc): ...

    base = type("Base", bases, {})
    return site.app.task(base=base, shared=False, lazy=False, lock_args="doc", **options)(invoice)


@pytest.mark.parametrize("bases", [(SingletonTask, TenantTask), (TenantTask, SingletonTask)])
@pytest.mark.parametrize("setting", [None, "region"])
@pytest.mark.parametrize("options", [{}, {"on_conflict": "wait"}], ids=str)
def test_a_tenant_task_needs_the_setting_that_its_error_shows(site, bases, setting, options):
    site.app.conf.singleton_lock_headers = setting
    with pytest.raises(ConfigurationError, match="is a TenantTask") as raised:
        tenant_task(site, bases, **options)

    (pasted,) = re.findall('singleton_lock_headers = "(.*?)"', str(raised.value))
    site.app.conf.singleton_lock_headers = pasted

    headers = tenant_task(site, bases, name="corrected", **options).lock_headers
    assert headers == ("_schema_name", *filter(None, [setting]))


@pytest.mark.parametrize(
    "options",
    [
        *({"on_conflict": name} for name in (None, "skip", "fail", "join", "rerun", "interrupt")),
        {"on_conflict": lambda conflict: "wait"},
        {"on_conflict": None, "lock_debounce": 5},
        {"lock_idempotency_key": "doc"},
        {"lock_idempotency_key": "doc", "lock_scope": "one_running"},
        {"lock_duplicate_window": 5},
        {"lock_scope": "one_in_total"},
        {"lock_scope": "one_queued_one_running"},
        {"lock_headers": "region", "on_conflict": "skip"},
    ],
)
def test_tenants_cannot_share_a_lock_that_drops_or_answers_calls(site, options):
    site.app.conf.singleton_lock_headers = "_schema_name"

    with pytest.raises(ConfigurationError, match="lock_headers leave out _schema_name"):
        tenant_task(site, **SHARED | options)
    tenant_task(site, name="for each tenant", **SHARED | options | {"lock_headers": None})


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"lock_limit": 3},
        {"lock_rate": "5/s", "lock_limit": 3, "on_conflict": None},
        {"lock_scope": "workflow"},
    ],
    ids=str,
)
def test_tenants_may_share_a_limit_or_a_rate(site, options):
    assert tenant_task(site, **SHARED | options).lock_headers == ()


def test_a_base_without_a_body_needs_no_header(site):
    assert type("Base", (SingletonTask, TenantTask), {}).bind(site.app)


# --- keys and options ---


def test_the_key_is_final(site):
    """If this changed, workers of two releases would no longer share the locks of a tenant."""
    assert (
        key_of(site.task(), "acme")
        == "singleton:{56}:1:index:23b85cc3ff89b96dba0780f0129c12585440c773"
    )


def test_an_id_counts_as_its_text(site):
    task, uuid = site.task(), UUID(int=7)

    assert key_of(task, 7) == key_of(task, "7") == key_of(task, b"7") != key_of(task, [7])
    assert key_of(task, uuid) == key_of(task, str(uuid)) != key_of(task, 7)
    with pytest.raises(KeyDerivationError, match="headers"):
        send(task, object())


@pytest.mark.parametrize("value", ["b,a", " a, b ", '["a", "b"]', ("b", "a", "b"), {"a", "b"}])
def test_the_setting_is_the_default_and_takes_several_names(site, value):
    site.app.conf.singleton_lock_headers = value

    assert site.task(lock_headers=None).lock_headers == ("a", "b")
    assert site.task(lock_headers=(), name="other").lock_headers == ()


@pytest.mark.parametrize("value", [",", 7, True, [None], {"a": 1}, len, "eta", "singleton_key"])
def test_what_is_no_header_of_a_caller_is_refused(site, value):
    with pytest.raises(ConfigurationError, match="lock_headers of task index"):
        site.task(lock_headers=value)


# --- manual locks and commands ---


def test_a_manual_lock_names_the_header(site):
    task = site.task(lock_args="doc")

    with lock(site.app, "index", 7, headers={"tenant": "acme"}):
        assert task.lock(7).with_headers({"tenant": "acme"}).holder()
        assert not task.lock(7).with_headers({"tenant": "globex"}).holder()


@pytest.mark.parametrize("headers", [None, {}, {"tennant": "a"}, {"tenant": "a", "b": 1}, "acme"])
def test_a_manual_lock_without_the_right_headers_is_refused(site, headers):
    site.app.conf.singleton_lock_headers = "tenant"
    task = site.task(lock_headers=None)

    for found in (task.lock(7), lock(site.app, "index", 7), lock(site.app, "of no task")):
        with pytest.raises(ConfigurationError, match=r'\.with_headers\(\{"tenant": \.\.\.\}\)'):
            (found if headers is None else found.with_headers(headers)).acquire()


def test_a_header_that_a_task_does_not_use_is_refused(site):
    with pytest.raises(ConfigurationError, match="No header is part of the lock index"):
        site.task(lock_headers=()).lock(7).with_headers({"tenant": "acme"})


@pytest.mark.parametrize("typed", ["tenant=acme", "tenant: acme", '{"tenant": "acme"}'])
def test_commands_name_the_header(site, typed):
    task = site.task(lock_args="doc", on_conflict="wait")
    another_holds(site.app, key := key_of(task, "acme"))
    holder = partial(run_command, site.app, "holder", "index", "7", "--timeout", "0.01")

    code, said = holder("--header", typed)

    assert (code, said.splitlines()[0]) == (0, key)
    assert holder("--header", "tenant=globex")[0] == holder("--header", "tenant=")[0] == 1
    code, said = holder()
    assert (code, "--header tenant=VALUE" in said) == (2, True)
