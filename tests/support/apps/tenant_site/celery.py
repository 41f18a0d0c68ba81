"""The app. As a program, this creates the tenants, or calls a task for each of them."""

import json
import math
import os
import sys
import time
from types import SimpleNamespace

import django
from django.apps import apps
from django.conf import settings
from django.contrib import admin
from django.db import connection

from celery_singleton_lock import ConfigurationError, SingletonTask
from support.apps.worker_app import ENVIRONMENT_VARIABLE, _wait_at_gate, history
from support.tasks.history import Run

given = json.loads(os.environ[ENVIRONMENT_VARIABLE])
database = {"NAME": "postgres", "USER": "postgres", "HOST": given["postgres_socket"]}
settings.configure(
    DATABASES={"default": {"ENGINE": "django_tenants.postgresql_backend", **database}},
    DATABASE_ROUTERS=["django_tenants.routers.TenantSyncRouter"],
    INSTALLED_APPS=[
        *("django_tenants", "support.apps.tenant_site", "celery_singleton_lock.django_admin"),
        *(f"django.contrib.{name}" for name in ("admin", "auth", "contenttypes")),
    ],
    SHARED_APPS=["django_tenants", "support.apps.tenant_site"],
    TENANT_APPS=["django.contrib.contenttypes"],
    TENANT_MODEL="tenant_site.Client",
    TENANT_DOMAIN_MODEL="tenant_site.Domain",
)
django.setup()

from django_tenants.utils import schema_context  # noqa: E402 -- these need the settings
from tenant_schemas_celery.app import CeleryApp  # noqa: E402
from tenant_schemas_celery.task import TenantTask  # noqa: E402

from support.apps.tenant_site.models import Client  # noqa: E402


class TenantSingletonTask(SingletonTask, TenantTask):
    pass


app = CeleryApp("tenant_site")
app.conf.update(given, task_acks_late=True, task_reject_on_worker_lost=True)


def index(self, label):
    """Writes down its schema as PostgreSQL sees it, and then waits at its gate."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT current_schema()")
        run = Run(cursor.fetchone()[0], self.request.id, label, os.getpid(), 0, 0, time.monotonic())
    with history().recorded(run):
        _wait_at_gate(label)


for name, options in {
    "one_in_total": {"lock_scope": "one_in_total"},
    "debounce": {"lock_debounce": 2},
    "interrupt": {"on_conflict": "interrupt"},
    "rate": {"lock_rate": "1/h", "lock_limit": math.inf},
}.items():
    app.task(name=name, base=TenantSingletonTask, bind=True, lock_args="label", **options)(index)


def create(*schemas):
    with connection.schema_editor() as editor:
        editor.create_model(Client)
        for schema in schemas:
            editor.execute(f"CREATE SCHEMA {schema}")
    Client.objects.bulk_create(Client(schema_name=schema) for schema in schemas)


def call(name, label, how, *schemas):
    for schema in schemas:
        if how == "headers":
            result = app.tasks[name].apply_async((label,), headers={"_schema_name": schema})
        else:
            with schema_context(schema):
                result = app.tasks[name].delay(label)
        print(result.id)


def share():
    options = {"base": TenantSingletonTask, "lock_headers": (), "lock_idempotency_key": "label"}
    try:
        app.task(name="shared", bind=True, lazy=False, **options)(index)
    except ConfigurationError as error:
        print(error)


def visit(*schemas):
    """Print for each schema whether its superuser may see the locks."""
    request = SimpleNamespace(user=apps.get_model("auth.User")(is_superuser=True))
    page = admin.site._registry[apps.get_model("singleton_locks.Lock")]
    for schema in schemas:
        with schema_context(schema):
            print(page.has_view_permission(request), page.has_module_permission(request))


if __name__ == "__main__":
    {"create": create, "call": call, "share": share, "visit": visit}[sys.argv[1]](*sys.argv[2:])
