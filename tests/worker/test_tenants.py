"""``singleton_lock_headers`` with the real django-tenants and tenant-schemas-celery."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
from glob import glob
from importlib.util import find_spec
from tempfile import TemporaryDirectory

import pytest

from support.apps.worker_app import open_gate
from support.servers import missing
from support.waiting import DEADLINE, wait_until
from support.worker_environment import ENVIRONMENT_VARIABLE, PYTHON_PATH

pytestmark = pytest.mark.nightly(part="tenants")
TENANTS = ["acme", "globex", "public"]


@pytest.fixture(scope="module")
def postgres_socket():
    """The folder with the socket of a new PostgreSQL."""
    found = glob("/usr/lib/postgresql/*/bin/initdb") or [shutil.which("initdb")]
    if not (found[-1] and find_spec("tenant_schemas_celery")):
        missing("This needs the programs of PostgreSQL, and pip install --group tenants")
    programs, user = os.path.dirname(found[-1]), "postgres" if os.getuid() == 0 else None
    with TemporaryDirectory() as folder:
        if user:  # it refuses to run as root
            shutil.chown(folder, user)
        quietly = {"user": user, "cwd": folder, "stdout": subprocess.DEVNULL}
        subprocess.check_call([found[-1], "-N", "-A", "trust", "-U", "postgres", folder], **quietly)
        command = [f"{programs}/postgres", "-D", folder, "-h", "", "-k", folder, "-F"]
        with subprocess.Popen(command, **quietly) as server:
            try:
                is_ready = [f"{programs}/pg_isready", "-h", folder]
                wait_until(lambda: not subprocess.call(is_ready, **quietly), "PostgreSQL is up")
                yield folder
            finally:
                server.send_signal(signal.SIGINT)


@pytest.fixture(scope="module")
def fleet(open_fleet, postgres_socket):
    settings = {"postgres_socket": postgres_socket, "singleton_lock_headers": "_schema_name"}
    with open_fleet(own_lock_server=True, **settings) as fleet:
        in_site(fleet, "create", *TENANTS[:2])
        fleet.start(2, app_module="support.apps.tenant_site.celery", concurrency=3)
        yield fleet


def in_site(fleet, *words):
    """Run the site as a program, because this process may have other settings for Django."""
    ours = {ENVIRONMENT_VARIABLE: json.dumps(fleet.settings), "PYTHONPATH": ":".join(PYTHON_PATH)}
    command = [sys.executable, "-m", "support.apps.tenant_site.celery", *words]
    options = {"env": os.environ | ours, "text": True, "timeout": DEADLINE}
    return subprocess.check_output(command, cwd=PYTHON_PATH[0], **options).split()


@pytest.mark.parametrize("how", ["schema", "headers"])
@pytest.mark.parametrize("task", ["one_in_total", "debounce", "interrupt", "rate"])
def test_each_tenant_is_served_and_only_meets_its_own_calls(fleet, history, label, task, how):
    def call(*tenants):
        return in_site(fleet, "call", task, label, how, *tenants)

    if task == "debounce":
        older, *sent = call("acme", *TENANTS)
        assert fleet.final_state(older) == "REVOKED"
    else:
        sent = call(*TENANTS)
    runs = history.wait_for_starts(label, count=3)  # side by side: the gate is closed
    assert {run.task_id: run.task_name for run in runs} == dict(zip(sent, TENANTS, strict=True))

    if task != "debounce":
        (again,) = call("acme")
    if task == "one_in_total":  # only a caller that has the header can refuse a duplicate
        assert again == sent[0] if how == "headers" else fleet.final_state(again) == "REVOKED"
    elif task == "interrupt":
        assert fleet.final_state(sent[0]) == "REVOKED"
        sent[0] = again
    elif task == "rate":
        fleet.wait_for_log(f"[{again}] is waiting in line")
        fleet.app.control.revoke(again)
    open_gate(label)

    assert [fleet.final_state(task_id) for task_id in sent] == ["SUCCESS"] * 3
    assert "different lock key" not in fleet.logs()


def test_only_the_public_schema_has_the_admin_page(fleet):
    assert in_site(fleet, "visit", "acme", "public") == ["False"] * 2 + ["True"] * 2


def test_a_task_is_refused_if_tenants_would_share_its_results(fleet):
    assert " ".join(in_site(fleet, "share")).startswith("Task shared is a TenantTask, but")
