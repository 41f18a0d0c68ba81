"""The pages in the Django admin, with a real project, web server, worker and browser."""

from __future__ import annotations

import json
import shlex
from contextlib import ExitStack
from statistics import median
from uuid import uuid4

import pytest

from celery_singleton_lock import lock
from support.started.browser import browser_or_skip
from support.waiting import wait_until
from support.worker.django_site import LOCKS, Site, frozen

pytestmark = pytest.mark.nightly(part="browser")

TASK = f"{LOCKS}task/"
SCRIPT = "<script>document.title = 'attacked'</script><img src=x onerror='alert(1)'>"
#: A task id is any text that a caller chooses. This one would create a file in a careless shell.
ODD_ID = "-<script>alert(1)</script>'\"; touch attacked $(touch attacked) &id=1#"
FIRST_VISIT = """
import django, logging
from django.conf import settings

settings.LOGGING, settings.ALLOWED_HOSTS = {"version": 1}, ["testserver"]
settings.CELERY_IMPORTS = ["only_on_workers"]
django.setup()
from django.test import Client

client, logger = Client(), logging.getLogger("shop.views")
client.login(username="root", password="root")
print(client.get("/admin/singleton_locks/lock/").content.decode())
assert not logger.disabled
"""


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def site(tmp_path, stack):
    return Site(tmp_path, stack)


def fill(site):
    """Start a worker, and use one lock of each kind."""
    worker = site.start_worker()
    site.send("shop.export", "export-1", "acme")
    site.send("shop.render", "render-1", "home")
    site.send("shop.render", "render-2", "cart")
    site.send("shop.nightly", "nightly-1")
    site.await_tasks(holders=4)
    site.send("shop.export", "export-2", "acme")
    site.send("shop.render", "render-3", "help")
    for number in (1, 2, 3):
        site.send("shop.call_partner", f"partner-{number}", number)
    site.await_tasks(holders=4, waiting=3)
    return worker


def page_with(visitor, path, text, **query):
    """The page, once it has this text. On a busy machine, a worker may answer too late at first."""
    return wait_until(lambda: text in (page := visitor.get(path, **query)).text and page, text)


def by_name(page):
    return {row["lock"].partition(":")[0]: row for row in page.rows}


def details(visitor, name, text):
    return page_with(visitor, visitor.get(LOCKS).link(name), text)


def test_the_pages_show_each_kind_of_lock_to_those_who_have_the_permission(site):
    fill(site)
    on_call, viewer = site.visitor("on_call"), site.visitor("viewer")

    page_with(on_call, LOCKS, "steps: 1 running, 0 queued")
    rows = by_name(page_with(on_call, LOCKS, "acme"))
    export = rows["shop.export"]
    assert (export["state"], export["alive"], export["waiting"]) == ("held", "yes", "1")
    assert (export["task"], export["worker"]) == ("export-1", "w1@shop")
    assert rows["shop.render"]["details"] == "2 of 2 seats, one holder shown"
    assert rows["shop.call_partner"]["state"] == "rate limited"
    assert rows["shop.nightly"]["state"] == "workflow"
    listed = json.loads(site.run("celery", "-A", "admin_site", "singleton", "list", "--json"))
    assert list(rows) == [row["lock_name"] for row in listed]

    page = details(on_call, "shop.render", "cart")
    assert all(f"task render-{number} on w1@shop" in page.text for number in (1, 2, 3))
    details(on_call, "shop.nightly", "shop.step[")
    details(on_call, "shop.call_partner", "Rate limit reached (2 per 3600 s)")
    nothing_found = on_call.get(LOCKS, q="export-2")
    assert nothing_found.rows == []
    page_with(on_call, nothing_found.link("Look it up"), "export-1")

    for words, names in {
        "EXPORT": ["shop.export"],
        "render-2": ["shop.render"],  # a holder that its row does not show
        "w1@shop  workflow": ["shop.nightly"],
        f"`{export['lock']}`.": ["shop.export"],
    }.items():
        assert list(by_name(viewer.get(LOCKS, q=words))) == names
    assert list(by_name(page_with(on_call, LOCKS, "export-1", q="acme"))) == ["shop.export"]

    # Without the second permission there are no arguments, and a search does not give them away.
    link = viewer.get(LOCKS).link("shop.export")
    for path in (LOCKS, link, f"{TASK}?id=export-1", f"{TASK}?id=export-2"):
        assert "acme" not in page_with(viewer, path, "w1@shop").source
    page_with(viewer, link, "confirms that it is running")
    assert viewer.get(LOCKS, q="acme").rows == []
    refused = viewer.get(LOCKS, q="export acme")
    assert (refused.rows, "need the permission view_lock_arguments" in refused.text) == ([], True)

    paths = (LOCKS, link, f"{TASK}?id=export-1")
    for name in ("staff", "only_arguments"):
        visitor = site.visitor(name)
        assert "singleton_locks" not in visitor.get("/admin/").source
        assert [visitor.get(path).status for path in paths] == [403] * 3
    for name in ("", "customer"):
        assert all("/admin/login/" in site.visitor(name).get(path).url for path in paths)

    root = site.visitor("root")
    assert [root.post(path).status for path in paths] == [405] * 3
    for path in ("add/", "1/change/", "1/delete/", "details/?key=celery", "details/", "task/"):
        assert root.get(LOCKS + path).status == 404
    page_with(root, TASK, "Task not found", id="a b[1] c[2]")
    for query in ("p=99", "p=x", "o=1", "all=", "q=%00", "q=%22", "key=1", "nothing=1"):
        assert root.get(f"{LOCKS}?{query}").status == 200


