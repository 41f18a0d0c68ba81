"""The plug-in that pytest loads wherever this package is installed."""

from __future__ import annotations

import pytest

pytest_plugins = ["pytester"]

#: Of an installed package, pytest warns so when it starts again in one process.
IGNORED = "ignore::pytest.PytestAssertRewriteWarning"
OPTIONS = "--strict-markers", "-W", "error", "-W", IGNORED

pytestmark = pytest.mark.filterwarnings(IGNORED)

TASKS = """
from celery import Celery
from celery_singleton_lock import SingletonTask

app = Celery("shop", broker="memory://")
app.conf.task_always_eager = True

@app.task(base=SingletonTask, bind=True, shared=False, lock_min_hold_from_start=3600)
def pay(self, order_id):
    return self.lease.fencing_token
"""


@pytest.fixture
def run(pytester):
    """Runs the tests of a text."""

    def run(text, *options):
        pytester.makepyfile(tasks=TASKS, test_shop=f"import pytest\nfrom tasks import *\n{text}")
        return pytester.runpytest_inprocess(*OPTIONS, *options)

    return run


def test_pytest_loads_nothing_of_the_package_and_leaves_its_modules_as_they_are(
    pytester, monkeypatch
):
    pytester.makepyfile(
        """
        import sys

        def test_modules(request):
            assert request.config.pluginmanager.has_plugin("celery_singleton_lock")
            assert not {"celery", "celery_singleton_lock", "redis"} & set(sys.modules)

            import celery_singleton_lock
            assert "Rewriting" not in type(celery_singleton_lock.__loader__).__name__
        """
    )
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")

    pytester.runpytest_subprocess("-p", "celery_singleton_lock").assert_outcomes(passed=1)


def test_each_test_begins_without_locks(run):
    run("""
@pytest.mark.parametrize("time", [1, 2])
def test_lock(singleton_locks, time):
    assert pay.delay(7).get()
    assert pay.delay(7).is_duplicate

def test_settings_are_as_they_were():
    assert "singleton_longest_wait" not in app.conf
""").assert_outcomes(passed=3)


def test_a_marker_switches_the_locks_of_a_test_or_a_class_off(run):
    run("""
@pytest.mark.singleton_off
def test_no_lock(singleton_locks):
    assert pay.delay(7).get() == pay.delay(7).get() == 0

@pytest.mark.singleton_off
class TestNoLock:
    def test_no_lock(self):
        assert pay.delay(7).get() == pay.delay(7).get() == 0

def test_lock(singleton_locks):
    assert pay.delay(7).get()
""").assert_outcomes(passed=3)


def test_the_fixture_can_use_an_app_other_than_the_current_one(run):
    run("""
other = Celery("other")

@pytest.fixture
def singleton_app():
    return app

def test_lock(singleton_locks):
    assert app.conf.singleton_store_url == "memory://"
    assert "singleton_store_url" not in other.conf
""").assert_outcomes(passed=1)


@pytest.mark.by_version
@pytest.mark.parametrize("source", ["app", "django", "environment"])
def test_one_fixture_runs_tasks_without_any_server_and_then_restores_them(run, monkeypatch, source):
    urls = {"broker_url": "redis://localhost:1/0", "result_backend": "redis://localhost:1/1"}
    in_upper_case = {f"CELERY_{name.upper()}": url for name, url in urls.items()}
    setup = {
        "app": f"app.conf.update({urls})",
        "django": f"app.config_from_object({in_upper_case}, namespace='CELERY')",
    }
    if source == "environment":
        for name, url in in_upper_case.items():
            monkeypatch.setenv(name, url)
    run(f"""
from celery_singleton_lock import LockHeldError, testing

app = Celery("real")
{setup.get(source, "")}

@app.task(base=SingletonTask, shared=False, on_conflict="wait")
def count(sku):
    return sku

def servers():
    return app.producer_pool.connections.connection.transport_cls, type(app.backend).__name__

def test_before():
    assert servers() == ("redis", "RedisBackend")

def test_eager(singleton_eager):
    assert servers() == ("memory", "CacheBackend")
    assert count.delay(7).get() == 7
    with testing.held(count.lock(7)):
        assert isinstance(count.delay(7).result, LockHeldError)

def test_after():
    assert servers() == ("redis", "RedisBackend")
    assert not app.conf.task_always_eager
""").assert_outcomes(passed=3)


def test_the_plugin_can_be_disabled(run):
    text = "def test_locks(singleton_locks): ..."

    run(text, "-p", "no:celery_singleton_lock").assert_outcomes(errors=1)
