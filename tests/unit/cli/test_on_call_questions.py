"""``why`` and the admin's search find a customer's lock, and say when no worker is running."""

from __future__ import annotations

import json
import shlex
from datetime import date

import pytest

from celery_singleton_lock import SingletonTask, lock, locks
from celery_singleton_lock.callers.outcomes import DISCARDED
from celery_singleton_lock.inspection.descriptions import short
from celery_singleton_lock.inspection.queues import Message, Queues
from celery_singleton_lock.locking.stores.base import Place
from celery_singleton_lock.testing import held
from support import django_settings
from support.raw_commands import all_keys
from support.unit.cli_of_one_app import HERE

NO_WORKER = "No worker is running"


@pytest.fixture
def reports(app, monkeypatch):
    """Makes what the admin's pages show in one request."""
    pytest.importorskip("django")
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", django_settings.__name__)
    from celery_singleton_lock.django_admin.reports import Reports

    return lambda with_arguments=True: Reports(app, 0.5, with_arguments)


@pytest.fixture
def define(app):
    def sync(account, page=0): ...

    options = {"base": SingletonTask, "name": "crm.sync", "shared": False, "lock_args": "account"}
    return lambda **more: app.task(**options | more, on_conflict="wait")(sync)


@pytest.fixture
def found_by_both(singleton_says, reports):
    """The key and the state of the lock that a text names, on which both front ends agree."""

    def found_by_both(text):
        words = [text] if "(" in text.split()[0] else shlex.split(text)
        _, said = singleton_says("why", "--json", *words)
        (row,), _ = reports().rows(text)
        assert json.loads(said)["lock"]["key"] == row.key
        return row.key, row.state

    return found_by_both


@pytest.mark.parametrize(
    ("text", "account"),
    [
        ("crm.sync 17", 17),
        ("sync 17", "17"),
        ("SYN 17", 17),
        ("sync account=17", 17),
        ("sync 17 3", 17),
        ("sync(17, page=3)", 17),
        ("sync --args [17]", 17),
        ("sync --kwargs=account=17", 17),
        ("sync -- -5", -5),
        ("sync 007", "007"),
        ("sync UUID(5)", "UUID(5)"),
        ("sync 'Acme Inc'", "Acme Inc"),
        ("sync('Acme Inc')", "Acme Inc"),
        ("sync 'date(2026, 5, 1)'", date(2026, 5, 1)),
    ],
)
def test_a_call_names_its_lock_whether_it_is_free_or_held(define, found_by_both, text, account):
    its_lock = define().lock(account)

    assert found_by_both(text) == (its_lock.key, "free")
    with held(its_lock):
        assert found_by_both(text)[0] == its_lock.key


def test_a_call_may_have_a_lock_name_and_headers(define, found_by_both):
    sync = define(lock_name="accounts", lock_headers="tenant")

    key, _ = found_by_both("accounts 17 --header tenant=acme")

    assert key == sync.lock(17).with_headers({"tenant": "acme"}).key


def test_a_manual_lock_is_found_by_its_name(app, found_by_both):
    with lock(app, "stock", 7):
        assert found_by_both("stock 7") == (lock(app, "stock", 7).key, "held")
        assert found_by_both("stock 8") == (lock(app, "stock", 8).key, "free")


def test_a_queued_call_is_found_by_its_arguments(app, define, found_by_both, singleton_says):
    sync = define(lock_scope="one_in_total")
    queued = sync.delay(17)

    assert found_by_both("sync 17") == (sync.lock(17).key, "reserved")
    assert f"reserved for task {queued.id}" in singleton_says("why", "sync", "17")[1]


def test_a_paused_customer_is_found_among_others(app, take, store, singleton_says, reports):
    locks(app).pause("buy", 600)
    keys = [take(f"order-{sku}", sku, Place()) for sku in range(20)]
    take("second", 1, Place())
    before = set(all_keys(store))

    code, said = singleton_says("why", "buy", "1")
    (row,), _ = reports().rows("buy 1")  # every key has a 1

    assert (code, said.splitlines()[0]) == (0, short(keys[1]))
    assert all(text in said for text in ("is paused", "2 tasks are waiting", "resume buy"))
    assert (row.key, row.state, row.waiting, row.arguments) == (keys[1], "paused", "2", "1")
    assert set(all_keys(store)) == before