def test_the_first_visit_leaves_logging_alone_and_survives_tasks_that_cannot_be_imported(
    site, tmp_path
):
    (tmp_path / "visit.py").write_text(FIRST_VISIT)

    assert "could not import all tasks (ModuleNotFoundError" in site.run("visit")


def test_the_model_has_no_table_and_django_commands_still_work(site):
    site.run("django", "check", "--fail-level", "WARNING")
    site.run("django", "makemigrations", "--check", "--dry-run")

    dumped = json.loads(site.run("django", "dumpdata", "--all"))

    permissions = [row["fields"]["codename"] for row in dumped if "codename" in row["fields"]]
    assert [code for code in permissions if "lock" in code] == ["view_lock", "view_lock_arguments"]


@pytest.fixture
def paste(site):
    """Runs the command with this word from a lock's page. Returns the page's text afterwards."""
    visitor = site.visitor("viewer")

    def paste(lock, word, *options):
        link = visitor.get(LOCKS).link(lock)
        command = next(command for command in visitor.get(link).commands if word in command)
        done = site.paste(command, *options)
        assert done.returncode == 0, done.stdout
        return visitor.get(link).text

    return paste


def test_without_a_worker_a_search_finds_a_customers_lock_and_both_its_pauses(site, paste):
    visitor = site.visitor("on_call")
    holder = site.paste("celery -A admin_site singleton holder shop.export acme", "--json")
    site.locks.pause(json.loads(holder.stdout)["key"], 3600, "broken")
    site.locks.pause("shop.export", 600, "migration")

    found = visitor.get(LOCKS, q="export acme")

    assert [(row["arguments"], row["state"]) for row in found.rows] == [("'acme'", "paused")]
    assert "No worker is running" in found.text
    page = visitor.get(found.link(found.rows[0]["lock"]))
    assert all(text in page.text for text in ("No worker is running", "broken", "migration"))
    text = paste(found.rows[0]["lock"], " resume ")
    assert ("broken" in text, "migration" in text) == (False, True)
    by_name = visitor.get(visitor.get(LOCKS, q="shop.backup").link("Look it up"))
    assert "No task holds or is waiting for a lock of shop.backup" in by_name.text
    for search in (f"export {shlex.quote(SCRIPT)}", f"render 1 2 --kwargs {shlex.quote(SCRIPT)}"):
        page = visitor.get(LOCKS, q=search)
        assert ("<img src=x" in page.text, "<img src=x" in page.source) == (True, False)


def test_a_queued_call_is_shown_and_its_command_releases_it(site, paste):
    send = "from admin_site.tasks import sync; print(sync.delay().id)"
    task_id = site.run("django", "shell", "--command", send).split()[-1]
    visitor = site.visitor("viewer")

    row = by_name(visitor.get(LOCKS))["shop.sync"]

    assert (row["state"], row["task"]) == ("reserved", task_id)
    details(visitor, "shop.sync", f"Reserved for task {task_id}")
    assert task_id not in paste("shop.sync", "release", "--yes")


