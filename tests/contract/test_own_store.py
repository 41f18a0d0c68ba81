"""A store of a user's own: named by the settings, and tested with our suite."""

from __future__ import annotations

import subprocess
import sys
import textwrap

import pytest

from celery_singleton_lock.testing import store_suite


@pytest.fixture
def shop(tmp_path):
    """A user's project with a store in it, and the test module that the suite's docs show."""
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop" / "locks.py").write_text(
        textwrap.dedent("""
            from celery_singleton_lock.locking.stores.memory import MemoryStore

            class SlowStore(MemoryStore):
                @classmethod
                def from_url(cls, url):
                    assert url == "shop.locks.SlowStore://db.internal/locks"
                    return cls()

                def delete_everything(self):
                    self.lose_data()
        """)
    )
    _, _, example = (store_suite.__doc__ or "").partition("::\n")
    example = example.partition("\n- ``store`` is")[0]
    (tmp_path / "test_slow_store.py").write_text(textwrap.dedent(example))
    return tmp_path


def run(shop, *words):
    return subprocess.run(
        [sys.executable, *words], cwd=shop, capture_output=True, text=True, check=False
    )


def test_the_store_suite_runs_on_a_custom_store_as_documented(shop):
    observed = run(
        shop, "-m", "pytest", "-q", "-p", "no:cacheprovider", "-k", "free_lock or data or bounded"
    )

    assert observed.returncode == 0, observed.stdout
    assert " passed" in observed.stdout


def test_a_store_that_breaks_a_promise_fails_the_suite(shop):
    module = shop / "shop" / "locks.py"
    module.write_text(
        module.read_text() + "    def release(self, key, *_, **__):\n        return True\n"
    )

    observed = run(shop, "-m", "pytest", "-q", "-p", "no:cacheprovider", "-k", "released_lock")

    assert observed.returncode == 1
    assert "assert store.holder(KEY) is None" in observed.stdout


def test_the_store_url_can_name_a_custom_store(shop):
    program = """
        from celery import Celery
        from celery_singleton_lock import lock
        app = Celery(broker="memory://")
        app.conf.singleton_store_url = "shop.locks.SlowStore://db.internal/locks"
        with lock(app, "inventory", "sku-1") as lease:
            print(lease.fencing_token > 0)
    """

    used = run(shop, "-c", textwrap.dedent(program))

    assert used.stdout.split() == ["True"], used.stderr