def test_why_exits_with_1_for_a_free_lock_and_points_to_those_in_use(singleton_says, take):
    take("a")

    code, said = singleton_says("why", "buy", "rope")

    assert (code, "The lock is free" in said) == (1, True)
    assert "1 lock of buy is held for other arguments" in said


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("buy 1 2", "buy takes sku"),
        ("buy 1 --header a=b", "No header is part of the lock buy"),
        ("buy --kwargs 7", "is not a JSON object"),
        ("sync 17", "Pass these, and no others: --header tenant=VALUE"),
    ],
)
def test_wrong_arguments_are_named(define, take, singleton_says, reports, text, error):
    take("order-12")  # its row has a 1 and a 2
    define(lock_headers="tenant")
    page = reports()

    code, said = singleton_says("why", *text.split())

    assert (code, error in said) == (2, True)
    assert (page.rows(text)[0], error in page.search_error) == ([], True)


def test_a_search_may_have_a_single_quotation_mark(app, reports):
    (row,), _ = reports().rows("buy O'Brien")

    assert row.key == app.tasks["buy"].lock("O'Brien").key


@pytest.mark.parametrize("text", ["buy held", f"buy {HERE}", "buy a", "celery here"])
def test_a_state_a_worker_or_a_task_id_still_filters_the_list(take, reports, text):
    key = take("a")

    assert [row.key for row in reports().rows(text)[0]] == [key]


@pytest.mark.parametrize("with_arguments", [True, False])
def test_the_words_of_a_row_still_find_it(app, define, take, reports, with_arguments):
    sync = define()
    bought = take("0123456789abcdef")

    def found(text):
        page = reports(with_arguments)
        return [row.key for row in page.rows(text)[0]], page.search_error

    with lock(app, "nightly import"), held(sync.lock(17)):
        assert found("nightly import") == ([lock(app, "nightly import").key], "")
        assert found("crm sync") == ([sync.lock(17).key], "")
        assert found(short(bought).replace(":", " ")) == ([bought], "")
        assert found("buy 01234567") == ([bought], "")
        assert found("buy dead") == found("buy paused") == ([], "")


def test_a_lock_in_use_is_found_even_if_its_argument_is_a_word_of_other_rows(take, reports):
    keys = {take("a", "held"), take("b", "anvil")}

    assert {row.key for row in reports().rows("buy held")[0]} == keys


@pytest.mark.parametrize("text", ["buy anvil", "buy(anvil)", "buy rope", "buy -k sku=anvil"])
def test_without_the_permission_a_search_confirms_no_guess(take, reports, text):
    key = take("a")
    page = reports(with_arguments=False)

    assert page.rows(text)[0] == []
    assert "view_lock_arguments" in page.search_error
    assert short(key) not in page.task(text).text


@pytest.mark.parametrize("name", ["buy", "BUY"])
def test_the_page_for_the_name_of_an_idle_task_raises_no_alarm(reports, name):
    text = reports().task(name).text

    assert text.startswith("No task holds or is waiting for a lock of buy")
    assert "crash" not in text


@pytest.mark.parametrize("is_running", [True, False])
def test_each_answer_says_so_if_no_worker_is_running(
    app, take, singleton_says, reports, is_running
):
    key = take("a")
    take("b", place=Place())
    app.control.say["query_task"] = {HERE: {}}
    if not is_running:
        app.control.say.clear()
    of_list, of_lock = reports(), reports()
    of_list.rows("")
    of_lock.lock(key)

    questions = "a", "b", "lost-1", "buy", "buy anvil", "buy rope", short(key)
    texts = [singleton_says("why", *words.split())[1] for words in questions]
    texts += [reports().task("b").text, str(of_list.warnings), str(of_lock.warnings)]

    assert [text.count(NO_WORKER) for text in texts] == [0 if is_running else 1] * len(texts)


def test_without_remote_control_silence_means_nothing(app, take, singleton_says):
    app.conf.worker_enable_remote_control = False
    take("a")

    for words in ("a", "lost-1", "buy", "buy anvil"):
        assert NO_WORKER not in singleton_says("why", *words.split())[1]


def test_no_redelivery_is_promised_if_no_worker_is_running(app, singleton_says, monkeypatch):
    monkeypatch.setattr(Queues, "find", lambda *_: [Message("a", "buy", "celery", due_in=5.0)])
    app.control.say.clear()

    _, said = singleton_says("why", "a")

    assert ("redeliver" in said, "waits until you start a worker" in said) == (False, True)


@pytest.mark.parametrize(
    ("reason", "shown"),
    [(DISCARDED, "Reason: 'singleton discard' removed it"), ("expired", "Reason: it expired")],
)
def test_a_revoked_call_shows_its_reason(app, singleton_says, reports, reason, shown):
    app.backend.mark_as_revoked(reason, reason)

    assert shown in singleton_says("why", reason)[1]
    assert shown in reports().task(reason).text