def test_the_commands_for_lines_limits_and_whole_tasks_work_when_they_are_pasted(site, paste):
    fill(site)
    site.send("shop.resize", "resize-1")
    site.await_tasks(holders=5, waiting=3)
    site.locks.pause("shop.render", 600)

    assert "Not paused" in paste("shop.render:*", " resume ")
    # As they stand, these two commands change nothing.
    assert "limit 5 until" in paste("shop.resize", " limit ")
    assert "2 per 3600 s and 9 per 86400 s until" in paste("shop.call_partner", "--rate")
    assert "Override for" not in paste("shop.resize", "--reset")
    link = site.visitor("viewer").get(LOCKS).link("shop.export")
    paste("shop.export", " discard ", "--yes", "--timeout=10")
    page_with(site.visitor("viewer"), link, "No tasks are waiting")


def test_the_commands_work_and_are_safe_whatever_the_task_id_and_the_name(site, paste, tmp_path):
    site.start_worker()
    site.send("-odd <b>name", ODD_ID)
    site.await_tasks(holders=1)
    visitor = site.visitor("viewer")
    of_lock, of_task = map(visitor.get(LOCKS).link, ("-odd", ODD_ID))

    assert "w1@shop" in site.paste(visitor.get(of_task).commands[-1]).stdout
    assert "Nobody holds this lock" in paste("-odd", " release ", "--force", "--yes")
    assert site.paste(visitor.get(of_lock).commands[-1]).returncode == 0  # pauses a free lock
    assert "Not paused" in paste("-odd", " resume ")
    assert not (tmp_path / "attacked").exists()


def test_a_very_long_lock_name_is_shortened_in_pages_and_links(site, paste):
    with lock(site.locks._app, "long" * 50_000):
        assert len(site.visitor("viewer").get(LOCKS).source) < 50_000
        assert "It is paused" in paste("longlong", " pause ")


def test_the_pages_stay_up_and_show_which_service_is_down(tmp_path, stack):
    site = Site(tmp_path, stack, has_real_timeouts=True)
    worker = fill(site)
    visitor = site.visitor("on_call")
    link = page_with(visitor, LOCKS, "export-1").link("shop.export")

    def check_without_broker():
        for path in (link, LOCKS):  # first the one that has not just failed to count the backlogs
            page = page_with(visitor, path, "The broker is not responding")
            assert page.status == 200
            assert "export-1" in page.text
        page_with(visitor, TASK, "The task has held shop.export", id="export-1")

    def check_without_redis():
        for path in (LOCKS, link):
            page = visitor.get(path)
            assert page.status == 200
            assert f":{site.lock_redis.port}" in page.text
            assert "Locks cannot be shown" in page.text
        assert visitor.get(TASK, id="export-1").status == 200

    with frozen(worker):
        row = by_name(page_with(visitor, LOCKS, "held, silent"))["shop.export"]
        assert row["alive"] != "yes"
    with frozen(site.lock_redis.process):
        check_without_redis()
    with frozen(site.broker.process):
        page = page_with(visitor, TASK, "The task has held shop.export", id="export-1")
        assert "is not responding" in page.text
        check_without_broker()
    wait_until(lambda: "not responding" not in visitor.get(LOCKS).text, "the broker is back")
    site.broker.kill()
    check_without_broker()
    site.lock_redis.kill()
    check_without_redis()


def log_in(browser, site, name):
    browser.get(f"{site.origin}/admin/login/?next=/admin/")
    browser.find_element("name", "username").send_keys(name)
    browser.find_element("name", "password").send_keys(name + "\n")
    wait_until(
        lambda: browser.current_url.endswith("/admin/") and "?" not in browser.current_url, "in"
    )


def shown(browser):
    return browser.execute_script("return document.body.innerText")


def load_until(browser, url, text):
    wait_until(lambda: browser.get(url) or text in shown(browser), f"the page shows {text}")


def test_in_a_browser_staff_see_nothing_without_permission_and_scripts_are_only_text(site, stack):
    browser = stack.enter_context(browser_or_skip())
    site.start_worker()
    site.send("shop.export", ODD_ID, SCRIPT)
    site.send("-odd <b>name", "odd-1")
    site.await_tasks(holders=2)
    for status in site.locks:
        site.locks.pause(status.key, 600, reason="<script>alert(2)</script>")

    log_in(browser, site, "staff")
    assert "locks" not in shown(browser).lower()
    browser.get(site.origin + LOCKS)
    assert shown(browser).strip() == "403 Forbidden"

    browser.delete_all_cookies()
    log_in(browser, site, "on_call")
    urls = [browser.find_element("link text", "Locks").get_attribute("href")]
    load_until(browser, urls[0], "<script>document.title")
    assert "-odd <b>name" in shown(browser)
    for text in ("shop.export", ODD_ID):
        urls.append(browser.find_element("partial link text", text).get_attribute("href"))
    for url, text in zip(urls, ("<script>document", "<script>document", "alert(2)"), strict=True):
        load_until(browser, url, text)  # an open alert would make this fail
        assert ODD_ID in shown(browser)
        assert browser.title != "attacked"
        assert browser.find_elements("css selector", "#content :is(script, b, img[onerror])") == []


def test_a_laptop_shows_the_arguments_and_dead_locks_first_under_a_strict_policy(site, stack):
    browser = stack.enter_context(browser_or_skip())
    browser.set_window_size(1280, 720)
    fill(site)
    site.send("shop.export", str(uuid4()), "a_long_name_" * 9)
    doomed = site.start_worker(name="w2", queue="other")
    site.app.send_task("shop.backup", task_id=str(uuid4()), queue="other")  # the newest lock
    site.await_tasks(holders=6, waiting=3)
    log_in(browser, site, "on_call")
    doomed.kill()

    def cells(column):
        return browser.find_elements("css selector", f"#result_list .field-{column}")

    load_until(browser, site.origin + LOCKS, "dead")
    assert (cells("lock")[0].text[:11], cells("state")[0].text) == ("shop.backup", "dead")
    load_until(browser, site.origin + LOCKS, "a_long_name_")
    overflow = "const box = document.querySelector('.results'); "
    assert browser.execute_script(f"{overflow} return box.scrollWidth - box.clientWidth") == 0
    assert max(cell.rect["x"] + cell.rect["width"] for cell in cells("arguments")) < 1280

    browser.find_element("partial link text", "shop.export").click()
    code = wait_until(lambda: browser.find_elements("css selector", "#content code"), "commands")
    assert code[0].value_of_css_property("user-select") == "all"  # our style sheet applies
    assert [line for line in browser.get_log("browser") if "Policy" in line["message"]] == []


def test_a_page_of_a_thousand_locks_loads_in_a_second(tmp_path, stack, pytestconfig):
    """A busy machine would break a limit on the clock, so only the long form has that one."""
    is_long, browser = pytestconfig.getoption("long"), stack.enter_context(browser_or_skip())
    site = Site(tmp_path, stack, has_real_timeouts=is_long)
    worker = site.start_worker(threads=1000)
    for number in range(1000):
        site.send("shop.export", f"export-{number}", f"tenant-{number}")
    site.await_tasks(holders=1000)
    log_in(browser, site, "on_call")
    load_until(browser, site.origin + LOCKS, "tenant-")

    def measure(what):
        loads = []
        for _ in range(5):
            browser.get(site.origin + LOCKS)
            assert "1000 locks" in shown(browser).replace(",", "")
            script = "const [n] = performance.getEntriesByType('navigation');"
            loads.append(browser.execute_script(f"{script} return [n.duration, n.serverTiming]"))
        on_clock = median(duration for duration, _ in loads)
        cpu = median(timing[0]["duration"] for _, timing in loads)
        print(f"{what}: {on_clock:.0f} ms in the browser, {cpu:.0f} ms of the web server's CPU")
        return on_clock if is_long else cpu

    assert measure("1,000 running tasks") < 1000

    visitor = site.visitor("viewer")
    pages = [visitor.get(LOCKS, p=str(number)).rows for number in range(1, 11)]
    assert len({row["task"] for rows in pages for row in rows}) == 1000
    browser.find_element("link text", "2").click()
    wait_until(lambda: pages[1][0]["lock"] in shown(browser), "the second page is there")
    browser.find_element("id", "searchbar").send_keys("export-999\n")
    wait_until(lambda: "1 result" in shown(browser), "the search has found it")

    if is_long:
        worker.kill()
        assert measure("their worker killed") < 2000
